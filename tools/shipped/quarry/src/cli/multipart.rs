//! The arguments of the commands on open multipart uploads.

use super::InNamespace;
use clap::Subcommand;
use std::{ffi::OsString, time::Duration};

#[derive(Subcommand, Debug)]
pub(crate) enum MultipartCommand {
    /// List the open uploads, with their versions and recorded parts.
    Ls {
        /// List only the keys that begin with this text.
        prefix: Option<OsString>,
        #[command(flatten)]
        namespace: InNamespace,
    },
    /// Abort open uploads and free their parts; exits with code 3 if KEY has none.
    Abort {
        /// Abort the uploads of this key.
        #[arg(required_unless_present = "prefix")]
        key: Option<OsString>,
        /// Abort the uploads of all keys that begin with this text.
        #[arg(long, value_name = "TEXT", conflicts_with = "key")]
        prefix: Option<OsString>,
        /// Abort only the upload with this version.
        #[arg(long, value_name = "VERSION", conflicts_with = "prefix")]
        upload: Option<String>,
        /// Abort only the uploads that began more than this long ago.
        #[arg(long, value_name = "SPAN", value_parser = humantime::parse_duration)]
        older_than: Option<Duration>,
        #[command(flatten)]
        namespace: InNamespace,
    },
}

impl MultipartCommand {
    /// The namespace, and the arguments that may be URLs.
    pub(super) fn keys(&mut self) -> (&mut InNamespace, Vec<&mut OsString>) {
        match self {
            Self::Ls { prefix, namespace } => (namespace, prefix.iter_mut().collect()),
            Self::Abort { key, prefix, namespace, .. } => (namespace, key.iter_mut().chain(prefix).collect()),
        }
    }
}

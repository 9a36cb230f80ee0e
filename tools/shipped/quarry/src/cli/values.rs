//! The arguments of the commands that write, read and list values.

use super::{InNamespace, hold, objects::UploadArgs};
use clap::Args;
use quarry_tools_common::key_form::KeyForm;
use std::{ffi::OsString, path::PathBuf};

/// Progress reporting on standard error.
#[derive(Args, Debug)]
pub(crate) struct ProgressArgs {
    /// Show no progress; it is shown only if standard error is a terminal.
    #[arg(long)]
    pub(crate) no_progress: bool,
    /// Print the amount transferred and the throughput at the end.
    #[arg(long, short)]
    pub(crate) verbose: bool,
}

#[derive(Args, Debug)]
pub(crate) struct PutArgs {
    /// Key, 1 to 512 bytes.
    #[arg(required_unless_present = "files")]
    pub(crate) key: Option<OsString>,
    /// File with the value; - is standard input.
    #[arg(value_name = "FILE|-", default_value = "-", conflicts_with = "files")]
    pub(crate) file: PathBuf,
    /// Write several files, each under its name or as KEY=FILE; files in a folder use their relative paths. An existing
    /// path is never split at `=`. Keys that already hold the same bytes count as written.
    #[arg(long, short, value_name = "[KEY=]FILE|DIR", num_args = 1.., conflicts_with = "key")]
    pub(crate) files: Vec<OsString>,
    /// Prefix for the keys of --files.
    #[arg(long, value_name = "TEXT", requires = "files")]
    pub(crate) prefix: Option<OsString>,
    /// Overwrite the key if it exists.
    #[arg(long)]
    pub(crate) replace: bool,
    /// Journaled copies of each value, instead of the namespace's number. Needs a durable namespace.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(1..=3))]
    pub(crate) copies: Option<u8>,
    /// Remove each value after this time, such as 12h; at most 30d. Needs a durable namespace.
    #[arg(long = "ttl", value_name = "SPAN", value_parser = hold)]
    pub(crate) hold: Option<std::time::Duration>,
    /// Keep the values only on disk until they are read. Needs a durable namespace.
    #[arg(long)]
    pub(crate) bulk: bool,
    /// Make the object a marker, which is uploaded only after the current version of this one; may be repeated.
    #[arg(long, value_name = "KEY", conflicts_with = "files")]
    pub(crate) after: Vec<OsString>,
    /// Like --after, for all objects in the cluster whose keys begin with this text.
    #[arg(long, value_name = "TEXT", conflicts_with = "files")]
    pub(crate) after_prefix: Option<OsString>,
    #[command(flatten)]
    pub(crate) upload: UploadArgs,
    #[command(flatten)]
    pub(crate) form: KeyForm,
    #[command(flatten)]
    pub(crate) watch: ProgressArgs,
    #[command(flatten)]
    pub(crate) namespace: InNamespace,
}

#[derive(Args, Debug)]
pub(crate) struct GetArgs {
    /// Keys; several keys require a destination folder.
    #[arg(required = true, value_name = "KEY")]
    pub(crate) keys: Vec<OsString>,
    /// Write to this file, or to files named after the keys in this folder. An existing file is replaced only once the
    /// value is complete.
    #[arg(short = 'O', long, value_name = "FILE|DIR")]
    pub(crate) into: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) form: KeyForm,
    #[command(flatten)]
    pub(crate) watch: ProgressArgs,
    #[command(flatten)]
    pub(crate) namespace: InNamespace,
}

#[derive(Args, Debug)]
pub(crate) struct CatArgs {
    /// Keys.
    #[arg(required = true, value_name = "KEY")]
    pub(crate) keys: Vec<OsString>,
    #[command(flatten)]
    pub(crate) form: KeyForm,
    #[command(flatten)]
    pub(crate) watch: ProgressArgs,
    #[command(flatten)]
    pub(crate) namespace: InNamespace,
}

#[derive(Args, Debug)]
pub(crate) struct StatArgs {
    /// Keys.
    #[arg(required = true, value_name = "KEY")]
    pub(crate) keys: Vec<OsString>,
    #[command(flatten)]
    pub(crate) form: KeyForm,
    #[command(flatten)]
    pub(crate) namespace: InNamespace,
}

#[derive(Args, Debug)]
pub(crate) struct ExistsArgs {
    /// Keys, in the order in which they are needed.
    #[arg(required = true, value_name = "KEY")]
    pub(crate) keys: Vec<OsString>,
    #[command(flatten)]
    pub(crate) form: KeyForm,
    #[command(flatten)]
    pub(crate) namespace: InNamespace,
}

#[derive(Args, Debug)]
pub(crate) struct ListArgs {
    /// List only keys with this prefix.
    pub(crate) prefix: Option<OsString>,
    /// Whether the prefix was a URL.
    #[arg(skip)]
    pub(crate) is_url: bool,
    /// With a URL: list the keys in subfolders too.
    #[arg(long, short, short_alias = 'R')]
    pub(crate) recursive: bool,
    /// Maximum number of keys.
    #[arg(long, value_name = "NUMBER")]
    pub(crate) limit: Option<usize>,
    /// Start after this key.
    #[arg(long, value_name = "KEY")]
    pub(crate) after: Option<OsString>,
    /// Print size, CRC-32C, copies (of an object: its state) and version before each key.
    #[arg(long, short)]
    pub(crate) long: bool,
    /// Objects: skip those that only the origin knows, so that its outage is no error.
    #[arg(long)]
    pub(crate) cluster_only: bool,
    #[command(flatten)]
    pub(crate) form: KeyForm,
    #[command(flatten)]
    pub(crate) namespace: InNamespace,
}

#[derive(Args, Debug)]
pub(crate) struct RmArgs {
    /// Keys.
    #[arg(required = true, value_name = "KEY")]
    pub(crate) keys: Vec<OsString>,
    /// Also delete all keys that begin with KEY and a slash. KEY/ spares KEY itself, and . is the whole namespace.
    #[arg(long, short, short_alias = 'R')]
    pub(crate) recursive: bool,
    /// Print what would be deleted, and change nothing.
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// With -r: skip the objects that only the origin knows, so that its outage is no error.
    #[arg(long, requires = "recursive", conflicts_with = "include_origin_only")]
    pub(crate) cluster_only: bool,
    /// With -r: do not wait for the uploads beside KEY. The origin may then lack a checkpoint.
    #[arg(long, requires = "recursive")]
    pub(crate) no_wait: bool,
    /// Also delete objects that only the origin has.
    #[arg(long)]
    pub(crate) include_origin_only: bool,
    #[command(flatten)]
    pub(crate) form: KeyForm,
    #[command(flatten)]
    pub(crate) namespace: InNamespace,
}

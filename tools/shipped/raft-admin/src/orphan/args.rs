//! The arguments of `raft-admin orphan`. The doc comments are the help texts.

use crate::ClusterArgs;
use clap::{Args, Subcommand};
use quarry_tools_common::key_form::KeyForm;
use std::ffi::OsString;

#[derive(Subcommand, Debug)]
pub(crate) enum OrphanCommand {
    /// List orphans with their size, holders, version, namespace and key.
    List(Selection),
    /// Make the newest selected orphan of each key its current value. A newer current value is never replaced.
    Adopt {
        #[command(flatten)]
        choice: Choice,
        /// Copy the orphans into this durable namespace; by default, the one of the name that they were written to.
        #[arg(long, value_name = "NAME", requires = "namespace")]
        into: Option<String>,
    },
    /// Permanently delete orphans from the journals.
    Discard {
        #[command(flatten)]
        choice: Choice,
        /// Confirm the deletion; without it, the command only lists the selected orphans.
        #[arg(long)]
        yes: bool,
    },
}

// The filters that all three subcommands share. Without any, `list` shows every orphan.
#[derive(Args, Debug)]
pub(crate) struct Selection {
    /// Select only this key.
    #[arg(requires = "namespace")]
    pub(super) key: Option<OsString>,
    /// Select only this namespace: the name that the orphans were written to, or its number.
    #[arg(long, short)]
    pub(super) namespace: Option<String>,
    /// Select only this version of the key.
    #[arg(long, requires = "key")]
    pub(super) version: Option<String>,
    #[command(flatten)]
    pub(super) form: KeyForm,
    #[command(flatten)]
    pub(super) target: ClusterArgs,
}

// The selection for `adopt` and `discard`. They change data, so they require either a key or an explicit `--all`.
#[derive(Args, Debug)]
pub(crate) struct Choice {
    #[command(flatten)]
    pub(super) selection: Selection,
    /// Select all keys of the namespace, or of the cluster.
    #[arg(long, required_unless_present = "key", conflicts_with_all = ["key", "version"])]
    pub(super) all: bool,
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    #[test]
    fn a_decision_needs_either_a_key_or_all() {
        let parses = |words: &str| {
            crate::Cli::try_parse_from(
                ["raft-admin", "orphan"].into_iter().chain(words.split(' ')).chain(["--cluster", "c"]),
            )
            .is_ok()
        };
        for words in [
            "list",
            "adopt --all",
            "adopt -n kv --all",
            "adopt -n 7 --all --into kv",
            "discard -n kv k --version 1@2 --yes",
        ] {
            assert!(parses(words), "{words}");
        }
        for words in [
            "adopt",
            "discard --yes",
            "discard -n kv",
            "adopt k",
            "adopt --all --into kv",
            "adopt -n kv k --all",
            "discard --all --version 1",
        ] {
            assert!(!parses(words), "{words}");
        }
    }
}

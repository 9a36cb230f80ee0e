//! The arguments of `quarry namespace` and its subcommands.

use super::{
    Connect, hold,
    objects::{PolicyArgs, UploadArg, rate},
};
use clap::{ArgGroup, Args, Subcommand, ValueEnum};
use quarry_tools_common::size;
use quarry_wire::object::UPLOAD_PARTS_MAX;
use std::time::Duration;

#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ClassArg {
    /// May be evicted; lost if all holders lose their memory.
    Cache,
    /// Like cache, but never evicted; needs --quota. For live weights.
    Memory,
    /// Acknowledged once fsynced in the holders' journals; survives restarts and power loss.
    Durable,
    /// Create-once objects of up to 1 TiB, journaled like durable values and uploaded to an origin.
    Objects,
}

#[derive(Subcommand, Debug)]
pub(crate) enum NamespaceCommand {
    /// Create a namespace.
    Create {
        /// Name of the namespace.
        name: String,
        /// Storage class [default: cache; objects with --origin]
        #[arg(long, value_enum)]
        class: Option<ClassArg>,
        /// Copies of each value.
        #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u32).range(1..=3))]
        copies: u32,
        /// Minimum number of copies for a put to succeed; defaults to 2, or to 1 with one copy.
        #[arg(long = "min-copies", value_name = "COPIES", value_parser = clap::value_parser!(u32).range(1..=3))]
        least: Option<u32>,
        /// Memory limit for all copies of all values, such as 16GiB; at the limit a cache evicts the least recently
        /// read values.
        #[arg(long, value_name = "BYTES", value_parser = size::parse)]
        quota: Option<u64>,
        #[command(flatten)]
        policy: Box<PolicyArgs>,
        #[command(flatten)]
        connect: Connect,
    },
    /// List all namespaces; an administrator also sees what each occupies.
    List {
        #[command(flatten)]
        connect: Connect,
    },
    /// Change the settings of a namespace.
    Set(SetArgs),
    /// Drop all values or objects of a namespace from the cluster. The origin keeps its objects.
    #[command(mut_arg("timeout", |it| it.default_value("60s").help("Deadline of each step.")))]
    Clear(PurgeArgs),
    /// Delete a namespace with all its values or objects. The origin keeps its objects.
    #[command(mut_arg("timeout", |it| it.default_value("60s").help("The longest wait; the delete goes on.")))]
    Delete {
        #[command(flatten)]
        purge: PurgeArgs,
        /// Do not wait for the origin, which may then keep deleted objects and the parts of unfinished uploads.
        #[arg(long)]
        abandon_origin: bool,
    },
}

/// A limit, or `none`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct OrNone<T>(pub(crate) Option<T>);

#[derive(Args, Debug)]
#[command(group = ArgGroup::new("settings").required(true).multiple(true))]
pub(crate) struct SetArgs {
    /// Name of the namespace.
    pub(crate) name: String,
    /// Limit for all copies of all values or objects.
    #[arg(long, group = "settings", value_name = "BYTES|none", value_parser = limit(size::parse))]
    pub(crate) quota: Option<OrNone<u64>>,
    /// Objects: when later puts are uploaded.
    #[arg(long, group = "settings", value_enum, value_name = "MODE")]
    pub(crate) upload: Option<UploadArg>,
    /// Objects: free the pages of later puts after this time, unless an upload is due; at most 30d.
    #[arg(long = "ttl", group = "settings", value_name = "SPAN|none", value_parser = limit(hold))]
    pub(crate) hold: Option<OrNone<Duration>>,
    /// Objects: the most that one data node uploads, such as 100MiB/s; at least 64KiB/s.
    #[arg(long, group = "settings", value_name = "RATE|none", value_parser = limit(rate))]
    pub(crate) upload_rate: Option<OrNone<u64>>,
    /// Objects: the parts that one data node uploads at once.
    #[arg(long, group = "settings", value_name = "N")]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=i64::from(UPLOAD_PARTS_MAX)))]
    pub(crate) upload_parts: Option<u32>,
    /// Objects: how long data nodes rely on what they have read from the origin.
    #[arg(long, group = "settings", value_name = "SPAN", value_parser = humantime::parse_duration)]
    pub(crate) revalidate: Option<Duration>,
    /// Objects: whether later puts replace an existing object.
    #[arg(long, group = "settings", value_name = "BOOL", num_args = 0..=1, default_missing_value = "true")]
    pub(crate) overwrite: Option<bool>,
    #[command(flatten)]
    pub(crate) connect: Connect,
}

/// What `clear` and `delete` have in common.
#[derive(Args, Debug)]
pub(crate) struct PurgeArgs {
    /// Name of the namespace.
    pub(crate) name: String,
    /// Do not ask; required unless standard input is a terminal.
    #[arg(long, short)]
    pub(crate) yes: bool,
    /// Also drop the objects that are not uploaded.
    #[arg(long)]
    pub(crate) drop_unuploaded: bool,
    #[command(flatten)]
    pub(crate) connect: Connect,
}

fn limit<T>(parse: fn(&str) -> Result<T, String>) -> impl Fn(&str) -> Result<OrNone<T>, String> + Clone {
    move |text: &str| if text.eq_ignore_ascii_case("none") { Ok(None) } else { parse(text).map(Some) }.map(OrNone)
}

//! The arguments of the commands on objects.

use super::{Connect, InNamespace, ProgressArgs, hold};
use clap::{Args, Subcommand, ValueEnum};
use quarry_client::{HybridClock, UploadMode, Version, WriterId};
use quarry_tools_common::{size, span::deadline};
use quarry_wire::object::{Metadata, UPLOAD_PARTS_MAX, is_content_type};
use std::{ffi::OsString, ops::Range, time::Duration};

const CP_HELP: &str = "\
A destination is a folder if it ends with a slash, is a whole namespace or an existing local folder, or follows several
sources. A source that ends with /. stands for the contents of its folder.

An existing object with the same bytes counts as copied. Any other is replaced if the namespace has the option
overwrite, and is otherwise a conflict.

A checkpoint's .metadata, like any other marker, is copied after the files that it lists, and only if all of them are copied.";

const MV_HELP: &str = "\
Sources and destination are as in cp. If an origin has the source, it is deleted only once an origin has the copy.";

const SYNC_HELP: &str = "\
Files and objects are compared by their contents. A file that differs is replaced. An object that differs is a
conflict, unless the namespace has the option overwrite.

In a pattern, * and ? match within a name, and ** matches any folders. It matches at any depth unless it starts with /.";

#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum UploadArg {
    /// In the background, right after the put.
    Auto,
    /// After a persist.
    Manual,
    /// Not at all.
    Never,
}

impl From<UploadArg> for UploadMode {
    fn from(upload: UploadArg) -> Self {
        match upload {
            UploadArg::Auto => Self::Auto,
            UploadArg::Manual => Self::Manual,
            UploadArg::Never => Self::Never,
        }
    }
}

/// The policy of a new namespace of objects.
#[derive(Args, PartialEq, Eq, Debug, Default)]
pub(crate) struct PolicyArgs {
    // Not parsed here: clap's errors repeat the text, which may hold a secret.
    /// Objects: s3://BUCKET, az://ACCOUNT/CONTAINER or folder://NAME, with an optional /PREFIX [default: folder://NAME,
    /// if it is empty]
    #[arg(long, value_name = "URL|none")]
    pub(crate) origin: Option<String>,
    /// Objects: when they are uploaded [default: auto; never without an origin]
    #[arg(long, value_enum, value_name = "MODE")]
    pub(crate) upload: Option<UploadArg>,
    /// Objects: free each one's pages after this time, unless its upload is due; at most 30d.
    #[arg(long = "ttl", value_name = "SPAN", value_parser = hold)]
    pub(crate) hold: Option<Duration>,
    /// Objects: the most that one data node uploads, such as 100MiB/s; at least 64KiB/s.
    #[arg(long, value_name = "RATE", value_parser = rate)]
    pub(crate) upload_rate: Option<u64>,
    /// Objects: the parts that one data node uploads at once, up to 32 for each meta node [default: 16]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=i64::from(UPLOAD_PARTS_MAX)))]
    pub(crate) upload_parts: Option<u32>,
    /// Objects: how long data nodes rely on what they have read from the origin [default: 5s]
    #[arg(long, value_name = "SPAN", value_parser = humantime::parse_duration)]
    pub(crate) revalidate: Option<Duration>,
    /// Objects: let a put replace an existing object, instead of creating each one once.
    #[arg(long)]
    pub(crate) overwrite: bool,
}

/// The options of a put that only objects have.
#[derive(Args, PartialEq, Eq, Debug, Default)]
pub(crate) struct UploadArgs {
    /// When the objects are uploaded, instead of the namespace's mode.
    #[arg(long, value_enum, value_name = "MODE")]
    pub(crate) upload: Option<UploadArg>,
    /// Content type of the objects, such as application/json.
    #[arg(long, value_name = "TYPE", value_parser = content_type)]
    pub(crate) content_type: Option<String>,
    /// Metadata of the objects, instead of those of a source object. A comma in a value is written twice.
    #[arg(long, value_name = "NAME=VALUE,...", value_parser = metadata)]
    pub(crate) metadata: Option<Metadata>,
    /// Succeed only once the origin has the objects.
    #[arg(long)]
    pub(crate) wait_origin: bool,
    /// The longest wait for the upload of one object [default: 1h]
    #[arg(long, value_name = "SPAN", requires = "wait_origin", value_parser = deadline)]
    pub(crate) origin_timeout: Option<Duration>,
    /// Replace no object, even if the namespace has the option overwrite.
    #[arg(long)]
    pub(crate) if_absent: bool,
    /// Replace the object only if it has this version, as stat prints it.
    #[arg(long, value_name = "VERSION", conflicts_with = "if_absent", value_parser = version)]
    pub(crate) if_version: Option<Version>,
}

#[derive(Args, Debug)]
#[command(after_help = CP_HELP)]
#[command(mut_arg("timeout", |it| it.help("Deadline of each step of a transfer, not of the whole.")))]
pub(crate) struct CopyArgs {
    /// The sources, then the destination: files, folders, quarry://NAMESPACE/KEY, or - for standard input or output.
    #[arg(required = true, value_name = "PATH")]
    pub(crate) paths: Vec<OsString>,
    /// Copy folders, and all objects whose keys begin with KEY and a slash.
    #[arg(long, short, short_alias = 'R')]
    pub(crate) recursive: bool,
    /// With -r: skip the objects that only the origin knows, so that its outage is no error.
    #[arg(long, requires = "recursive")]
    pub(crate) cluster_only: bool,
    /// Make the destination the copy of the source, even if it is an existing folder.
    #[arg(long, short = 'T')]
    pub(crate) no_target_directory: bool,
    /// Copy only these bytes of one file or object, counted from 0: FIRST-LAST (inclusive), FIRST-, or the last -COUNT.
    #[arg(long, value_name = "RANGE", allow_hyphen_values = true, conflicts_with = "recursive", value_parser = range)]
    pub(crate) range: Option<ByteRange>,
    #[command(flatten)]
    pub(crate) transfer: TransferArgs,
}

#[derive(Args, Debug)]
#[command(after_help = MV_HELP)]
#[command(mut_arg("timeout", |it| it.help("Deadline of each step of a transfer, not of the whole.")))]
pub(crate) struct MoveArgs {
    /// The sources, then the destination: files, folders or quarry://NAMESPACE/KEY.
    #[arg(required = true, value_name = "PATH")]
    pub(crate) paths: Vec<OsString>,
    /// Move folders, and all objects whose keys begin with KEY and a slash.
    #[arg(long, short, short_alias = 'R')]
    pub(crate) recursive: bool,
    /// Make the destination the new name of the source, even if it is an existing folder.
    #[arg(long, short = 'T')]
    pub(crate) no_target_directory: bool,
    /// Also delete sources that only the origin has.
    #[arg(long)]
    pub(crate) include_origin_only: bool,
    #[command(flatten)]
    pub(crate) transfer: TransferArgs,
}

#[derive(Args, Debug)]
#[command(after_help = SYNC_HELP)]
#[command(mut_arg("timeout", |it| it.help("Deadline of each step of a transfer, not of the whole.")))]
pub(crate) struct SyncArgs {
    /// A folder, or quarry://NAMESPACE/FOLDER.
    pub(crate) source: OsString,
    /// The folder that gets the contents of the source.
    pub(crate) destination: OsString,
    /// Afterwards delete what only the destination has, unless anything has failed.
    #[arg(long)]
    pub(crate) delete: bool,
    /// With --delete: if more than this many files would be deleted, delete none and fail after the copies.
    #[arg(long, value_name = "N", requires = "delete")]
    pub(crate) max_delete: Option<usize>,
    /// With --delete: let an empty source empty the destination. Otherwise a terminal asks, and a script fails.
    #[arg(long, requires = "delete")]
    pub(crate) yes: bool,
    /// With --delete: do not wait for uploads before overwrites and deletes. The origin may then lack a checkpoint.
    #[arg(long, requires = "delete")]
    pub(crate) no_wait: bool,
    /// Neither copy nor delete the matching files and folders; may be repeated.
    #[arg(long, value_name = "PATTERN")]
    pub(crate) exclude: Vec<String>,
    /// Print what would be copied and deleted, and change nothing.
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Skip the objects that only the origin knows, so that its outage is no error.
    #[arg(long, conflicts_with = "delete")]
    pub(crate) cluster_only: bool,
    /// With --delete: also delete objects that only the origin has.
    #[arg(long, requires = "delete")]
    pub(crate) include_origin_only: bool,
    #[command(flatten)]
    pub(crate) transfer: TransferArgs,
}

// The options that `cp`, `mv` and `sync` share.
#[derive(Args, Debug)]
pub(crate) struct TransferArgs {
    /// Journaled copies of each object, instead of the namespace's number.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(1..=3))]
    pub(crate) copies: Option<u8>,
    /// Free each object's pages after this time, unless its upload is due; at most 30d.
    #[arg(long = "ttl", value_name = "SPAN", value_parser = hold)]
    pub(crate) hold: Option<Duration>,
    #[command(flatten)]
    pub(crate) upload: UploadArgs,
    #[command(flatten)]
    pub(crate) watch: ProgressArgs,
    #[command(flatten)]
    pub(crate) connect: Connect,
}

#[derive(Args, Debug)]
#[command(mut_arg("timeout", |it| it.default_value("10m").help("The longest wait; the uploads continue after it.")))]
pub(crate) struct PersistArgs {
    /// Keys.
    #[arg(required_unless_present = "prefix", value_name = "KEY")]
    pub(crate) keys: Vec<OsString>,
    /// Persist all objects whose keys begin with this text.
    #[arg(long, value_name = "TEXT", conflicts_with = "keys")]
    pub(crate) prefix: Option<OsString>,
    #[command(flatten)]
    pub(crate) namespace: InNamespace,
}

#[derive(Subcommand, Debug)]
pub(crate) enum OriginCommand {
    /// Try each kind of request on an origin, from every live data node with its own credentials.
    #[command(mut_arg("timeout", |it| it.default_value("60s")))]
    Check {
        /// The origin; defaults to that of the namespace.
        #[arg(value_name = "URL", required_unless_present = "namespace")]
        origin: Option<String>,
        /// Namespace.
        #[arg(long, short, env = "QUARRY_NAMESPACE")]
        namespace: Option<String>,
        /// Leave out the steps that write and delete a test object.
        #[arg(long)]
        read_only: bool,
        #[command(flatten)]
        connect: Connect,
    },
}

/// Some bytes of a source whose length is not known yet, as in HTTP.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ByteRange {
    /// Both ends are inclusive.
    Between(u64, u64),
    Last(u64),
}

impl ByteRange {
    /// The bytes of a source of `length` bytes; `None` if the range starts past its end.
    pub(crate) fn within(self, length: u64) -> Option<Range<u64>> {
        match self {
            Self::Between(first, _) if first > length => None,
            Self::Between(first, last) => Some(first..last.saturating_add(1).min(length)),
            Self::Last(count) => Some(length.saturating_sub(count)..length),
        }
    }
}

fn range(text: &str) -> Result<ByteRange, String> {
    let range = match text.split_once('-') {
        None | Some(("", "")) => None,
        Some(("", count)) => Some(ByteRange::Last(size::parse(count)?)),
        Some((first, "")) => Some(ByteRange::Between(size::parse(first)?, u64::MAX)),
        Some((first, last)) => {
            let first = size::parse(first)?;
            let last = size::parse(last)?;
            (first <= last).then_some(ByteRange::Between(first, last))
        }
    };
    range.ok_or_else(|| "expected FIRST-LAST in ascending order, FIRST- or -COUNT, such as 0-4095".to_owned())
}

pub(super) fn rate(text: &str) -> Result<u64, String> {
    size::parse(text.strip_suffix("/s").unwrap_or(text))
}

fn version(text: &str) -> Result<Version, String> {
    let parse = |(clock, writer): (&str, &str)| {
        let clock = u64::from_str_radix(clock, 16).ok()?;
        let id = u128::from_str_radix(writer, 16).ok()?;
        if writer.len() != 32 {
            return None;
        }
        Some(Version { clock: HybridClock(clock), writer: WriterId(id.to_be_bytes()) })
    };
    text.split_once('@').and_then(parse).ok_or_else(|| "expected a version as put and stat print it".to_owned())
}

fn content_type(text: &str) -> Result<String, String> {
    let text = text.trim();
    if !is_content_type(text) {
        return Err("expected at most 256 printable ASCII characters".to_owned());
    }
    Ok(text.to_owned())
}

fn metadata(text: &str) -> Result<Metadata, String> {
    // A doubled comma is a literal one. A zero byte stands for it during the split, because no argument can hold one.
    let text = text.replace(",,", "\0");
    let pair = |text: &str| {
        let (name, value) = text.split_once('=').ok_or_else(|| format!("expected NAME=VALUE, found {text:?}"))?;
        Ok((name.trim().to_owned(), value.trim().replace('\0', ",")))
    };
    let pairs: Result<Vec<_>, String> = text.split(',').filter(|text| !text.trim().is_empty()).map(pair).collect();
    Metadata::new(pairs?).map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metadata_are_pairs_between_commas() {
        let parsed = metadata("Run=a=b, list=1,,2,").unwrap();
        assert_eq!(parsed.iter().collect::<Vec<_>>(), [("list", "1,2"), ("run", "a=b")]);
        assert!(metadata("").unwrap().is_empty());
        assert!(metadata("a=1,b").unwrap_err().contains("NAME=VALUE"));
    }

    #[test]
    fn a_range_includes_its_last_byte_and_ends_with_the_source() {
        let of = |text| range(text).unwrap().within(2048);
        assert_eq!(["0-0", "10-4KiB", "1KiB-", "2048-"].map(of), [0..1, 10..2048, 1024..2048, 2048..2048].map(Some));
        assert_eq!(["-8", "-1GiB", "2049-"].map(of), [Some(2040..2048), Some(0..2048), None]);
        for invalid in ["", "-", "7", "9-1", "1-2-3", "1..2", "a-b"] {
            assert!(range(invalid).is_err(), "{invalid}");
        }
    }
}

//! `raft-admin log`: prints the log entries of a stopped meta node.

use crate::snapshot::{as_source, read_master_keys, recovery_failure};
use clap::Subcommand;
use quarry_keys::master_key::MasterKeyArgs;
use quarry_meta::recovery::{self, LogLine, RecoveryError};
use quarry_raft::LogIndex;
use quarry_tools_common::{
    exit::{Code, Failure, Format},
    owner, stderr, stdout,
};
use serde_json::json;
use std::{path::PathBuf, process::ExitCode};

#[derive(Subcommand, Debug)]
pub(crate) enum LogCommand {
    /// Print the log entries of a stopped meta node: position, kind, stamp, size and commands.
    Dump {
        /// The data folder of the node.
        #[arg(long, value_name = "FOLDER")]
        dir: PathBuf,
        /// Only this group; 0 is the directory.
        #[arg(long, value_name = "GROUP")]
        group: Option<u32>,
        /// The first index.
        #[arg(long, value_name = "INDEX", default_value_t = 0)]
        from: u64,
        /// The last index.
        #[arg(long, value_name = "INDEX", default_value_t = u64::MAX)]
        to: u64,
        #[command(flatten)]
        master_key: MasterKeyArgs,
    },
}

pub(crate) fn run(command: LogCommand, format: Format) -> Result<ExitCode, Failure> {
    let LogCommand::Dump { dir, group, from, to, master_key } = command;
    let masters = read_master_keys(&master_key)?.map(as_source);
    let masters = masters.as_ref();
    // Opening the database writes files.
    owner::write_as_owner_of(&dir)?;
    let failed = |error| recovery_failure(error, &dir);
    let stored = recovery::groups(&dir, masters).map_err(failed)?;
    crate::recover::warn_of_damage(&recovery::damage(&dir, masters).map_err(failed)?);
    let groups = match group {
        None => stored,
        Some(group) if stored.contains(&group) => vec![group],
        Some(group) => {
            return Err(Failure::new(
                Code::NotFound,
                format!("{} has no group {group}; its groups are {stored:?}", dir.display()),
            ));
        }
    };
    let mut is_stdout_open = true;
    for group in groups {
        let purged = recovery::dump(&dir, masters, group, LogIndex(from), LogIndex(to), |entry| {
            let text = match format {
                Format::Json => json(group, &entry),
                Format::Text => text(group, &entry),
            };
            let out = |source| RecoveryError::Disk { operation: "write to standard output".to_owned(), source };
            if is_stdout_open && !stdout::part(format!("{text}\n").as_bytes()).map_err(out)? {
                is_stdout_open = false;
            }
            Ok(())
        });
        if let Some(cut) = purged.map_err(failed)? {
            stderr::line(format_args!("group {group}: the entries up to {cut} are only in the snapshot"));
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn json(group: u32, entry: &LogLine) -> String {
    let LogLine { place, kind, at_ms, bytes, summary } = entry;
    json!({
        "group": group, "term": place.term.0, "index": place.index.0, "kind": kind, "at_ms": at_ms, "bytes": bytes, "says": summary,
    })
    .to_string()
}

fn text(group: u32, entry: &LogLine) -> String {
    let LogLine { place, kind, at_ms, bytes, summary } = entry;
    let at = at_ms.map_or_else(|| "-".to_owned(), |at| format!("{at} ms"));
    format!("group {group}  {}.{}  {kind}  at {at}  {bytes} B  {summary}", place.term, place.index)
}

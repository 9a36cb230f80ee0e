//! Lists the Raft log entries of a stopped meta node.

use super::{error::RecoveryError, folder::check_exists};
use crate::{
    folder::{disk, encryption},
    replica::machine::Replicated,
};
use quarry_encryption::MasterKeySource;
use quarry_meta_state::{Directory, Entry, Shard};
use quarry_raft::{FoundEntry, FoundKind, GroupId, LogIndex, LogPosition, Member, Offline, RaftNodeId};
use std::{
    collections::BTreeMap,
    fmt::{self, Write as _},
    path::Path,
    sync::Arc,
};

/// A summary of one log entry.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LogLine {
    /// The term and index.
    pub place: LogPosition,
    /// `blank`, `members` or `commands`.
    pub kind: &'static str,
    /// The stamp in milliseconds of log time. Only command entries have one.
    pub at_ms: Option<u64>,
    /// The encoded size of the commands.
    pub bytes: usize,
    /// The count of each command kind, or the members.
    pub summary: String,
}

/// Calls `visit` for the entries `from..=to` of one group in a stopped node's folder. Returns the last purged index if
/// part of that range was purged. Blocks.
///
/// # Errors
/// [`RecoveryError`]. A gap in the log is reported after all other entries have been visited. An entry that fails to
/// decode is not an error; its summary says so.
pub fn dump(
    dir: &Path,
    masters: Option<&Arc<dyn MasterKeySource>>,
    group: u32,
    from: LogIndex,
    to: LogIndex,
    mut visit: impl FnMut(LogLine) -> Result<(), RecoveryError>,
) -> Result<Option<LogIndex>, RecoveryError> {
    let offline = open(dir, masters)?;
    let held = offline.group(GroupId(group))?;
    let cut = held.purged.map(|place| place.index).filter(|purged| from <= *purged);
    let mut walk = GapFinder { next: cut.map_or(from, |purged| LogIndex(purged.0 + 1)), gap: None };
    offline.entries(GroupId(group), from, to, |entry| {
        walk.step(entry.place.index);
        visit(if group == 0 { line::<Directory>(&entry) } else { line::<Shard>(&entry) })
    })?;
    let last = [held.last, held.committed, held.snapshot].into_iter().flatten().map(|place| place.index).max();
    match walk.end(last.map(|last| last.min(to))) {
        Some((first, last)) => Err(RecoveryError::Missing { group, first, last }),
        None => Ok(cut),
    }
}

/// Finds the first gap in a sequence of log indexes.
struct GapFinder {
    /// The next expected index.
    next: LogIndex,
    /// The first gap, as an inclusive range.
    gap: Option<(LogIndex, LogIndex)>,
}

impl GapFinder {
    fn step(&mut self, index: LogIndex) {
        if index > self.next {
            self.gap.get_or_insert((self.next, LogIndex(index.0 - 1)));
        }
        self.next = LogIndex(index.0 + 1);
    }

    /// The first gap, if any. Missing entries up to `last`, the expected end of the log, also count.
    fn end(self, last: Option<LogIndex>) -> Option<(LogIndex, LogIndex)> {
        self.gap.or_else(|| last.filter(|last| self.next <= *last).map(|last| (self.next, last)))
    }
}

/// The groups of a stopped node's folder. Blocks.
///
/// # Errors
/// [`RecoveryError::Raft`]; [`RecoveryError::Disk`] if there is no such folder.
pub fn groups(dir: &Path, masters: Option<&Arc<dyn MasterKeySource>>) -> Result<Vec<u32>, RecoveryError> {
    check_exists(dir)?;
    Ok(open(dir, masters)?.groups()?.into_iter().map(|group| group.0).collect())
}

/// Empty for an intact folder. Otherwise sentences that name the damaged file and what [`dump`] omits. Blocks.
///
/// # Errors
/// [`RecoveryError::Raft`]; [`RecoveryError::Disk`] if there is no such folder.
pub fn damage(dir: &Path, masters: Option<&Arc<dyn MasterKeySource>>) -> Result<Vec<String>, RecoveryError> {
    check_exists(dir)?;
    Ok(open(dir, masters)?.damage().to_vec())
}

/// Opens the Raft folder within `dir`, or `dir` itself if it is a Raft folder, such as one that a recovery kept.
fn open(dir: &Path, masters: Option<&Arc<dyn MasterKeySource>>) -> Result<Offline, RecoveryError> {
    let (data, raft) = match (dir.join("FORMAT").exists(), dir.file_name()) {
        (false, _) => (dir.to_owned(), disk::raft(dir)),
        (true, Some(_)) => (quarry_crashsafe::parent_dir(dir).to_owned(), dir.to_owned()),
        (true, None) => (dir.join(".."), dir.to_owned()),
    };
    Ok(Offline::open(&raft, encryption::existing_keys(&data, &raft, masters)?.as_ref())?)
}

fn line<S: Replicated>(entry: &FoundEntry) -> LogLine
where
    S::Command: fmt::Debug,
{
    let place = entry.place;
    match &entry.kind {
        FoundKind::Blank => {
            LogLine { place, kind: "blank", at_ms: None, bytes: 0, summary: "a leader began".to_owned() }
        }
        FoundKind::Members(members) => {
            let describe = |(id, member): (&RaftNodeId, &Member)| {
                format!("{id}={}{}", member.addr, if member.voter { "" } else { " (learner)" })
            };
            let summary = members.iter().map(describe).collect::<Vec<_>>().join(", ");
            LogLine { place, kind: "members", at_ms: None, bytes: 0, summary }
        }
        FoundKind::Command(command) => {
            let decoded = Entry::<S::Command>::decode(command);
            let (at_ms, summary) = match decoded {
                Ok(entry) => (Some(entry.at.0), kinds(&entry.commands)),
                Err(error) => (None, format!("not decoded: {error}")),
            };
            LogLine { place, kind: "commands", at_ms, bytes: command.len(), summary }
        }
    }
}

/// Counts the commands of an entry by kind.
fn kinds<C: fmt::Debug>(commands: &[C]) -> String {
    let mut counts: BTreeMap<String, usize> = BTreeMap::new();
    for command in commands {
        *counts.entry(kind(command)).or_default() += 1;
    }
    counts.into_iter().map(|(kind, count)| format!("{kind} x{count}")).collect::<Vec<_>>().join(", ")
}

/// The variant name of a command, taken from its `Debug` output without formatting the possibly long rest.
fn kind(command: &impl fmt::Debug) -> String {
    struct Head(String);
    impl fmt::Write for Head {
        fn write_str(&mut self, text: &str) -> fmt::Result {
            self.0.push_str(text);
            if self.0.len() < 64 { Ok(()) } else { Err(fmt::Error) }
        }
    }
    let mut head = Head(String::new());
    // The error is how `Head` stops the formatter.
    let _ = write!(head, "{command:?}");
    let name = |text: &str| text.chars().take_while(|letter| letter.is_alphanumeric()).collect::<String>();
    head.0.strip_prefix("Durable(Object(").map_or_else(|| name(&head.0), |inner| format!("Object.{}", name(inner)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_meta_state::{
        directory::DirectoryCommand,
        shard::{ShardCommand, durable::DurableCommand, objects::ObjectCommand},
    };
    use quarry_wire::ids::NodeId;

    #[test]
    fn commands_are_counted_by_kind() {
        let commands = [
            DirectoryCommand::Tick,
            DirectoryCommand::AnnounceNode { node: NodeId(1), address: "a:1".into() },
            DirectoryCommand::Tick,
        ];
        assert_eq!(kinds(&commands), "AnnounceNode x1, Tick x2");
        let commands = [ShardCommand::Durable(DurableCommand::Enable), ObjectCommand::Evict(Vec::new()).into()];
        assert_eq!(kinds(&commands), "Durable x1, Object.Evict x1");
    }

    #[test]
    fn the_first_gap_in_a_log_is_reported() {
        let walk = |from: u64, indices: &[u64], last: Option<u64>| {
            let mut walk = GapFinder { next: LogIndex(from), gap: None };
            indices.iter().for_each(|index| walk.step(LogIndex(*index)));
            walk.end(last.map(LogIndex)).map(|(first, last)| (first.0, last.0))
        };
        assert_eq!(walk(4, &[4, 5, 6], Some(6)), None);
        assert_eq!(walk(4, &[4, 7, 9], Some(9)), Some((5, 6)), "the first of two");
        assert_eq!(walk(4, &[6, 7], Some(7)), Some((4, 5)), "at the beginning");
        assert_eq!(walk(4, &[4, 5], Some(8)), Some((6, 8)), "at the end");
        assert_eq!(walk(4, &[], Some(5)), Some((4, 5)), "every entry is missing");
        assert_eq!(walk(4, &[], Some(3)), None, "the range is empty");
        assert_eq!(walk(0, &[], None), None, "an empty log");
    }
}

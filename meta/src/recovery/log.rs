//! Lists the Raft log entries of a stopped meta node.

use super::{error::RecoveryError, folder::is_there};
use crate::{disk, machine::Replicated};
use quarry_meta_state::{Directory, Entry, Shard};
use quarry_raft::{FoundEntry, FoundKind, GroupId, LogIndex, Member, Offline, Place, RaftNodeId};
use std::{
    collections::BTreeMap,
    fmt::{self, Write as _},
    path::{Path, PathBuf},
};

/// One entry of a log, in words.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LogLine {
    /// Where it lies.
    pub place: Place,
    /// `blank`, `members` or `commands`.
    pub kind: &'static str,
    /// Its stamp in milliseconds of log time; commands have one.
    pub at_ms: Option<u64>,
    /// Bytes of its commands.
    pub bytes: usize,
    /// What it holds: kinds of commands with their numbers, or members.
    pub says: String,
}

/// Shows the entries of one group's log in the folder of a stopped node, from one index to another. Answers the last index before them that is in
/// the snapshot alone, if entries that were asked for were cut from the log. Blocks.
///
/// # Errors
/// [`RecoveryError`]; an entry that does not decode is shown as such and is no error, but entries that should be there and are not are one, after
/// all others were shown.
pub fn dump(
    dir: &Path,
    group: u32,
    from: LogIndex,
    to: LogIndex,
    mut see: impl FnMut(LogLine) -> Result<(), RecoveryError>,
) -> Result<Option<LogIndex>, RecoveryError> {
    let offline = Offline::open(&logs_of(dir))?;
    let held = offline.group(GroupId(group))?;
    let cut = held.purged.map(|place| place.index).filter(|purged| from <= *purged);
    let mut walk = Walk { next: cut.map_or(from, |purged| LogIndex(purged.0 + 1)), hole: None };
    offline.entries(GroupId(group), from, to, |entry| {
        walk.step(entry.place.index);
        see(if group == 0 { line::<Directory>(&entry) } else { line::<Shard>(&entry) })
    })?;
    let last = [held.last, held.committed, held.snapshot].into_iter().flatten().map(|place| place.index).max();
    match walk.end(last.map(|last| last.min(to))) {
        Some((first, last)) => Err(RecoveryError::Missing { group, first, last }),
        None => Ok(cut),
    }
}

/// A walk over a log that should have no holes.
struct Walk {
    /// The index that should come next.
    next: LogIndex,
    /// The first hole: its first entry and its last.
    hole: Option<(LogIndex, LogIndex)>,
}

impl Walk {
    fn step(&mut self, index: LogIndex) {
        if index > self.next {
            self.hole.get_or_insert((self.next, LogIndex(index.0 - 1)));
        }
        self.next = LogIndex(index.0 + 1);
    }

    /// The first hole, if there is one; what is missing before `last`, the last entry that should have been seen, is one too.
    fn end(self, last: Option<LogIndex>) -> Option<(LogIndex, LogIndex)> {
        self.hole.or_else(|| last.filter(|last| self.next <= *last).map(|last| (self.next, last)))
    }
}

/// The groups of a stopped node's folder. Blocks.
///
/// # Errors
/// [`RecoveryError::Raft`]; [`RecoveryError::Disk`] if there is no such folder.
pub fn groups(dir: &Path) -> Result<Vec<u32>, RecoveryError> {
    is_there(dir)?;
    Ok(Offline::open(&logs_of(dir))?.groups()?.into_iter().map(|group| group.0).collect())
}

/// The logs of a node's folder; a folder of logs itself is taken too, such as one that a recovery kept.
fn logs_of(dir: &Path) -> PathBuf {
    if dir.join("FORMAT").exists() { dir.to_owned() } else { disk::raft(dir) }
}

fn line<S: Replicated>(entry: &FoundEntry) -> LogLine
where
    S::Command: fmt::Debug,
{
    let place = entry.place;
    match &entry.kind {
        FoundKind::Blank => LogLine { place, kind: "blank", at_ms: None, bytes: 0, says: "a leader began".to_owned() },
        FoundKind::Members(members) => {
            let say = |(id, member): (&RaftNodeId, &Member)| {
                format!("{id}={}{}", member.addr, if member.voter { "" } else { " (learner)" })
            };
            let says = members.iter().map(say).collect::<Vec<_>>().join(", ");
            LogLine { place, kind: "members", at_ms: None, bytes: 0, says }
        }
        FoundKind::Command(command) => {
            let decoded = Entry::<S::Command>::decode(command);
            let (at_ms, says) = match decoded {
                Ok(entry) => (Some(entry.at.0), kinds(&entry.commands)),
                Err(error) => (None, format!("not decoded: {error}")),
            };
            LogLine { place, kind: "commands", at_ms, bytes: command.len(), says }
        }
    }
}

/// The kinds of commands in an entry, each with how often it comes.
fn kinds<C: fmt::Debug>(commands: &[C]) -> String {
    let mut counts: BTreeMap<String, usize> = BTreeMap::new();
    for command in commands {
        *counts.entry(kind(command)).or_default() += 1;
    }
    counts.into_iter().map(|(kind, count)| format!("{kind} x{count}")).collect::<Vec<_>>().join(", ")
}

/// The name of a command's variant: what its debug form begins with. The rest, which may be long, is not written.
fn kind(command: &impl fmt::Debug) -> String {
    struct Name(String);
    impl fmt::Write for Name {
        fn write_str(&mut self, text: &str) -> fmt::Result {
            let letters = text.chars().take_while(|letter| letter.is_alphanumeric());
            let before = self.0.len();
            self.0.extend(letters);
            // The first thing that is no letter ends it.
            if self.0.len() - before == text.len() { Ok(()) } else { Err(fmt::Error) }
        }
    }
    let mut name = Name(String::new());
    // It ends with an error, on purpose.
    let _ = write!(name, "{command:?}");
    name.0
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_meta_state::directory::DirectoryCommand;
    use quarry_wire::ids::NodeId;

    #[test]
    fn commands_are_told_by_their_kinds() {
        let commands = [
            DirectoryCommand::Tick,
            DirectoryCommand::AnnounceNode { node: NodeId(1), address: "a:1".into() },
            DirectoryCommand::Tick,
        ];
        assert_eq!(kinds(&commands), "AnnounceNode x1, Tick x2");
    }

    #[test]
    fn a_walk_over_a_log_names_its_first_hole_and_what_is_missing_at_its_end() {
        let walk = |from: u64, indices: &[u64], last: Option<u64>| {
            let mut walk = Walk { next: LogIndex(from), hole: None };
            indices.iter().for_each(|index| walk.step(LogIndex(*index)));
            walk.end(last.map(LogIndex)).map(|(first, last)| (first.0, last.0))
        };
        assert_eq!(walk(4, &[4, 5, 6], Some(6)), None);
        assert_eq!(walk(4, &[4, 7, 9], Some(9)), Some((5, 6)), "the first of two");
        assert_eq!(walk(4, &[6, 7], Some(7)), Some((4, 5)), "at the beginning");
        assert_eq!(walk(4, &[4, 5], Some(8)), Some((6, 8)), "at the end");
        assert_eq!(walk(4, &[], Some(5)), Some((4, 5)), "nothing is there");
        assert_eq!(walk(4, &[], Some(3)), None, "nothing was asked for");
        assert_eq!(walk(0, &[], None), None, "an empty log");
    }
}

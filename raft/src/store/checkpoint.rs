//! The CHECKPOINT file of a Raft folder, by which a starting node detects that its log database has lost data. It holds
//! an *outline* of the database at its last flush: each group's vote, and the indexes and terms of its entries. A
//! *frame* here is one numbered record of the Raft journal.
//!
//! sled takes damage for the end of its data, and opens with older contents or with writes missing in between. Startup
//! therefore compares the database with the checkpoint, extended by the journal frames that follow it.
//!
//! ```text
//! <dir>/CHECKPOINT = version u8 = 1 ‖ postcard(Checkpoint) ‖ CRC-32C of all before, u32 LE
//! ```
//!
//! Builds without checkpoints leave the file unchanged. `journal.rs` detects that it is outdated.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::database::Tree;
use super::disk;
use super::journal::Kind;
use super::keys::{self, MetaKind, PositionRecord, VoteRecord};
use crate::ids::GroupId;
use crate::types::{LogId, Vote};

/// The name of the file in a node's folder.
pub(super) const FILE: &str = "CHECKPOINT";
const VERSION: u8 = 1;

/// The state of the database after a journal frame.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Checkpoint {
    /// The database has flushed all frames up to and including this one.
    pub(super) frame: u64,
    pub(super) outline: Outline,
}

impl Checkpoint {
    /// A damaged file counts as absent: it holds no vote or entry, and startup writes a new one.
    pub(super) fn read(dir: &Path) -> io::Result<Option<Self>> {
        let file = dir.join(FILE);
        let bytes = match std::fs::read(&file) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            read => read?,
        };
        match bytes.split_last_chunk().filter(|(content, crc)| crc32c::crc32c(content).to_le_bytes() == **crc) {
            Some(([VERSION, record @ ..], _)) => postcard::from_bytes(record).map(Some).map_err(io::Error::other),
            Some(([version, ..], _)) => {
                Err(io::Error::other(format!("{}: expected version {VERSION}, found {version}", file.display())))
            }
            Some(([], _)) | None => {
                tracing::warn!(file = %file.display(), "ignoring a damaged checkpoint");
                Ok(None)
            }
        }
    }

    pub(super) fn write(&self, dir: &Path) -> io::Result<()> {
        let mut bytes = postcard::to_extend(self, vec![VERSION]).map_err(io::Error::other)?;
        bytes.extend(crc32c::crc32c(&bytes).to_le_bytes());
        disk::write_small(&dir.join(FILE), &bytes)
    }
}

/// The vote and the log positions of each group. Index and term identify an entry; sled's checksums cover its bytes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Outline(BTreeMap<u32, GroupOutline>);

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct GroupOutline {
    /// The vote's term, and whether it is committed. The pair never decreases.
    vote: Option<(u64, bool)>,
    /// The index of the last purged entry.
    purged: Option<u64>,
    /// The entries after `purged`, in order.
    runs: Vec<TermRun>,
}

/// Consecutive entries of one term.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct TermRun {
    term: u64,
    first: u64,
    last: u64,
}

/// The first entry at which a group's log stops being valid.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Flaw {
    pub(super) group: GroupId,
    pub(super) index: u64,
    /// Whether this is only an incomplete last entry, which a crash can leave.
    pub(super) is_torn: bool,
}

/// Acknowledged data that a database lacks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(super) enum Loss {
    #[error("the vote of group {group} in term {term}")]
    Vote { group: GroupId, term: u64 },
    #[error("the record that group {group} purged its log up to entry {index}")]
    Purge { group: GroupId, index: u64 },
    #[error("entries {first} to {last} of group {group}")]
    Entries { group: GroupId, first: u64, last: u64 },
}

impl Outline {
    /// Reads the whole database. The outline of each log ends before its flaw.
    pub(super) fn scan(log: &Tree, meta: &Tree) -> io::Result<(Self, Vec<Flaw>)> {
        let mut outline = Self::default();
        for item in meta.all() {
            let (key, value) = item?;
            outline.record(Kind::Meta, &key, &value);
        }
        let mut flaws: BTreeMap<GroupId, Flaw> = BTreeMap::new();
        let mut items = log.all().peekable();
        while let Some(item) = items.next() {
            let (key, value) = item?;
            let (group, index) = keys::group_and_index(&key)?;
            let group_outline = outline.0.entry(group.0).or_default();
            // Purged entries stay in the database until the committer removes them.
            if Some(index) <= group_outline.purged {
                continue;
            }
            if let Some(flaw) = flaws.get_mut(&group) {
                // More keys follow the flaw, so it is not just an incomplete last entry.
                flaw.is_torn = false;
                continue;
            }
            // A valid entry has the next index, no lower term than the entry before it, and all its parts. The database
            // stores each part of 4 KiB under a key of its own.
            let before = group_outline.runs.last();
            let follows = before.map(|run| run.last).or(group_outline.purged).is_none_or(|last| last + 1 == index);
            let head = keys::entry_head(&key, &value)
                .filter(|head| follows && before.is_none_or(|before| before.term <= head.term));
            let mut take_part = |part| {
                items.next_if(|item| item.as_ref().is_ok_and(|(key, _)| *key == keys::log_key(group, index, part)))
            };
            match head {
                Some(head) if (1..head.parts).all(|part| take_part(part).is_some()) => {
                    group_outline.append(index, head.term);
                }
                _ => drop(flaws.insert(group, Flaw { group, index, is_torn: head.is_some() })),
            }
        }
        Ok((outline, flaws.into_values().collect()))
    }

    /// Updates the outline for one write of the journal.
    pub(super) fn record(&mut self, kind: Kind, key: &[u8], value: &[u8]) {
        let Ok(group) = keys::group_of(key) else { return };
        let outline = self.0.entry(group.0).or_default();
        match kind {
            Kind::Log => {
                if let (Some(head), Ok(index)) = (keys::entry_head(key, value), keys::index_of(key)) {
                    outline.append(index, head.term);
                }
            }
            Kind::Cut => {
                if let Ok(from) = keys::index_of(key) {
                    outline.cut(from);
                }
            }
            Kind::Meta if key == keys::meta_key(group, MetaKind::Vote) => {
                let vote = keys::decode_meta::<VoteRecord>(value).ok().map(Vote::from);
                outline.vote = vote.map(|vote| (vote.leader_id.term, vote.committed));
            }
            Kind::Meta if key == keys::meta_key(group, MetaKind::Purged) => {
                if let Ok(purged) = keys::decode_meta::<PositionRecord>(value) {
                    outline.purge(LogId::from(purged).index());
                }
            }
            // The remaining record is the commit index. The outline omits it, because a node may safely start with a
            // lower one.
            Kind::Meta => {}
        }
    }

    /// The parts of this outline that `found` lacks. `found` may also hold later, unacknowledged writes.
    pub(super) fn losses(&self, found: &Self) -> Vec<Loss> {
        let mut losses = Vec::new();
        let nothing = GroupOutline::default();
        for (group, expected) in &self.0 {
            let found = found.0.get(group).unwrap_or(&nothing);
            let group = GroupId(*group);
            if let Some((term, _)) = expected.vote
                && found.vote < expected.vote
            {
                losses.push(Loss::Vote { group, term });
            }
            if let Some(index) = expected.purged
                && found.purged < expected.purged
            {
                losses.push(Loss::Purge { group, index });
            }
            if let Some((first, end)) = expected.runs.iter().find_map(|run| found.lacks(run)).zip(expected.runs.last())
            {
                losses.push(Loss::Entries { group, first, last: end.last });
            }
        }
        losses
    }

    /// The index of each group's last entry, purged or not.
    pub(super) fn ends(&self) -> BTreeMap<GroupId, Option<u64>> {
        let end = |outline: &GroupOutline| outline.runs.last().map(|run| run.last).or(outline.purged);
        self.0.iter().map(|(group, outline)| (GroupId(*group), end(outline))).collect()
    }
}

impl GroupOutline {
    fn append(&mut self, index: u64, term: u64) {
        self.cut(index);
        match self.runs.last_mut() {
            Some(run) if run.term == term && run.last + 1 == index => run.last = index,
            _ => self.runs.push(TermRun { term, first: index, last: index }),
        }
    }

    fn cut(&mut self, from: u64) {
        self.runs.truncate(self.runs.partition_point(|run| run.first < from));
        if let Some(run) = self.runs.last_mut() {
            run.last = run.last.min(from - 1);
        }
    }

    fn purge(&mut self, upto: u64) {
        self.purged = Some(upto);
        self.runs.retain(|run| run.last > upto);
        if let Some(run) = self.runs.first_mut() {
            run.first = run.first.max(upto + 1);
        }
    }

    /// The first entry of `run` that this log has neither kept nor purged.
    fn lacks(&self, run: &TermRun) -> Option<u64> {
        let first = self.purged.map_or(run.first, |purged| run.first.max(purged + 1));
        let own = self.runs.get(self.runs.partition_point(|own| own.last < first));
        let next = own.filter(|own| own.term == run.term && own.first <= first).map_or(first, |own| own.last + 1);
        (next <= run.last).then_some(next)
    }
}

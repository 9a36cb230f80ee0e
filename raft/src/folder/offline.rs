//! Offline access: inspects the folder of a stopped node, and creates a folder from given states.
//!
//! This module sets the log, vote and membership of a restored group; the states are opaque to it. Inspection opens a
//! folder like a restart does: it replays the journal and removes the leftovers of interrupted writes. If a node
//! would refuse the folder as damaged, inspection shows its intact part (`store/salvage.rs`).
//!
//! Invariants:
//! - *Whole or absent*: a new folder is complete and synced when [`create_folder`] returns. The caller then renames it
//!   into place.
//! - *One history*: the new groups have a higher generation, so they refuse nodes of the old cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read};
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use openraft::{BasicNode, EntryPayload, Membership};
use quarry_encryption::KeyStore;

use crate::config::HostConfig;
use crate::error::{IoContext, RaftError};
use crate::group::status::Member;
use crate::ids::{GroupId, LogIndex, RaftNodeId, Term};
use crate::machine::SnapshotWriter;
use crate::store::committer::Job;
use crate::store::encryption::KeyList;
use crate::store::journal::{Body, Kind};
use crate::store::keys::{self, MetaKind, PositionRecord, VoteRecord};
use crate::store::log::GroupLog;
use crate::store::snapshot::{SnapshotFile, Snapshots};
use crate::store::{Store, disk, read_format, snapshot_dirs, unfinished, write_format};
use crate::types::{Entry, LogId, StoredMembership, Vote, log_id, term_of};

/// The approximate size of one log read.
const READ_BYTES: usize = 4 << 20;

/// The position of a log entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct LogPosition {
    /// The term of the entry.
    pub term: Term,
    /// Its index.
    pub index: LogIndex,
}

impl LogPosition {
    fn of(id: &LogId) -> Self {
        Self { term: Term(term_of(id)), index: LogIndex(id.index()) }
    }
}

/// A stored vote.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FoundVote {
    /// The term in which the vote was cast.
    pub term: Term,
    /// The node that received the vote.
    pub node: RaftNodeId,
    /// Whether that node is known to have been elected.
    pub committed: bool,
}

/// A summary of one group's stored data.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FoundGroup {
    /// The group.
    pub group: GroupId,
    /// The vote.
    pub vote: Option<FoundVote>,
    /// The last entry.
    pub last: Option<LogPosition>,
    /// The last entry that this node knew to be committed.
    pub committed: Option<LogPosition>,
    /// The last entry removed from the log.
    pub purged: Option<LogPosition>,
    /// The last entry in the newest snapshot.
    pub snapshot: Option<LogPosition>,
    /// The members, as of the newest change in the log.
    pub members: BTreeMap<RaftNodeId, Member>,
}

/// The payload of an entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FoundKind {
    /// The first entry of a leader's term.
    Blank,
    /// A command of the machine.
    Command(Bytes),
    /// A membership change, with the new members.
    Members(BTreeMap<RaftNodeId, Member>),
}

/// One entry of a log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FoundEntry {
    /// The position in the log.
    pub place: LogPosition,
    /// The payload.
    pub kind: FoundKind,
}

/// The folder of a stopped node, locked by this process.
pub struct Offline {
    store: Arc<Store>,
    node: RaftNodeId,
    damage: Vec<String>,
}

impl std::fmt::Debug for Offline {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Offline").field("node", &self.node).finish_non_exhaustive()
    }
}

impl Drop for Offline {
    fn drop(&mut self) {
        self.store.close();
    }
}

impl Offline {
    /// Opens the folder of a node that is stopped, also if it is [damaged](Self::damage). A plain folder ignores
    /// `keys`, and stays plain. Blocks.
    ///
    /// # Errors
    /// [`RaftError::Locked`] if it is in use; [`RaftError::WrongVersion`], also if it is empty; [`RaftError::Encrypted`];
    /// [`RaftError::Keys`]; [`RaftError::Storage`].
    pub fn open(dir: &Path, keys: Option<&Arc<KeyStore>>) -> Result<Self, RaftError> {
        let record = read_format(dir)?.ok_or_else(|| RaftError::WrongVersion {
            dir: dir.to_owned(),
            expected: "the folder of a node".to_owned(),
            found: "no FORMAT file".to_owned(),
        })?;
        let keys = if record.key_list.is_some() { keys.cloned() } else { None };
        let config = HostConfig { keys, ..HostConfig::new(record.node, dir) };
        let opened = Store::open(&config).and_then(|store| {
            let offline = Self { store: Arc::new(store), node: record.node, damage: Vec::new() };
            offline.check_snapshots(dir).context(|| "check the snapshots".to_owned())?;
            Ok(offline)
        });
        // Only damage leads to a salvage, and `finding` describes it. Success and all other errors go to the caller.
        let Err(RaftError::Storage { source, .. }) = &opened else { return opened };
        let Some(finding) = unfinished::finding(source) else { return opened };
        let (store, mut damage) = Store::salvage(&config)?;
        damage.insert(0, finding.to_owned());
        Ok(Self { store: Arc::new(store), node: record.node, damage })
    }

    fn check_snapshots(&self, dir: &Path) -> io::Result<()> {
        snapshot_dirs(dir)?.into_iter().try_for_each(|(group, dir)| {
            let (_, purged, last) = GroupLog::open(&self.store, group)?.summary();
            Snapshots::open(dir, group, self.store.data_keys())?.check_covers(purged.as_ref(), last.as_ref())
        })
    }

    /// Empty for an intact folder. Otherwise sentences for the operator: the damaged file, then the losses. The other
    /// methods then show each group up to its first lost entry, and the node still refuses to start.
    pub fn damage(&self) -> &[String] {
        &self.damage
    }

    /// The node that owns the folder.
    pub fn node(&self) -> RaftNodeId {
        self.node
    }

    /// The generation of its groups.
    pub fn generation(&self) -> u32 {
        self.store.generation().get()
    }

    /// The stored groups, in order.
    ///
    /// # Errors
    /// [`RaftError::Storage`].
    pub fn groups(&self) -> Result<Vec<GroupId>, RaftError> {
        let listed = self.store.with(|open| {
            let mut groups = BTreeSet::new();
            for tree in [&open.log, &open.meta] {
                let mut next = Some(0);
                while let Some(from) = next {
                    let Some(key) = tree.keys(keys::from_group(from)).next().transpose()? else { break };
                    let group = keys::group_of(&key)?;
                    groups.insert(group);
                    next = group.0.checked_add(1);
                }
            }
            Ok(groups.into_iter().collect())
        });
        listed.context(|| "list the groups of the log".to_owned())
    }

    /// Summarizes a group. Reads the entire newest snapshot to verify it.
    ///
    /// # Errors
    /// [`RaftError::Storage`].
    pub fn group(&self, group: GroupId) -> Result<FoundGroup, RaftError> {
        let summarize = || -> io::Result<FoundGroup> {
            let log = GroupLog::open(&self.store, group)?;
            let (vote, purged, last) = log.summary();
            let snapshot = self.snapshot(group)?;
            let mut members = snapshot.as_ref().map(|file| members_of(file.meta().last_membership.membership()));
            walk(&log, 0, u64::MAX, |entry| {
                if let EntryPayload::Membership(changed) = &entry.payload {
                    members = Some(members_of(changed));
                }
                Ok(())
            })?;
            let snapshot = snapshot.and_then(|file| file.meta().last_log_id);
            Ok(FoundGroup {
                group,
                vote: vote.map(|vote: Vote| FoundVote {
                    term: Term(vote.leader_id.term),
                    node: RaftNodeId(vote.leader_id.voted_for),
                    committed: vote.committed,
                }),
                // The node may have stopped between installing a snapshot and purging the log.
                last: last.max(snapshot).as_ref().map(LogPosition::of),
                committed: log.committed()?.max(snapshot).as_ref().map(LogPosition::of),
                purged: purged.as_ref().map(LogPosition::of),
                snapshot: snapshot.as_ref().map(LogPosition::of),
                members: members.unwrap_or_default(),
            })
        };
        summarize().context(|| format!("read group {group}"))
    }

    /// The last position and the state bytes of a group's newest snapshot.
    ///
    /// # Errors
    /// [`RaftError::Storage`].
    pub fn state(&self, group: GroupId) -> Result<Option<(Option<LogPosition>, impl Read + use<>)>, RaftError> {
        let file = self.snapshot(group).context(|| format!("read the snapshot of group {group}"))?;
        Ok(file.map(|file| (file.meta().last_log_id.as_ref().map(LogPosition::of), file.state())))
    }

    /// Passes the stored entries in `from..=to` to `visit`, in order.
    ///
    /// # Errors
    /// [`RaftError::Storage`], or the first error from `visit`.
    pub fn entries<E: From<RaftError>>(
        &self,
        group: GroupId,
        from: LogIndex,
        to: LogIndex,
        mut visit: impl FnMut(FoundEntry) -> Result<(), E>,
    ) -> Result<(), E> {
        let operation = || format!("read the log of group {group}");
        let log = GroupLog::open(&self.store, group).context(operation)?;
        let mut stopped = None;
        let walked = walk(&log, from.0, to.0, |entry| {
            let place = LogPosition::of(&entry.log_id);
            let kind = match entry.payload {
                EntryPayload::Blank => FoundKind::Blank,
                EntryPayload::Normal(command) => FoundKind::Command(command.0),
                EntryPayload::Membership(members) => FoundKind::Members(members_of(&members)),
            };
            visit(FoundEntry { place, kind }).map_err(|why| {
                stopped = Some(why);
                io::Error::other("stopped")
            })
        });
        match (stopped, walked) {
            (Some(why), _) => Err(why),
            (None, walked) => Ok(walked.context(operation)?),
        }
    }

    fn snapshot(&self, group: GroupId) -> io::Result<Option<SnapshotFile>> {
        let dir = self.store.snapshot_dir(group);
        if !dir.is_dir() {
            return Ok(None);
        }
        Snapshots::open(dir, group, self.store.data_keys())?.current()
    }
}

fn walk(log: &GroupLog, from: u64, to: u64, mut visit: impl FnMut(Entry) -> io::Result<()>) -> io::Result<()> {
    let mut next = from;
    loop {
        let entries = log.read(next, to, READ_BYTES)?;
        let Some(last) = entries.last().map(|entry| entry.log_id.index()) else { return Ok(()) };
        entries.into_iter().try_for_each(&mut visit)?;
        if last >= to {
            return Ok(());
        }
        next = last + 1;
    }
}

fn members_of(members: &Membership<u64, BasicNode>) -> BTreeMap<RaftNodeId, Member> {
    let voters: BTreeSet<u64> = members.voter_ids().collect();
    let member = |(id, node): (&u64, &BasicNode)| {
        (RaftNodeId(*id), Member { addr: node.addr.clone(), voter: voters.contains(id) })
    };
    members.nodes().map(member).collect()
}

/// The initial state of a restored group.
pub struct Seed {
    /// The group.
    pub group: GroupId,
    /// The last entry whose effect is in the state.
    pub last: LogPosition,
    /// The state.
    pub state: Box<dyn SnapshotWriter>,
}

impl std::fmt::Debug for Seed {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Seed").field("group", &self.group).field("last", &self.last).finish_non_exhaustive()
    }
}

/// Creates and syncs the folder of one member of restored groups. Blocks.
///
/// All members must be created from the same seeds. Each group gets a snapshot at the index and term after `last`, with
/// `members` as voters. With `keys`, the folder is encrypted from its first byte.
///
/// # Errors
/// [`RaftError::Settings`] when the folder exists; [`RaftError::NotAMember`]; [`RaftError::Storage`].
pub fn create_folder(
    dir: &Path,
    node: RaftNodeId,
    generation: u32,
    members: &BTreeMap<RaftNodeId, String>,
    seeds: Vec<Seed>,
    keys: Option<&Arc<KeyStore>>,
) -> Result<(), RaftError> {
    if dir.exists() {
        return Err(RaftError::Settings { why: format!("{} already exists: choose a new path", dir.display()) });
    }
    if !members.contains_key(&node) {
        return Err(RaftError::NotAMember { node, members: members.keys().copied().collect() });
    }
    let first = members.keys().next().expect("this node is a member");
    disk::create_dir_all(dir).context(|| format!("make {}", dir.display()))?;
    write_format(dir, node, generation, keys.map(|keys| KeyList::new(keys, false)).as_ref())?;
    let store = Store::open(&HostConfig { keys: keys.cloned(), ..HostConfig::new(node, dir) })?;
    for seed in seeds {
        let group = seed.group;
        write_seed(&store, *first, members, seed).context(|| format!("write group {group}"))?;
    }
    store.close();
    match store.committer().failed() {
        None => Ok(()),
        Some(why) => Err(io::Error::other(why)).context(|| format!("write {}", dir.display())),
    }
}

fn write_seed(store: &Store, first: RaftNodeId, members: &BTreeMap<RaftNodeId, String>, seed: Seed) -> io::Result<()> {
    let term = seed.last.term.0 + 1;
    let index = seed.last.index.0 + 1;
    let voters: BTreeSet<u64> = members.keys().map(|node| node.0).collect();
    let nodes: BTreeMap<u64, BasicNode> =
        members.iter().map(|(id, addr)| (id.0, BasicNode { addr: addr.clone() })).collect();
    let members = Membership::new(vec![voters], nodes).map_err(io::Error::other)?;
    let place = log_id(term, index);
    // Write the snapshot first: a crash then only leaves a log older than it, as an interrupted install does.
    let snapshots = Snapshots::open(store.snapshot_dir(seed.group), seed.group, store.data_keys())?;
    snapshots.write(Some(&place), &StoredMembership::new(Some(place), members), seed.state)?;
    // As if the first member had been elected in that term, so that the next election is in a later one.
    let vote = keys::encode_meta(&VoteRecord::from(&Vote::new_committed(term, first.0)))?;
    let here = || keys::encode_meta(&PositionRecord::from(&place));
    for (kind, value) in [(MetaKind::Vote, vote), (MetaKind::Purged, here()?), (MetaKind::Committed, here()?)] {
        let key = keys::meta_key(seed.group, kind);
        let body = Body::of(Kind::Meta, &key, &value);
        store.with(|open| open.meta.insert(key, value))?;
        store.committer().submit(Job::Lazy(body));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;

    struct Bytes(Vec<u8>);

    impl SnapshotWriter for Bytes {
        fn write_to(self: Box<Self>, out: &mut dyn Write) -> io::Result<()> {
            out.write_all(&self.0)
        }
    }

    fn seeds() -> Vec<Seed> {
        let last = |term, index| LogPosition { term: Term(term), index: LogIndex(index) };
        vec![
            Seed { group: GroupId(0), last: last(3, 70), state: Box::new(Bytes(b"zero".to_vec())) },
            Seed { group: GroupId(4), last: last(1, 9), state: Box::new(Bytes(b"four".to_vec())) },
        ]
    }

    #[test]
    fn a_created_folder_starts_each_group_after_its_seed() {
        let dir = tempfile::tempdir().unwrap();
        let members = BTreeMap::from([1, 2].map(|id| (RaftNodeId(id), format!("host-{id}:1"))));
        let place = dir.path().join("raft");
        let outsider = create_folder(&place, RaftNodeId(3), 2, &members, seeds(), None).unwrap_err();
        assert!(matches!(outsider, RaftError::NotAMember { .. }), "{outsider}");
        create_folder(&place, RaftNodeId(2), 2, &members, seeds(), None).unwrap();
        assert!(matches!(
            create_folder(&place, RaftNodeId(2), 2, &members, seeds(), None),
            Err(RaftError::Settings { .. })
        ));

        let offline = Offline::open(&place, None).unwrap();
        assert!(matches!(Offline::open(&place, None), Err(RaftError::Locked { .. })));
        assert_eq!((offline.node(), offline.generation()), (RaftNodeId(2), 2));
        assert_eq!(offline.groups().unwrap(), [GroupId(0), GroupId(4)]);
        let zero = offline.group(GroupId(0)).unwrap();
        let here = Some(LogPosition { term: Term(4), index: LogIndex(71) });
        assert_eq!((zero.last, zero.committed, zero.purged, zero.snapshot), (here, here, here, here));
        let vote = FoundVote { term: Term(4), node: RaftNodeId(1), committed: true };
        assert_eq!(zero.vote, Some(vote));
        assert!(zero.members.len() == 2 && zero.members.values().all(|member| member.voter));
        let mut bytes = Vec::new();
        offline.state(GroupId(4)).unwrap().unwrap().1.read_to_end(&mut bytes).unwrap();
        assert_eq!(bytes, b"four");
        let none = |_| -> Result<(), RaftError> { panic!("there are no entries") };
        offline.entries(GroupId(0), LogIndex(0), LogIndex(u64::MAX), none).unwrap();
    }
}

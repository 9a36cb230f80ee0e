//! Loads the states of all groups and advances them to a new generation. Writes nothing.

use super::error::RecoveryError;
use crate::{
    backup::{Backup, Part},
    machine::{Frozen, Replicated},
};
use quarry_meta_state::{
    Directory, Entry, EntryError, Shard,
    directory::{DirectoryCommand, DirectoryOutcome, FEED_SLICE_ENTRIES_MAX, MemberChange},
    shard::{Settings, ShardCommand, ShardOutcome},
};
use quarry_raft::{FoundKind, GroupId, LogIndex, Offline, Place, Seed, Term};
use quarry_wire::{
    certificate::{Certificate, Revocations},
    ids::{Generation, NodeId, Ordinal, ShardId},
    signed::Signed,
};
use std::{collections::BTreeSet, fmt};

/// A meta node of the new cluster.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NewMeta {
    /// The node.
    pub node: NodeId,
    /// `host:port` of its gRPC server.
    pub address: String,
    /// Its certificate.
    pub certificate: Signed<Certificate>,
}

/// The states of all groups, and the entry that each is of.
pub(super) struct ClusterState {
    pub(super) directory: (Directory, Place),
    shards: Vec<(Shard, Place)>,
}

impl ClusterState {
    pub(super) fn of_backup(backup: &Backup) -> Result<Self, RecoveryError> {
        fn read<S: Replicated>(backup: &Backup, part: &Part) -> Result<(S, Place), RecoveryError> {
            let state = S::decode_from(&mut backup.state(part)).map_err(|error| state_error(part.group)(&error))?;
            Ok((state, Place { term: Term(part.term), index: LogIndex(part.applied) }))
        }
        let part = |group: u32| {
            backup.manifest().groups.iter().find(|part| part.group == group).ok_or(RecoveryError::NoGroup { group })
        };
        let directory = read(backup, part(0)?)?;
        let shards = (1..=backup.manifest().shards).map(|group| read(backup, part(group)?));
        Ok(Self { directory, shards: shards.collect::<Result<_, _>>()? })
    }

    /// What a stopped node holds, up to the last entry of each log: whatever was acknowledged and reached this node is among them.
    pub(super) fn of_folder(offline: &Offline) -> Result<Self, RecoveryError> {
        let directory = replay(offline, GroupId(0), Directory::new())?;
        let (generation, count) = (directory.0.generation(), directory.0.shards());
        if directory.0.cluster().is_none() {
            return Err(RecoveryError::NoCluster);
        }
        let shards = (1..=count).map(|id| {
            // A shard is made with the first generation, and comes to the others through its log.
            let first = directory.0.cluster().map_or(generation, |cluster| cluster.generation);
            replay(offline, GroupId(id), Shard::new(ShardId(id), Settings::new(first, count)))
        });
        let shards = shards.collect::<Result<_, _>>()?;
        Ok(Self { directory, shards })
    }

    /// The highest generation that any of the states knows.
    pub(super) fn generation(&self) -> Generation {
        self.shards.iter().map(|(shard, _)| shard.generation()).fold(self.directory.0.generation(), Ord::max)
    }

    /// Voids all memory, makes `metas` known, and uses up the numbers of all meta nodes that do not stay.
    pub(super) fn begin(
        &mut self,
        generation: Generation,
        stay: &BTreeSet<NodeId>,
        metas: &[NewMeta],
        revocations: Option<Signed<Revocations>>,
    ) -> Result<(), RecoveryError> {
        let directory = &mut self.directory.0;
        tell(directory, DirectoryCommand::RaiseGeneration { generation })?;
        // Before their certificates may be revoked.
        let is_given_up = |node: &NodeId| !stay.contains(node) && directory.regions_of(*node).next().is_none();
        let given_up: Vec<NodeId> = directory.metas().map(|meta| meta.id).filter(is_given_up).collect();
        if let Some(list) = revocations {
            crate::revocations::check_successor(directory.revocations(), &list.statement)?;
            tell(directory, DirectoryCommand::Revoke(list))?;
        }
        for NewMeta { node, address, certificate } in metas {
            tell(directory, DirectoryCommand::AdmitCertificate(certificate.clone()))?;
            tell(directory, DirectoryCommand::AnnounceNode { node: *node, address: address.clone() })?;
        }
        // As if the others had been removed: nobody waits for them, and they are not found under their old names again.
        for node in given_up {
            let number = tell(directory, DirectoryCommand::BeginChange(MemberChange::Remove { node }))?;
            let number = number.ok_or_else(|| state_error(0)(&"a removal has no number"))?;
            tell(directory, DirectoryCommand::EndChange { number, cancelled: false })?;
        }
        for (shard, _) in &mut self.shards {
            follow(directory, shard)?;
        }
        self.check()
    }

    /// The states are checked as those are that a node reads.
    fn check(&self) -> Result<(), RecoveryError> {
        Directory::decode(&self.directory.0.encode()).map_err(|error| state_error(0)(&error))?;
        for (shard, _) in &self.shards {
            Shard::decode(&shard.encode()).map_err(|error| state_error(shard.id().0)(&error))?;
        }
        Ok(())
    }

    pub(super) fn seeds(self) -> (Directory, Vec<Seed>) {
        let (directory, place) = self.directory;
        let copy = directory.clone();
        let mut seeds = vec![Seed { group: GroupId(0), last: place, state: Box::new(Frozen(directory)) }];
        seeds.extend(self.shards.into_iter().map(|(shard, last)| Seed {
            group: GroupId(shard.id().0),
            last,
            state: Box::new(Frozen(shard)),
        }));
        (copy, seeds)
    }
}

pub(super) fn next_generation(current: Generation, asked: Option<Generation>) -> Result<Generation, RecoveryError> {
    let found = asked.unwrap_or_else(|| Generation(current.0.saturating_add(1)));
    if found > current { Ok(found) } else { Err(RecoveryError::Generation { current, found }) }
}

fn state_error(group: u32) -> impl Fn(&dyn fmt::Display) -> RecoveryError {
    move |why| RecoveryError::State { group, why: why.to_string() }
}

/// Applies a command; answers the number of a change of members, if it is about one.
fn tell(directory: &mut Directory, command: DirectoryCommand) -> Result<Option<Ordinal>, RecoveryError> {
    let wrong = state_error(0);
    match directory.apply(directory.log_time(), command) {
        DirectoryOutcome::Generation(Ok(())) | DirectoryOutcome::Node(Ok(_)) => Ok(None),
        DirectoryOutcome::Member(Ok(number)) => Ok(Some(number)),
        DirectoryOutcome::Generation(Err(refusal)) => Err(wrong(&refusal)),
        DirectoryOutcome::Node(Err(refusal)) => Err(wrong(&refusal)),
        DirectoryOutcome::Member(Err(refusal)) => Err(wrong(&refusal)),
        other => Err(wrong(&format_args!("a command was answered for another one: {other:?}"))),
    }
}

/// Tells a shard everything that the directory says, the new generation first.
fn follow(directory: &Directory, shard: &mut Shard) -> Result<(), RecoveryError> {
    loop {
        let slice = directory.feed_since(shard.feed_position(), FEED_SLICE_ENTRIES_MAX);
        if slice.to == shard.feed_position() {
            return Ok(());
        }
        match shard.apply(shard.log_time(), ShardCommand::ApplyFeed(slice)) {
            ShardOutcome::Feed(Ok(_)) => {}
            ShardOutcome::Feed(Err(refusal)) => return Err(state_error(shard.id().0)(&refusal)),
            other => return Err(state_error(shard.id().0)(&format_args!("the feed was answered with {other:?}"))),
        }
    }
}

/// Whether a walk that ended before `next` has come to `last`, or why not.
fn whole_to(next: LogIndex, last: LogIndex) -> Result<(), String> {
    if next.0 == last.0 + 1 {
        return Ok(());
    }
    Err(format!("entries {next} to {last} are neither in a snapshot that can be read nor in the log"))
}

fn replay<S: Replicated>(offline: &Offline, group: GroupId, fresh: S) -> Result<(S, Place), RecoveryError> {
    let wrong = state_error(group.0);
    let found = offline.group(group)?;
    let Some(last) = found.last else { return Err(RecoveryError::NoGroup { group: group.0 }) };
    let mut state = fresh;
    let mut next = LogIndex(0);
    if let Some((place, mut input)) = offline.state(group)? {
        state = S::decode_from(&mut input).map_err(|error| wrong(&error))?;
        next = LogIndex(place.map_or(0, |place| place.index.0 + 1));
    }
    let mut expected = next;
    offline.entries(group, next, last.index, |entry| -> Result<(), RecoveryError> {
        if entry.place.index != expected {
            return Err(wrong(&format_args!("entry {expected} is missing from the log")));
        }
        expected = LogIndex(expected.0 + 1);
        if let FoundKind::Command(command) = &entry.kind {
            let entry = Entry::<S::Command>::decode(command)
                .map_err(|error: EntryError| wrong(&format_args!("entry {}: {error}", entry.place.index)))?;
            for command in entry.commands {
                state.apply(entry.at, command);
            }
        }
        Ok(())
    })?;
    // The log may begin above the snapshot that is left of it, and hold nothing: then no entry showed the hole.
    whole_to(expected, last.index).map_err(|why| wrong(&why))?;
    // A later term than any that was voted in here, or led.
    let term = found.vote.map_or(last.term, |vote| vote.term.max(last.term));
    Ok((state, Place { term, index: last.index }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_state_that_lacks_its_last_entries_is_not_whole() {
        assert_eq!(whole_to(LogIndex(8), LogIndex(7)), Ok(()));
        let hole = whole_to(LogIndex(5), LogIndex(7)).unwrap_err();
        assert!(hole.contains("entries 5 to 7"), "{hole}");
        assert!(whole_to(LogIndex(0), LogIndex(7)).is_err(), "no snapshot, and a log that begins behind it");
    }
}

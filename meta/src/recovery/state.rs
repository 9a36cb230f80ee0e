//! Loads the states of all groups and advances them to a new generation. Writes nothing.

use super::error::RecoveryError;
use crate::{
    config::SHARDS_MAX,
    error::MetaError,
    recovery::backup::{Backup, Part},
    replica::machine::{Frozen, Replicated},
};
use quarry_meta_state::{
    Directory, Entry, EntryError, Shard,
    directory::{DirectoryCommand, DirectoryOutcome, FEED_SLICE_ENTRIES_MAX, MemberChange, Namespace},
    shard::{Settings, ShardCommand, ShardOutcome},
};
use quarry_raft::{FoundKind, GroupId, LogIndex, LogPosition, Offline, Seed, Term};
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

/// Whether the cluster can learn from its data nodes what has happened since its state was saved.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DataNodes {
    /// The meta nodes hold all calls until a data node has registered with the newest revocations and its last generation.
    Return,
    /// The meta nodes serve at once, so the operator must supply both.
    AreLost,
}

/// The state of every group, with the position of its last applied entry.
pub(super) struct ClusterState {
    pub(super) directory: (Directory, LogPosition),
    shards: Vec<(Shard, LogPosition)>,
}

impl ClusterState {
    pub(super) fn from_backup(backup: &Backup) -> Result<Self, RecoveryError> {
        fn read<S: Replicated>(backup: &Backup, part: &Part) -> Result<(S, LogPosition), RecoveryError> {
            let state = S::decode_from(&mut backup.state(part)?).map_err(|error| state_error(part.group)(&error))?;
            Ok((state, LogPosition { term: Term(part.term), index: LogIndex(part.applied) }))
        }
        let part = |group: u32| {
            backup.manifest().groups.iter().find(|part| part.group == group).ok_or(RecoveryError::NoGroup { group })
        };
        let directory = read(backup, part(0)?)?;
        let shards = (1..=backup.manifest().shards).map(|group| read(backup, part(group)?));
        Ok(Self { directory, shards: shards.collect::<Result<_, _>>()? })
    }

    /// Replays each log of a stopped node to its end, which includes every acknowledged entry that reached the node.
    pub(super) fn from_folder(offline: &Offline) -> Result<Self, RecoveryError> {
        let directory = replay(offline, GroupId(0), Directory::new())?;
        let generation = directory.0.generation();
        let count = directory.0.shards();
        if directory.0.cluster().is_none() {
            return Err(RecoveryError::NoCluster);
        }
        let shards = (1..=count).map(|id| {
            // A shard starts in the first generation and learns later ones from its log.
            let first = directory.0.cluster().map_or(generation, |cluster| cluster.generation);
            replay(offline, GroupId(id), Shard::new(ShardId(id), Settings::new(first, count)))
        });
        let shards = shards.collect::<Result<_, _>>()?;
        Ok(Self { directory, shards })
    }

    /// The highest generation in any group.
    pub(super) fn generation(&self) -> Generation {
        self.shards.iter().map(|(shard, _)| shard.generation()).fold(self.directory.0.generation(), Ord::max)
    }

    /// Raises all groups to the baseline state version, invalidates all memory, registers `metas`, and retires every meta
    /// node that is not in `retained`.
    pub(super) fn begin_generation(
        &mut self,
        generation: Generation,
        retained: &BTreeSet<NodeId>,
        metas: &[NewMeta],
        revocations: Option<Signed<Revocations>>,
        data_nodes: DataNodes,
    ) -> Result<(), RecoveryError> {
        for (shard, _) in &mut self.shards {
            shard.apply(shard.log_time(), ShardCommand::ENTER_BASELINE);
        }
        let directory = &mut self.directory.0;
        directory.apply(directory.log_time(), DirectoryCommand::ENTER_BASELINE);
        apply(directory, DirectoryCommand::RaiseGeneration { generation })?;
        match data_nodes {
            DataNodes::Return => directory.await_data_nodes(),
            DataNodes::AreLost => directory.give_up_data_nodes(),
        }
        // Collect these first, because the list may revoke their certificates.
        let is_dropped = |node: &NodeId| !retained.contains(node) && directory.regions_of(*node).next().is_none();
        let dropped: Vec<NodeId> = directory.metas().map(|meta| meta.id).filter(is_dropped).collect();
        if let Some(list) = revocations {
            crate::replica::revocations::check_successor(directory.revocations(), &list.statement)?;
            apply(directory, DirectoryCommand::Revoke(list))?;
        }
        for NewMeta { node, address, certificate } in metas {
            apply(directory, DirectoryCommand::AdmitCertificate(certificate.clone()))?;
            apply(directory, DirectoryCommand::AnnounceNode { node: *node, address: address.clone() })?;
        }
        // Record a removal, so that the cluster does not wait for these nodes and their ids cannot be reused.
        for node in dropped {
            let number = apply(directory, DirectoryCommand::BeginChange(MemberChange::Remove { node }))?;
            let number = number.ok_or_else(|| state_error(0)(&"a removal has no number"))?;
            apply(directory, DirectoryCommand::EndChange { number, cancelled: false })?;
        }
        self.update_shards()
    }

    /// Replaces the shards by `count` new ones with the same durable values. Must follow [`Self::begin_generation`].
    pub(super) fn reshard(&mut self, count: u32) -> Result<(), RecoveryError> {
        check_shard_count(self.directory.0.namespaces(), count).map_err(|why| MetaError::Settings { why })?;
        self.directory.0.reshard(count);
        let (old, positions): (Vec<Shard>, Vec<LogPosition>) = self.shards.drain(..).unzip();
        // Use the highest term and index of the old shards, so that neither decreases in any group.
        let later = |one: LogPosition, other: LogPosition| LogPosition {
            term: one.term.max(other.term),
            index: one.index.max(other.index),
        };
        let last = positions.into_iter().reduce(later).ok_or(RecoveryError::NoGroup { group: 1 })?;
        self.shards = Shard::reshard(&old, count).into_iter().map(|shard| (shard, last)).collect();
        self.update_shards()
    }

    /// Applies the rest of the feed to every shard and validates the result.
    fn update_shards(&mut self) -> Result<(), RecoveryError> {
        for (shard, _) in &mut self.shards {
            apply_feed(&self.directory.0, shard)?;
        }
        self.check()
    }

    /// Validates each state by decoding it, as a starting node would.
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

pub(super) fn next_generation(current: Generation, requested: Option<Generation>) -> Result<Generation, RecoveryError> {
    let found = requested.unwrap_or_else(|| Generation(current.0.saturating_add(1)));
    if found > current { Ok(found) } else { Err(RecoveryError::Generation { current, found }) }
}

/// Checks that a node can host `count` shards, and that each shard's share of every quota holds a value.
fn check_shard_count<'a>(namespaces: impl IntoIterator<Item = &'a Namespace>, count: u32) -> Result<(), String> {
    if !(1..=SHARDS_MAX).contains(&count) {
        return Err(format!("shards must be 1 to {SHARDS_MAX}, found {count}"));
    }
    let limits = namespaces.into_iter().filter_map(|Namespace { name, policy, .. }| {
        Some(((policy.quota_bytes? / policy.quota_least(1)).max(1), name))
    });
    match limits.min() {
        Some((most, name)) if most < count.into() => Err(format!(
            "shards must be at most {most}, found {count}: a smaller share of the quota of namespace {name} holds no value"
        )),
        Some(_) | None => Ok(()),
    }
}

fn state_error(group: u32) -> impl Fn(&dyn fmt::Display) -> RecoveryError {
    move |why| RecoveryError::State { group, why: why.to_string() }
}

/// Applies a directory command. Returns the change number if it is a membership command.
fn apply(directory: &mut Directory, command: DirectoryCommand) -> Result<Option<Ordinal>, RecoveryError> {
    let to_error = state_error(0);
    match directory.apply(directory.log_time(), command) {
        DirectoryOutcome::Generation(Ok(())) | DirectoryOutcome::Node(Ok(_)) => Ok(None),
        DirectoryOutcome::Member(Ok(number)) => Ok(Some(number)),
        DirectoryOutcome::Generation(Err(refusal)) => Err(to_error(&refusal)),
        DirectoryOutcome::Node(Err(refusal)) => Err(to_error(&refusal)),
        DirectoryOutcome::Member(Err(refusal)) => Err(to_error(&refusal)),
        other => Err(to_error(&format_args!("unexpected command outcome: {other:?}"))),
    }
}

/// Applies the rest of the directory's feed to a shard, starting with the new generation.
fn apply_feed(directory: &Directory, shard: &mut Shard) -> Result<(), RecoveryError> {
    loop {
        let slice = directory.feed_since(shard.feed_position(), FEED_SLICE_ENTRIES_MAX);
        if slice.to == shard.feed_position() {
            return Ok(());
        }
        match shard.apply(shard.log_time(), ShardCommand::ApplyFeed(slice)) {
            ShardOutcome::Feed(Ok(_)) => {}
            ShardOutcome::Feed(Err(refusal)) => return Err(state_error(shard.id().0)(&refusal)),
            other => return Err(state_error(shard.id().0)(&format_args!("unexpected feed outcome: {other:?}"))),
        }
    }
}

/// Checks that a replay which stopped before `next` has reached `last`.
fn check_complete(next: LogIndex, last: LogIndex) -> Result<(), String> {
    if next.0 == last.0 + 1 {
        return Ok(());
    }
    Err(format!("entries {next} to {last} are neither in a snapshot that can be read nor in the log"))
}

fn replay<S: Replicated>(offline: &Offline, group: GroupId, fresh: S) -> Result<(S, LogPosition), RecoveryError> {
    let to_error = state_error(group.0);
    let found = offline.group(group)?;
    let Some(last) = found.last else { return Err(RecoveryError::NoGroup { group: group.0 }) };
    let mut state = fresh;
    let mut next = LogIndex(0);
    if let Some((place, mut input)) = offline.state(group)? {
        state = S::decode_from(&mut input).map_err(|error| to_error(&error))?;
        next = LogIndex(place.map_or(0, |place| place.index.0 + 1));
    }
    let mut expected = next;
    offline.entries(group, next, last.index, |entry| -> Result<(), RecoveryError> {
        if entry.place.index != expected {
            return Err(to_error(&format_args!("entry {expected} is missing from the log")));
        }
        expected = LogIndex(expected.0 + 1);
        if let FoundKind::Command(command) = &entry.kind {
            let entry = Entry::<S::Command>::decode(command)
                .map_err(|error: EntryError| to_error(&format_args!("entry {}: {error}", entry.place.index)))?;
            for command in entry.commands {
                state.apply(entry.at, command);
            }
        }
        Ok(())
    })?;
    // An empty log that starts after the snapshot has a gap that the loop above cannot see.
    check_complete(expected, last.index).map_err(|why| to_error(&why))?;
    // The new folder must start above every term in which this node voted or led.
    let term = found.vote.map_or(last.term, |vote| vote.term.max(last.term));
    Ok((state, LogPosition { term, index: last.index }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_meta_state::directory::Policy;
    use quarry_wire::{grant::Class, ids::NamespaceId};

    #[test]
    fn the_smallest_quota_limits_the_shard_count() {
        let policy = Policy::new(Class::Durable, 2);
        let namespaces =
            [("unlimited", None), ("large", Some(9)), ("small", Some(4))].map(|(name, shards)| Namespace {
                id: NamespaceId(1),
                name: name.to_owned(),
                policy: Policy { quota_bytes: shards.map(|shards| policy.quota_least(shards)), ..policy },
            });
        assert_eq!(check_shard_count(&namespaces, 4), Ok(()));
        for count in [5, 10] {
            let refused = check_shard_count(&namespaces, count).unwrap_err();
            assert!(refused.contains("at most 4") && refused.contains("namespace small"), "{refused}");
        }
        let accepted = [0, 1, SHARDS_MAX, SHARDS_MAX + 1].map(|count| check_shard_count([], count).is_ok());
        assert_eq!(accepted, [false, true, true, false]);
    }

    #[test]
    fn a_replay_that_ends_early_is_an_error() {
        assert_eq!(check_complete(LogIndex(8), LogIndex(7)), Ok(()));
        let gap = check_complete(LogIndex(5), LogIndex(7)).unwrap_err();
        assert!(gap.contains("entries 5 to 7"), "{gap}");
        assert!(check_complete(LogIndex(0), LogIndex(7)).is_err(), "no snapshot, and a purged log");
    }
}

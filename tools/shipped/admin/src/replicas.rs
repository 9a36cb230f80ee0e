//! Compares the replicas of Raft groups by the hashes of their states at one log index.
//!
//! `raft-admin hash` and the health check use it. The replicas of a busy group are rarely at the same index, so a later
//! round asks them all for an index slightly in the future.

use crate::{CallError, DIRECTORY, PROBE_TIMEOUT, state_hash};
use quarry_proto::v1;
use quarry_trust::Trust;
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};
use tokio::time::Instant;

/// Maximum keys hashed per round of a health check. A million take each node over a second, and scripts poll health.
const SAMPLE_KEYS_MAX: u64 = 250_000;
/// Each round's lookahead beyond the highest index seen so far. Only busy logs need one.
const SAMPLE_LEADS: [u64; 4] = [0, 0, 32, 512];

/// One node's hash of one group.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Seen {
    /// The meta node.
    pub node: u64,
    /// The index of the last entry in the hashed state.
    pub applied: u64,
    /// The hash.
    pub hash: Vec<u8>,
}

/// The result of comparing the replicas of one group.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Verdict {
    /// All replicas have the same state.
    Same {
        /// The compared index.
        applied: u64,
        /// The common hash.
        hash: Vec<u8>,
    },
    /// There are several states at one index.
    Differs {
        /// The compared index.
        applied: u64,
        /// Each hash with its nodes, the most common first.
        states: Vec<(Vec<u8>, BTreeSet<u64>)>,
    },
    /// The replicas were at different indices.
    Apart {
        /// The highest of them.
        furthest: u64,
    },
}

/// Compares the hashes of one group. A mismatch at one index counts even if other replicas are at other indices.
#[must_use]
pub fn compare(seen: &[Seen]) -> Verdict {
    let mut by_index: BTreeMap<u64, BTreeMap<&[u8], BTreeSet<u64>>> = BTreeMap::new();
    for it in seen {
        by_index.entry(it.applied).or_default().entry(&it.hash).or_default().insert(it.node);
    }
    if let Some((applied, states)) = by_index.iter().find(|(_, states)| states.len() > 1) {
        let mut states: Vec<_> = states.iter().map(|(hash, nodes)| (hash.to_vec(), nodes.clone())).collect();
        states.sort_by_key(|(_, nodes)| std::cmp::Reverse(nodes.len()));
        return Verdict::Differs { applied: *applied, states };
    }
    match by_index.pop_last() {
        Some((applied, states)) if by_index.is_empty() => {
            let hash = states.keys().next().map(|hash| hash.to_vec()).unwrap_or_default();
            Verdict::Same { applied, hash }
        }
        last => Verdict::Apart { furthest: last.map_or(0, |(applied, _)| applied) },
    }
}

/// The nodes that differ from the most common state, or all nodes if there is a tie.
#[must_use]
pub fn outliers(states: &[(Vec<u8>, BTreeSet<u64>)]) -> BTreeSet<u64> {
    let most = states.first().map_or(0, |(_, nodes)| nodes.len());
    let has_winner = states.get(1).is_none_or(|(_, nodes)| nodes.len() < most);
    states.iter().skip(usize::from(has_winner)).flat_map(|(_, nodes)| nodes.iter().copied()).collect()
}

/// Requests the hashes from all `metas` concurrently; one reply or error each, in order.
pub async fn hash_all(
    trust: &Trust,
    metas: &[String],
    at: &[v1::GroupIndex],
    limit: Duration,
) -> Vec<Result<v1::StateHashReply, CallError>> {
    let tasks: Vec<_> = metas
        .iter()
        .map(|address| {
            let trust = trust.clone();
            let address = address.clone();
            let at = at.to_vec();
            tokio::spawn(async move { state_hash(&trust, &address, at, limit).await })
        })
        .collect();
    let mut answers = Vec::with_capacity(tasks.len());
    for task in tasks {
        answers.push(task.await.expect("the hash task does not panic"));
    }
    answers
}

/// Compares the replicas on `metas` at a bounded cost. Skipped groups have no verdict.
pub(super) async fn sample(
    trust: &Trust,
    metas: &[(&String, &v1::StatusReply)],
    timeout: Duration,
) -> BTreeMap<u32, Option<Verdict>> {
    let until = Instant::now() + timeout;
    // Indices of different generations name different entries.
    let generation = metas.iter().map(|(_, reply)| reply.generation).max();
    let members = metas.iter().filter(|(_, reply)| !reply.cluster.is_empty() && Some(reply.generation) == generation);
    let (addresses, replies): (Vec<String>, Vec<&v1::StatusReply>) =
        members.map(|(address, reply)| ((*address).clone(), *reply)).unzip();
    if replies.len() < 2 {
        return BTreeMap::new();
    }
    let mut verdicts: BTreeMap<_, _> = replies[0].groups.iter().map(|it| (it.group, None)).collect();
    // These are the groups still to compare, each with the highest index seen. Index 0 asks for the current state.
    let mut pending: BTreeMap<u32, u64> = affordable(&replies).into_iter().map(|group| (group, 0)).collect();
    for lead in SAMPLE_LEADS {
        let left = until.saturating_duration_since(Instant::now());
        if pending.is_empty() || left.is_zero() {
            break;
        }
        // A node waits until it reaches the requested index. An idle log never does, so such rounds are cut short.
        let limit = if pending.values().all(|index| *index == 0) { left } else { left.min(PROBE_TIMEOUT) };
        let target = |(group, index): (u32, u64)| v1::GroupIndex { group, index: index + lead };
        let at: Vec<_> = std::mem::take(&mut pending).into_iter().map(target).collect();
        let mut seen: BTreeMap<u32, Vec<Seen>> = BTreeMap::new();
        for reply in hash_all(trust, &addresses, &at, limit).await.into_iter().flatten() {
            for it in reply.groups {
                seen.entry(it.group).or_default().push(Seen {
                    node: reply.node,
                    applied: it.applied,
                    hash: it.hash.to_vec(),
                });
            }
        }
        for (group, seen) in seen {
            match compare(&seen) {
                Verdict::Apart { furthest } => {
                    pending.insert(group, furthest);
                }
                // A replica that has not answered may still differ.
                Verdict::Same { .. } if seen.len() < addresses.len() => {}
                verdict => {
                    verdicts.insert(group, Some(verdict));
                }
            }
        }
    }
    verdicts
}

/// The directory, and the shards that fit into [`SAMPLE_KEYS_MAX`] together.
fn affordable(replies: &[&v1::StatusReply]) -> Vec<u32> {
    let mut keys = BTreeMap::from([(DIRECTORY, 0)]);
    for row in replies.iter().flat_map(|reply| &reply.space) {
        let most = keys.entry(row.shard).or_default();
        *most = row.keys.max(*most);
    }
    let mut budget = SAMPLE_KEYS_MAX;
    let mut groups = Vec::new();
    for (group, count) in keys {
        if count <= budget {
            budget -= count;
            groups.push(group);
        }
    }
    groups
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_health_check_hashes_the_directory_and_the_shards_that_fit_its_budget() {
        let row = |(shard, keys)| v1::SpaceStatus { shard, keys, ..Default::default() };
        let space = [(1, 1_000_000), (1, 0), (2, 200_000), (3, 200_000), (4, 50_000)].map(row).to_vec();
        assert_eq!(affordable(&[&v1::StatusReply { space, ..Default::default() }]), [0, 2, 4]);
    }
}

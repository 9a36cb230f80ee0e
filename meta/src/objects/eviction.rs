//! Frees the pages of uploaded objects, which are only a cache of the origin. Objects go whole, oldest upload first.
//!
//! Journals are shared by all shards. Every meta node therefore selects victims from its replicas of all shards, and
//! proposes those of the shards that it leads.
//!
//! A namespace is *unverified* while its folder origin may not be mounted on all data nodes. Its pages then stay.

use crate::{
    calls::refusals,
    groups::Groups,
    metrics,
    replica::hosted::PROPOSAL_TIMEOUT,
    shard::HostedShard,
    space::journals::{Journals, Shortfalls},
};
use quarry_meta_state::{
    Directory, Shard,
    shard::objects::{ObjectCommand, ObjectId, ObjectRecord},
};
use quarry_proto::refusal::Refusal;
use quarry_wire::{
    ids::{NamespaceId, NodeId},
    object::{OBJECTS_PER_CALL_MAX, UploadState},
    page::RECORD_OVERHEAD_BYTES,
};
use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet, BinaryHeap},
    sync::Arc,
    time::Duration,
};
use tokio::{
    task::spawn_blocking,
    time::{Instant, sleep, timeout, timeout_at},
};

/// Interval of the check for journals that are filling. A grant without space wakes the evictor at once.
const POLL: Duration = Duration::from_millis(250);
const IDLE_POLL: Duration = Duration::from_secs(1);
/// The pause after a scan is at least this multiple of the scan time, and at least [`PAUSE_MIN`].
const PAUSE_FACTOR: u32 = 10;
const PAUSE_MIN: Duration = Duration::from_millis(20);
/// How long the evictor waits for a node to forget the pages of earlier rounds, which its status does not show as free.
const FORGET_TIMEOUT: Duration = Duration::from_secs(5);
/// Lost pages are checked at this interval even if their number has not changed.
const LOST_INTERVAL: Duration = Duration::from_secs(30);
/// Maximum victims per scan.
const VICTIMS_MAX: usize = 16_384;

/// Keeps room in all journals. Runs until dropped.
pub(crate) async fn run_journal_evictor(groups: Arc<Groups>, journals: Arc<Journals>) {
    let mut waits = ForgetWaits::default();
    loop {
        if !groups.directory.read(Directory::is_objects_enabled) {
            sleep(IDLE_POLL).await;
            continue;
        }

        let is_woken = timeout(POLL, journals.pressure.wake.notified()).await.is_ok();
        let now = Instant::now();
        let mut nodes = journals.shortfalls().nodes();
        let forgetting = journals.with_orders(&nodes);
        waits.retain_ready(now, &mut nodes, &forgetting);
        if nodes.is_empty() {
            if is_woken {
                sleep(PAUSE_MIN).await;
            }
            continue;
        }

        let scan_time = make_room(&groups, &journals, &nodes).await;
        waits.end(&nodes);
        sleep(PAUSE_MIN.max(scan_time * PAUSE_FACTOR)).await;
    }
}

/// Since when the evictor has waited for each node to forget pages. Until a node has done so, its journal still looks
/// full, and another round would evict too much.
#[derive(Default)]
struct ForgetWaits(BTreeMap<NodeId, Instant>);

impl ForgetWaits {
    /// Keeps the `nodes` that are not `forgetting`, or for which the evictor has waited long enough.
    fn retain_ready(&mut self, now: Instant, nodes: &mut BTreeSet<NodeId>, forgetting: &BTreeSet<NodeId>) {
        self.0.retain(|node, since| forgetting.contains(node) && now < *since + 2 * FORGET_TIMEOUT);
        nodes.retain(|node| {
            if !forgetting.contains(node) {
                return true;
            }
            let since = *self.0.entry(*node).or_insert(now);
            now >= since + FORGET_TIMEOUT
        });
    }

    /// A round has given `nodes` more pages to forget, so their next wait begins anew.
    fn end(&mut self, nodes: &BTreeSet<NodeId>) {
        self.0.retain(|node, _| !nodes.contains(node));
    }
}

/// Evicts objects with pages on `nodes`. Returns the time spent selecting them.
async fn make_room(groups: &Groups, journals: &Journals, nodes: &BTreeSet<NodeId>) -> Duration {
    // The states come first: if another leader evicts during the query, both choose the same victims.
    let states: Vec<Shard> = groups.shards.iter().map(|shard| shard.hosted.frozen()).collect();
    let uploads = journals.uploads();
    // A heartbeat may be older than the last eviction.
    let answered = nodes - &journals.refresh(nodes.clone(), Instant::now() + PROPOSAL_TIMEOUT).await;
    let Shortfalls { mut shared, mut own } = journals.shortfalls();
    shared.retain(|node, _| answered.contains(node));
    own.retain(|node, _| answered.contains(node));

    let leads: Vec<bool> = groups.shards.iter().map(|shard| shard.hosted.leads().is_ok()).collect();
    let unverified: BTreeSet<_> = groups.shards.iter().flat_map(|it| it.objects.unverified.lock().clone()).collect();
    let began = Instant::now();
    let scan = move || {
        // Other leaders do not know of this node's waiting grants, so only its own shards can make room for them.
        let (mut wanted, is_own) = if shared.is_empty() { (own, true) } else { (shared, false) };
        let before = wanted.clone();
        let listed = states.iter().enumerate().filter(|(index, _)| !is_own || leads[*index]);
        let victims = select(oldest_first(listed, &unverified), &mut wanted);
        // A node is exhausted if no victim frees any of its bytes.
        let unchanged = wanted.into_iter().filter(|(node, bytes)| before[node] == *bytes);
        let exhausted: Vec<NodeId> = unchanged.map(|(node, _)| node).collect();
        (victims, exhausted)
    };
    // The task is cancelled only when the runtime shuts down.
    let (victims, exhausted) = spawn_blocking(scan).await.unwrap_or_default();
    let scan_time = began.elapsed();

    // A scan that has stopped at its limit does not prove that a node has no victims.
    if victims.len() < VICTIMS_MAX {
        journals.pressure.record_exhausted(exhausted, uploads, Instant::now());
    }

    let mut by_shard: BTreeMap<usize, Vec<ObjectId>> = BTreeMap::new();
    for (index, id) in victims {
        by_shard.entry(index).or_default().push(id);
    }
    for (shard, ids) in by_shard.into_iter().map(|(index, ids)| (&groups.shards[index], ids)) {
        if shard.hosted.leads().is_ok()
            && let Err(refusal) = evict(shard, &ids, Instant::now() + PROPOSAL_TIMEOUT).await
        {
            tracing::debug!(shard = shard.id.0, %refusal, "pages not evicted");
        }
    }
    scan_time
}

/// The evictable objects of these shards with their bytes per node. The log times of two shards are not comparable, so
/// versions decide between shards.
fn oldest_first<'a>(
    states: impl Iterator<Item = (usize, &'a Shard)>,
    skipped: &BTreeSet<NamespaceId>,
) -> impl Iterator<Item = ((usize, ObjectId), BTreeMap<NodeId, u64>)> {
    let mut lists: Vec<_> = states
        .flat_map(|(index, state)| {
            state
                .object_namespaces()
                .filter(|namespace| !skipped.contains(namespace))
                .map(move |namespace| (index, state, state.evictable_objects(namespace).peekable()))
        })
        .collect();
    let mut heads: BinaryHeap<_> = (lists.iter_mut().enumerate())
        .filter_map(|(position, (_, _, list))| Some(Reverse((list.peek()?.id.version, position))))
        .collect();
    std::iter::from_fn(move || {
        let Reverse((_, position)) = heads.pop()?;
        let (index, state, list) = &mut lists[position];
        let record = list.next()?;
        heads.extend(list.peek().map(|next| Reverse((next.id.version, position))));
        Some(((*index, record.id.clone()), bytes_by_node(state, record)))
    })
}

fn bytes_by_node(state: &Shard, record: &ObjectRecord) -> BTreeMap<NodeId, u64> {
    let pages = record.page_map().map_or(0, |map| map.pages());
    let mut bytes = BTreeMap::new();
    for page in state.locate_pages(&record.id, 0..pages, &BTreeSet::new()).flatten() {
        for copy in &page.journaled {
            *bytes.entry(copy.node).or_default() += page.content.payload_bytes + RECORD_OVERHEAD_BYTES;
        }
    }
    bytes
}

/// Takes the first candidates that free `wanted` bytes on each node, and leaves in `wanted` what they cannot free.
fn select<T>(
    mut candidates: impl Iterator<Item = (T, BTreeMap<NodeId, u64>)>,
    wanted: &mut BTreeMap<NodeId, u64>,
) -> Vec<T> {
    let mut victims = Vec::new();
    while !wanted.is_empty()
        && victims.len() < VICTIMS_MAX
        && let Some((candidate, freed)) = candidates.next()
    {
        if freed.keys().any(|node| wanted.contains_key(node)) {
            wanted.retain(|node, bytes| {
                *bytes = bytes.saturating_sub(freed.get(node).copied().unwrap_or(0));
                *bytes > 0
            });
            victims.push(candidate);
        }
    }
    victims
}

/// Evicts objects of `namespace` until `bytes` more fit in its quota, or none is left.
pub(crate) async fn evict_for_quota(
    shard: &HostedShard,
    namespace: NamespaceId,
    bytes: u64,
    deadline: Instant,
) -> Result<(), Refusal> {
    if shard.objects.unverified.lock().contains(&namespace) {
        return Ok(());
    }
    let victims = shard.hosted.read(|state| {
        // Nothing is evicted without a quota, or for a slot that exceeds the whole quota.
        let (used, limit) = state.quota_usage(namespace).filter(|(_, limit)| bytes <= *limit)?;
        let mut needed = used.saturating_add(bytes);
        let mut victims = Vec::new();
        for record in state.evictable_objects(namespace).take(VICTIMS_MAX) {
            if needed <= limit {
                break;
            }
            let Some(manifest) = &record.manifest else { break };
            needed = needed.saturating_sub(manifest.quota_bytes);
            victims.push(record.id.clone());
        }
        Some(victims)
    });
    evict(shard, &victims.unwrap_or_default(), deadline).await
}

/// Evicts the uploaded objects that have lost a page, so that reads go to the origin and the alarm ends.
#[derive(Default)]
pub(super) struct LostPages {
    /// The numbers of lost values and of uploads at the last scan, and its time.
    scanned: Option<((u64, u64), Instant)>,
}

impl LostPages {
    pub(super) async fn evict(&mut self, shard: &HostedShard) {
        let now = Instant::now();
        let counts = shard.hosted.read(|it| (it.census().lost, it.object_totals().uploads));
        if counts.0 == 0 || self.scanned.is_some_and(|(scanned, at)| scanned == counts && now < at + LOST_INTERVAL) {
            return;
        }
        let state = shard.hosted.frozen();
        let unverified = shard.objects.unverified.lock().clone();
        let scan = move || -> Vec<ObjectId> {
            let verified = state.object_namespaces().filter(|namespace| !unverified.contains(namespace));
            let damaged = verified.flat_map(|namespace| state.objects_with_lost_pages(namespace));
            let uploaded = damaged.filter(|record| record.state() == Some(UploadState::Uploaded));
            uploaded.map(|record| record.id.clone()).take(VICTIMS_MAX).collect()
        };
        let victims = spawn_blocking(scan).await.unwrap_or_default();
        match evict(shard, &victims, Instant::now() + PROPOSAL_TIMEOUT).await {
            Ok(()) => self.scanned = if victims.is_empty() { Some((counts, now)) } else { None },
            Err(refusal) => tracing::debug!(shard = shard.id.0, %refusal, "pages not evicted"),
        }
    }
}

async fn evict(shard: &HostedShard, victims: &[ObjectId], deadline: Instant) -> Result<(), Refusal> {
    for victims in victims.chunks(OBJECTS_PER_CALL_MAX) {
        // Concurrent grants choose the same victims. All but the first then find nothing left to propose.
        let guard = timeout_at(deadline, shard.objects.evicting.lock()).await;
        let _guard = guard.map_err(|_| refusals::not_ready("another eviction is in progress", refusals::RETRY))?;
        let has_pages = |state: &Shard, id| state.object_version(id).is_some_and(|record| record.has_pages());
        let victims: Vec<ObjectId> =
            shard.hosted.read(|state| victims.iter().filter(|id| has_pages(state, *id)).cloned().collect());
        let count = victims.len() as u64;
        if count > 0 && shard.propose_object(ObjectCommand::Evict(victims), deadline).await?.outcome.is_ok() {
            metrics::objects::evicted(shard.id, count);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bytes<const N: usize>(of: [(u64, u64); N]) -> BTreeMap<NodeId, u64> {
        of.map(|(node, bytes)| (NodeId(node), bytes)).into()
    }

    #[test]
    fn only_objects_with_pages_on_a_journal_that_still_needs_room_are_evicted() {
        let objects = [
            ("elsewhere", bytes([(3, 50)])),
            ("on both", bytes([(1, 10), (2, 10)])),
            ("on the relieved one", bytes([(1, 10)])),
            ("on the fuller one", bytes([(2, 10), (3, 10)])),
        ];
        let mut wanted = bytes([(1, 10), (2, 15), (4, 5)]);
        assert_eq!(select(objects.into_iter(), &mut wanted), ["on both", "on the fuller one"]);
        assert_eq!(wanted, bytes([(4, 5)]));
    }

    #[test]
    fn a_node_that_forgets_pages_gets_one_round_per_timeout() {
        let (start, mut waits) = (Instant::now(), ForgetWaits::default());
        let node = BTreeSet::from([NodeId(1)]);
        for (elapsed, is_forgetting, gets_round) in [
            (Duration::ZERO, true, false),
            (FORGET_TIMEOUT - POLL, true, false),
            (FORGET_TIMEOUT, true, true),
            (FORGET_TIMEOUT + POLL, true, false),
            (FORGET_TIMEOUT + 2 * POLL, false, true),
        ] {
            let forgetting = if is_forgetting { node.clone() } else { BTreeSet::new() };
            let mut ready = node.clone();
            waits.retain_ready(start + elapsed, &mut ready, &forgetting);
            assert_eq!(ready == node, gets_round, "after {elapsed:?}");
            waits.end(&ready);
        }
    }
}

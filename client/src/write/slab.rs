//! An open slab: a grant that is armed on its holders, filled slot by slot and finally sealed.
//!
//! A slab is finished when it is full, its pool is idle, too few holders remain, its grant is about to expire, or the
//! client closes. Its keeper task then waits for outstanding reservations, closes the claims and reports the fill level
//! to the shard. Each slot is allocated only once (*Fresh space*).
//!
//! A claim whose writes have all completed is closed as drained, so that the reuse of its memory does not close the lane
//! under the writer's other slabs. A write that failed or was cancelled may still land, so it keeps the fence.
//!
//! A *retired* slab hands out no more slots. Its *keeper task* is in `slab_pool.rs`.

use crate::{
    endpoints::{Endpoints, Target},
    session::Session,
    write::{commit_queue::CommitQueue, progress::PoolProgress, slots::Fill},
};
use futures::{FutureExt as _, future::join_all};
use parking_lot::Mutex;
use quarry_fabric::FabricAddress;
use quarry_proto::{rpc, v1};
use quarry_wire::{grant::Grant, ids::NodeId};
use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    sync::Arc,
    time::Duration,
};
use tokio::{
    sync::Notify,
    time::{Instant, sleep_until, timeout, timeout_at},
};

/// Timeout for closing the claims and sealing the slab.
const SEAL_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a seal waits for the claims to close. The memory that it frees can be granted again at once, and a holder
/// that still had an open claim on it would fence this writer by closing its lane.
const CLOSE_LEAD: Duration = Duration::from_millis(100);

/// A verified grant and its signed encoding.
#[derive(Debug)]
pub(crate) struct Granted {
    pub(crate) statement: Grant,
    pub(crate) signed: bytes::Bytes,
    /// The shard has no memory to spare for a slab of this size that no put waits for.
    pub(crate) is_on_demand: bool,
}

/// One holder on which the grant is armed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Armed {
    pub(crate) node: NodeId,
    pub(crate) lane: FabricAddress,
    pub(crate) rail: u32,
    pub(crate) provider: String,
    pub(crate) key: u64,
    /// Remote address of slot 0.
    pub(crate) base: u64,
}

#[derive(Debug)]
pub(crate) struct Slab {
    pub(crate) granted: Granted,
    armed: Vec<Arc<Armed>>,
    /// No write starts after this, because the claims may expire.
    write_until: Instant,
    pub(crate) progress: Arc<PoolProgress>,
    state: Mutex<State>,
    /// Notified when the slab is retired, and when its last reservation ends after that.
    changed: Notify,
    pub(crate) queue: CommitQueue<Arc<Reservation>>,
}

#[derive(Debug)]
struct State {
    fill: Fill,
    /// The slots of live reservations.
    outstanding: u32,
    retired: bool,
    /// Holders on which a write failed.
    failed: BTreeSet<NodeId>,
    /// Failed holders that closed the lane.
    lost: BTreeSet<NodeId>,
    /// When each holder last completed a write or was probed.
    last_contact: BTreeMap<NodeId, Instant>,
    /// Writes that were started and have not succeeded, by holder.
    unfinished: BTreeMap<NodeId, u32>,
    /// Whether each slot was named in a commit.
    is_sent: Vec<bool>,
    /// When a coordinator last replied that it still waits for a holder.
    awaited_at: Option<Instant>,
}

/// What a writer did with a slab. The default is a slab that it never used.
#[derive(Debug, Default)]
pub(crate) struct SlabUsage {
    fill: u32,
    /// The slots below the fill level that no commit names.
    abandoned: Vec<u32>,
    /// The holders at which a write may still land.
    undrained: BTreeSet<NodeId>,
}

/// A range of slots. The slab is not sealed while a reservation exists.
#[derive(Debug)]
pub(crate) struct Reservation {
    pub(crate) slab: Arc<Slab>,
    pub(crate) slots: Range<u32>,
}

impl Reservation {
    pub(crate) fn count(&self) -> u32 {
        self.slots.end - self.slots.start
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        let mut state = self.slab.state.lock();
        state.outstanding -= self.count();
        // Only a seal waits for this. Waking the keeper after every put would cost a thread switch.
        let is_settled = state.retired && state.outstanding == 0;
        drop(state);
        if is_settled {
            self.slab.changed.notify_waiters();
        }
    }
}

impl Slab {
    pub(crate) fn new(
        granted: Granted,
        armed: Vec<Armed>,
        write_until: Instant,
        progress: Arc<PoolProgress>,
    ) -> Arc<Self> {
        let state = State {
            fill: Fill::new(granted.statement.slots.0),
            outstanding: 0,
            retired: false,
            failed: BTreeSet::new(),
            lost: BTreeSet::new(),
            last_contact: BTreeMap::new(),
            unfinished: BTreeMap::new(),
            is_sent: vec![false; granted.statement.slots.0 as usize],
            awaited_at: None,
        };
        Arc::new(Self {
            granted,
            armed: armed.into_iter().map(Arc::new).collect(),
            write_until,
            progress,
            state: Mutex::new(state),
            changed: Notify::new(),
            queue: CommitQueue::new(),
        })
    }

    pub(crate) fn grant(&self) -> &Grant {
        &self.granted.statement
    }

    /// The minimum number of copies for a commit.
    pub(crate) fn needed(&self) -> usize {
        usize::from(self.grant().least).max(1)
    }

    /// Holders that can still be written to.
    pub(crate) fn holders(&self) -> Vec<Arc<Armed>> {
        let state = self.state.lock();
        self.armed.iter().filter(|holder| !state.failed.contains(&holder.node)).cloned().collect()
    }

    /// Whether slots can still be handed out.
    pub(crate) fn is_open(&self) -> bool {
        let state = self.state.lock();
        !state.retired && !state.fill.is_full() && Instant::now() < self.write_until
    }

    /// Whether a write that takes `time` may begin now. A new slab takes any write, because no other would do better.
    pub(crate) fn may_write_for(&self, time: Duration) -> bool {
        Instant::now() + time.min(self.grant().ttl * 2 / 3) < self.write_until
    }

    /// Slots that can still be handed out.
    pub(crate) fn free_slots(&self) -> u32 {
        let state = self.state.lock();
        if state.retired || Instant::now() >= self.write_until { 0 } else { state.fill.left() }
    }

    /// Slots that are being written or committed.
    pub(crate) fn slots_in_flight(&self) -> u32 {
        self.state.lock().outstanding
    }

    /// Reserves up to `wanted` slots. Returns `None` if the slab is retired, full or expiring.
    pub(crate) fn reserve(self: &Arc<Self>, wanted: u32) -> Option<Reservation> {
        let mut state = self.state.lock();
        if state.retired || Instant::now() >= self.write_until {
            return None;
        }
        let slots = state.fill.take(wanted)?;
        state.outstanding += slots.end - slots.start;
        drop(state);
        Some(Reservation { slab: Arc::clone(self), slots })
    }

    /// Stops allocating slots. The keeper task seals the slab after its last reservation ends.
    pub(crate) fn retire(&self) {
        self.state.lock().retired = true;
        self.changed.notify_waiters();
    }

    /// Excludes a holder after a failed write, and retires the slab if too few remain.
    pub(crate) fn holder_failed(&self, node: NodeId) {
        let mut state = self.state.lock();
        state.failed.insert(node);
        let left = self.armed.len() - state.failed.len();
        drop(state);
        if left < self.needed() {
            self.retire();
        }
    }

    /// If one of the slab's lanes `is_lost`, retires the slab and aborts its in-flight writes through the lane.
    pub(crate) fn lane_lost(&self, is_lost: &dyn Fn(&Armed) -> bool) {
        let Some(node) = self.armed.iter().find(|holder| is_lost(holder)).map(|holder| holder.node) else { return };
        let mut state = self.state.lock();
        state.failed.insert(node);
        state.lost.insert(node);
        drop(state);
        self.retire();
    }

    /// Waits until this holder's lane is known to be lost.
    pub(crate) async fn lost(&self, node: NodeId) {
        loop {
            let changed = self.changed.notified();
            tokio::pin!(changed);
            changed.as_mut().enable();
            if self.state.lock().lost.contains(&node) {
                return;
            }
            changed.await;
        }
    }

    /// Records that a write to `node` is about to be posted.
    pub(crate) fn begin_write(&self, node: NodeId) {
        *self.state.lock().unfinished.entry(node).or_default() += 1;
    }

    /// Records that a write is in the memory of `node`.
    pub(crate) fn finish_write(&self, node: NodeId) {
        let mut state = self.state.lock();
        *state.unfinished.get_mut(&node).expect("the write was begun") -= 1;
        let now = Instant::now();
        state.last_contact.insert(node, now);
        self.progress.record_work(now);
    }

    /// Records a coordinator's reply that it still waits for a holder. Near the grant's expiry, that promises nothing.
    pub(crate) fn record_awaited(&self) {
        let now = Instant::now();
        if now < self.write_until {
            self.state.lock().awaited_at = Some(now);
            self.progress.record_work(now);
        }
    }

    pub(crate) fn awaited_at(&self) -> Option<Instant> {
        self.state.lock().awaited_at
    }

    /// Records that `slots` are about to be committed.
    pub(crate) fn record_commit(&self, slots: impl Iterator<Item = u32>) {
        let mut state = self.state.lock();
        slots.for_each(|slot| state.is_sent[slot as usize] = true);
    }

    /// Records that a holder is being probed.
    pub(crate) fn record_contact(&self, node: NodeId) {
        self.state.lock().last_contact.insert(node, Instant::now());
    }
    pub(crate) fn last_contact(&self, node: NodeId) -> Option<Instant> {
        self.state.lock().last_contact.get(&node).copied()
    }

    /// The remote location of `slot` on `holder`, reached through `stripe`, for a write of `whole_bytes`.
    pub(crate) fn target<'a>(&self, holder: &'a Armed, slot: u32, stripe: usize, whole_bytes: usize) -> Target<'a> {
        Target {
            node: holder.node,
            address: &holder.lane,
            provider: &holder.provider,
            at: holder.base + u64::from(slot) * u64::from(self.grant().slot_size.0),
            key: holder.key,
            rail: holder.rail,
            stripe,
            whole_bytes,
        }
    }

    /// Waits until the slab is retired, full, expiring or idle since `last_used`, or the session is closing.
    pub(crate) async fn finished(&self, session: &Session, last_used: impl Fn() -> Instant) {
        loop {
            let changed = self.changed.notified();
            tokio::pin!(changed);
            changed.as_mut().enable();
            let now = Instant::now();
            let idle_at = last_used() + session.options.idle;
            let over = {
                let state = self.state.lock();
                state.retired || state.fill.is_full() || now >= self.write_until
            };
            let idle = now >= idle_at && self.state.lock().outstanding == 0;
            if over || idle || session.is_closing() {
                break;
            }
            tokio::select! {
                () = &mut changed => {}
                () = session.closing() => {}
                () = sleep_until(idle_at.max(now + Duration::from_millis(10)).min(self.write_until)) => {}
            }
        }
    }

    async fn settled(&self) {
        loop {
            let changed = self.changed.notified();
            tokio::pin!(changed);
            changed.as_mut().enable();
            if self.state.lock().outstanding == 0 {
                return;
            }
            changed.await;
        }
    }

    fn usage(&self) -> SlabUsage {
        let state = self.state.lock();
        // A reservation that outlives the seal may still write and commit its slots.
        let is_in_use = state.outstanding > 0;
        let is_undrained = |node: &NodeId| is_in_use || state.unfinished.get(node).is_some_and(|writes| *writes > 0);
        let fill = state.fill.mark();
        SlabUsage {
            fill,
            abandoned: (0..fill).filter(|slot| !is_in_use && !state.is_sent[*slot as usize]).collect(),
            undrained: self.armed.iter().map(|holder| holder.node).filter(is_undrained).collect(),
        }
    }

    /// Waits for the reservations of a retired slab, then releases its grant and lanes.
    pub(crate) async fn seal(&self, session: &Session, endpoints: &Endpoints) {
        // Reservations end by their callers' deadlines. Sealing cannot harm one that outlives the grant.
        let _ = timeout_at(self.write_until + session.options.timeout, self.settled()).await;
        let usage = self.usage();
        release_grant(session, self.grant(), self.armed.iter().map(|holder| holder.node), usage).await;
        for holder in &self.armed {
            endpoints.release_lane(holder.node, &holder.lane);
        }
    }
}

/// Closes the claims of a grant and seals its slab. A slab whose slots are all committed needs no seal, because its
/// last commit closes the grant. This is best effort: on unreachable nodes the grant expires.
pub(crate) async fn release_grant(
    session: &Session,
    grant: &Grant,
    armed: impl Iterator<Item = NodeId>,
    usage: SlabUsage,
) {
    let SlabUsage { fill, abandoned, undrained } = usage;
    let deadline = Instant::now() + SEAL_TIMEOUT.min(session.options.timeout);
    let id = v1::GrantId::from(grant.id);
    let writer = session.writer_bytes.clone();
    let closes = armed.map(|node| {
        let request = v1::CloseRequest { grant: Some(id), writer: writer.clone(), drained: !undrained.contains(&node) };
        async move {
            let closed = session.control.try_node(node, rpc::close(&request), deadline);
            if let Err(fault) = closed.await {
                tracing::debug!(%node, %fault, "claim not closed, it expires with the grant");
            }
        }
    });
    let closes = join_all(closes).shared();
    let seal = async {
        if fill == grant.slots.0 && abandoned.is_empty() {
            return;
        }
        let _ = timeout(CLOSE_LEAD, closes.clone()).await;
        let request = v1::SealRequest { grant: Some(id), fill, writer: writer.clone(), abandoned };
        let shard = grant.id.shard.0;
        let sealed = session.control.call_leader(shard, rpc::seal(&request), deadline).await;
        match sealed {
            Ok(reply) => session.control.record_reply(shard, reply.applied_ms, None),
            Err(error) => tracing::debug!(%error, "slab not sealed, its grant will expire"),
        }
    };
    tokio::join!(closes.clone(), seal);
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_wire::{
        grant::{Class, Purpose},
        ids::{GrantId, NamespaceId, Ordinal, ShardId, WriterId},
        units::{SlotCount, SlotSize},
    };

    const HOLDERS: [NodeId; 2] = [NodeId(1), NodeId(2)];

    fn slab() -> Arc<Slab> {
        let statement = Grant {
            id: GrantId { shard: ShardId(1), sequence: Ordinal::default() },
            meta: NodeId(9),
            purpose: Purpose::Write,
            writer: WriterId([1; 16]),
            namespace: NamespaceId(1),
            class: Class::Cache,
            least: 1,
            slot_size: SlotSize(128),
            slots: SlotCount(8),
            ttl: Duration::from_secs(30),
            holders: Vec::new(),
        };
        let lane = FabricAddress::from_bytes(&[2, 0, 0, 1, 127, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 0]).unwrap();
        let armed =
            HOLDERS.map(|node| Armed { node, lane: lane.clone(), rail: 0, provider: String::new(), key: 0, base: 0 });
        let until = Instant::now() + statement.ttl;
        Slab::new(
            Granted { statement, signed: bytes::Bytes::new(), is_on_demand: false },
            armed.to_vec(),
            until,
            Arc::default(),
        )
    }

    #[test]
    fn a_claim_is_drained_only_if_all_its_writes_have_succeeded() {
        let slab = slab();
        let reservation = slab.reserve(1);
        // The first write to the second holder fails, and its repetition succeeds.
        slab.begin_write(HOLDERS[1]);
        for node in HOLDERS {
            slab.begin_write(node);
            slab.finish_write(node);
        }
        assert_eq!(slab.usage().undrained, HOLDERS.into(), "the reservation may write again");
        drop(reservation);
        assert_eq!(slab.usage().undrained, [HOLDERS[1]].into());
    }

    #[test]
    fn reserved_slots_that_no_commit_names_are_abandoned() {
        let slab = slab();
        let reservation = slab.reserve(4);
        slab.record_commit([0, 2].into_iter());
        assert!(slab.usage().abandoned.is_empty(), "the reservation may still commit them");
        drop(reservation);
        let SlabUsage { fill, abandoned, .. } = slab.usage();
        assert_eq!((fill, abandoned), (4, vec![1, 3]));
    }
}

//! Makes writers wait for their turn at the shard's leader (decision 0086). Here and in `allowance`, a *page* is a page
//! of an object or a value of the class `memory`.
//!
//! A request passes two lines of a [`FairQueue`], each with an [`Allowance`] of its own: that of its host, and then that
//! of its namespace. A host on a slow link thus takes only what it stores, and no namespace waits behind another.
//!
//! A call waits only briefly, and its writer then repeats it. A line is ordered by the time that each writer says it
//! has waited. A writer thus keeps its place across calls and leaders, and one that leaves takes nothing with it.

use super::allowance::{Allotment, Allowance, Company, GrantedSlab, SlabRequest, Stored};
use parking_lot::Mutex;
use quarry_proto::v1;
use quarry_sharing::{FairQueue, Host, LineId, SlowHosts, Transfer};
use quarry_wire::{
    ids::{GrantId, NamespaceId, NodeId, SlotIndex, WriterId},
    units::millis,
};
use std::{collections::BTreeMap, net::IpAddr, sync::Arc, time::Duration};
use tokio::{
    sync::Notify,
    time::{Instant, timeout_at},
};

/// How often the first writer of a line checks the limits, which change with time and with other lines.
const CHECK_PERIOD: Duration = Duration::from_millis(250);
/// How often the lines that are no longer in use are removed.
const SWEEP_PERIOD: Duration = Duration::from_secs(1);
/// An older page is evidence against its host, and a younger one that is stored is evidence for it.
const QUICK_AGE_MAX: Duration = Duration::from_secs(2);

/// A request's rank is when its writer began to wait.
type Position = quarry_sharing::Place<Instant>;
type Line = quarry_sharing::Line<Allowance, Instant, Arc<Notify>>;

/// Who asks for a slab.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Writer {
    pub(crate) id: WriterId,
    pub(crate) namespace: NamespaceId,
    pub(crate) host: Host,
}

impl Writer {
    /// In the order in which its requests pass them.
    const fn lines(self) -> [LineId; 2] {
        [LineId::Host(self.namespace, self.host), LineId::Namespace(self.namespace)]
    }
}

/// The writers that wait for a slab in one shard.
#[derive(Default)]
pub(crate) struct WriteQueue(Mutex<State>);

#[derive(Default)]
struct State {
    queue: FairQueue<Allowance, Instant, Arc<Notify>>,
    /// The writer of each slab that a line counts.
    writers: BTreeMap<GrantId, Writer>,
    slow_hosts: SlowHosts,
    stored_at: Option<Instant>,
    swept_at: Option<Instant>,
}

/// A call's place in a line, until it is dropped.
struct Place<'a>(&'a WriteQueue, LineId, Position);

/// Bytes that count in a line until this is dropped.
struct Allotted<'a>(&'a WriteQueue, LineId, u64);

/// The right to plan one slab.
pub(crate) struct Turn<'a> {
    queue: &'a WriteQueue,
    writer: Writer,
    _allotted: [Allotted<'a>; 2],
    pub(crate) allotment: Allotment,
}

impl WriteQueue {
    /// Waits for the turn of a request that has already `waited`.
    ///
    /// # Errors
    /// The state of the queue, if the turn has not come by `until`.
    pub(crate) async fn wait(
        &self,
        writer: Writer,
        mut request: SlabRequest,
        waited: Duration,
        until: Instant,
    ) -> Result<Turn<'_>, v1::Queued> {
        let position = self.0.lock().arrive(Instant::now(), waited);
        let [host, namespace] = writer.lines();
        let (first, of_host) = self.pass(host, position, writer, &request, until).await?;
        request.slots = first.slots;
        let (second, of_namespace) = self.pass(namespace, position, writer, &request, until).await?;
        let allotment = Allotment { is_scarce: first.is_scarce || second.is_scarce, ..second };
        Ok(Turn { queue: self, writer, _allotted: [of_host, of_namespace], allotment })
    }

    /// Records the slots of a commit, each with whether its page was stored.
    pub(crate) fn settle(&self, slab: GrantId, slots: impl Iterator<Item = (SlotIndex, bool)>) {
        self.0.lock().settle(Instant::now(), slab, slots);
    }

    /// Records that a writer has finished with a slab.
    pub(crate) fn seal(&self, slab: GrantId) {
        let mut state = self.0.lock();
        for id in state.writers.remove(&slab).into_iter().flat_map(Writer::lines) {
            let line = state.queue.line(id);
            line.load.remove(slab);
            wake_first(line);
        }
    }

    /// The hosts whose pages take far longer than those of others.
    pub(crate) fn slow_hosts(&self) -> Vec<IpAddr> {
        self.0.lock().slow_hosts.list(Instant::now().into()).collect()
    }

    /// Waits in one line.
    async fn pass(
        &self,
        line: LineId,
        position: Position,
        writer: Writer,
        request: &SlabRequest,
        until: Instant,
    ) -> Result<(Allotment, Allotted<'_>), v1::Queued> {
        let woken = Arc::new(Notify::new());
        self.0.lock().queue.line(line).waiting.insert(position, Arc::clone(&woken));
        let _place = Place(self, line, position);
        loop {
            let allotted = self.0.lock().allot(Instant::now(), line, position, writer, request);
            let recheck_at = match allotted {
                Ok(allotment) => {
                    let bytes = request.bytes(allotment.slots);
                    return Ok((allotment, Allotted(self, line, bytes)));
                }
                Err(at) => at.map_or(until, |at| at.min(until)),
            };
            if Instant::now() >= until {
                return Err(self.0.lock().turn_away(Instant::now(), writer, line));
            }
            let _ = timeout_at(recheck_at, woken.notified()).await;
        }
    }
}

impl State {
    fn arrive(&mut self, now: Instant, waited: Duration) -> Position {
        if self.swept_at.is_none_or(|at| now >= at + SWEEP_PERIOD) {
            self.swept_at = Some(now);
            self.queue.sweep(|allowance| allowance.expire(now));
            self.writers.retain(|slab, writer| {
                let Some(lines) = self.queue.namespaces().get(&writer.namespace) else { return false };
                lines.hosts.get(&writer.host).into_iter().chain([&lines.namespace]).any(|line| line.load.counts(*slab))
            });
        }
        self.queue.arrive(now.checked_sub(waited).unwrap_or(now))
    }

    /// Allots slots in one line. The error is when to try again, unless the request must wait to be woken.
    fn allot(
        &mut self,
        now: Instant,
        id: LineId,
        position: Position,
        writer: Writer,
        request: &SlabRequest,
    ) -> Result<Allotment, Option<Instant>> {
        let is_shared = matches!(id, LineId::Namespace(_)) && !request.is_small();
        let is_newcomer = is_shared && self.is_newcomer(writer);
        let waiting = &self.queue.line(id).waiting;
        if waiting.keys().next() != Some(&position) && !request.is_small() && !is_newcomer {
            return Err(None);
        }
        let others = waiting.len() - 1;
        let is_held = is_shared && self.hold_to_share(now, writer.namespace, request.copies);
        let company = Company { others, namespaces: self.queue.shares.namespaces(now.into()), is_held, is_newcomer };
        self.queue.line(id).load.allot(now, request, company).map_err(|at| Some(at.min(now + CHECK_PERIOD)))
    }

    /// Whether the writer's host is a newcomer that has no slab yet. It gets only one, so none may be in planning.
    fn is_newcomer(&self, writer: Writer) -> bool {
        let Some(lines) = self.queue.namespaces().get(&writer.namespace) else { return false };
        let namespace = &lines.namespace.load;
        // Only the namespace's line writes off the slabs of a dead host.
        let is_busy = |host: &Allowance| host.slabs().any(|slab| namespace.counts(slab));
        namespace.allotments() == 0
            && !lines.hosts.get(&writer.host).is_some_and(|host| is_busy(&host.load))
            && lines.newcomers(is_busy)(writer.host)
    }

    /// Holds the namespace if it has as many connections as its rivals leave it, and returns whether it does.
    fn hold_to_share(&mut self, now: Instant, namespace: NamespaceId, copies: u64) -> bool {
        let most = self.queue.request_share(now.into(), namespace, |allowance| allowance.connections(copies));
        most < usize::MAX && self.queue.line(LineId::Namespace(namespace)).load.connections(copies) >= most
    }

    fn settle(&mut self, now: Instant, slab: GrantId, slots: impl Iterator<Item = (SlotIndex, bool)>) {
        let Some(writer) = self.writers.get(&slab).copied() else { return };
        let slots: Vec<_> = slots.collect();
        let [of_host, _] = writer.lines().map(|id| {
            let line = self.queue.line(id);
            wake_first(line);
            line.load.settle(now, slab, &slots)
        });
        let Some(stored) = of_host else { return };
        self.stored_at = Some(now);
        if stored.is_small() {
            return;
        }

        let bytes = stored.bytes * stored.holders.len() as u64;
        self.queue.shares.record(now.into(), writer.namespace, bytes, stored.age);
        // A slab may have lain unused at first, so its age proves only that a host is quick.
        if stored.age <= QUICK_AGE_MAX {
            let in_flight = 1 + self.queue.line(writer.lines()[0]).load.unsettled_slots(|it| it == writer.id);
            let Stored { bytes, holders, age: took } = stored;
            let transfer =
                Transfer { host: writer.host, nodes: &holders, took, bytes, of_client: in_flight, of_host: in_flight };
            self.slow_hosts.record(now.into(), transfer);
        }
    }

    /// Ends a call that has waited in vain. Its host is alive, and its oldest page has taken at least until now.
    fn turn_away(&mut self, now: Instant, writer: Writer, line: LineId) -> v1::Queued {
        let allowance = &self.queue.line(writer.lines()[0]).load;
        if let Some((slab, granted_at)) = allowance.oldest()
            && now - granted_at > QUICK_AGE_MAX
        {
            let (took, of_host) = (now - granted_at, allowance.unsettled_slots(|_| true));
            let transfer = Transfer {
                host: writer.host,
                nodes: &slab.holders,
                took,
                bytes: slab.slot_bytes,
                of_client: 1,
                of_host,
            };
            self.slow_hosts.record(now.into(), transfer);
        }

        let stored_ms_ago = self.stored_at.map(|at| millis(now - at));
        let awaited = self.queue.line(line).load.oldest().into_iter().flat_map(|(slab, _)| &slab.holders);
        v1::Queued { stored_ms_ago, awaited: awaited.map(|node| node.0).collect() }
    }
}

impl Turn<'_> {
    /// Ends the turn with a slab.
    pub(crate) fn record_grant(self, id: GrantId, holders: Vec<NodeId>, slot_bytes: u64, slots: u32) {
        let slab = GrantedSlab { writer: self.writer.id, holders, slot_bytes, slots };
        let mut state = self.queue.0.lock();
        state.writers.insert(id, self.writer);
        for line in self.writer.lines() {
            state.queue.line(line).load.record_grant(Instant::now(), id, slab.clone());
        }
        // The allotments take the lock when they are dropped.
        drop(state);
    }
}

impl Drop for Allotted<'_> {
    fn drop(&mut self) {
        let mut state = self.0.0.lock();
        let line = state.queue.line(self.1);
        line.load.release(self.2);
        wake_first(line);
    }
}

impl Drop for Place<'_> {
    fn drop(&mut self) {
        let mut state = self.0.0.lock();
        let line = state.queue.line(self.1);
        line.waiting.remove(&self.2);
        wake_first(line);
    }
}

fn wake_first(line: &Line) {
    if let Some(first) = line.waiting.values().next() {
        first.notify_one();
    }
}

//! Selects the rails for each transfer, and fetches each data node's list of rails when it is needed.
//!
//! The read and write paths call [`Rails`], which keeps one `RailTable` per node. A node is *described* once it has
//! answered the call `DescribeFabric` with its rails and their read keys. Until then the client uses the rail of the
//! region record, as rail 0. Work that no caller waits for goes to `monitor.rs` as a [`Job`].
//!
//! A node serves reads of a region through one endpoint per rail, which its reply calls a *reader*. Each reader has its
//! own address and read key, and the region record names only one of them. A transfer normally starts at once with the
//! keys that the client has. [`Rails::is_unprepared`] lists the cases in which it waits for the call.

use super::{
    Route,
    host::LocalRails,
    table::{RailTable, ReadableRails, WorkingRails},
};
use crate::session::Session;
use parking_lot::{Mutex, MutexGuard};
use quarry_fabric::{Provider, has_card};
use quarry_proto::{rpc, v1};
use quarry_wire::{ids::NodeId, limits::RAILS_MAX, region::RegionRecord};
use std::{
    collections::HashMap,
    sync::{Arc, LazyLock},
    time::Duration,
};
use tokio::{
    sync::{Mutex as AsyncMutex, mpsc, watch},
    task::spawn_blocking,
    time::{Instant, sleep, timeout_at},
};

/// Smaller reads keep to one rail, so that a client with few bytes opens few connections.
const SPREAD_BYTES_MIN: u64 = 256 << 10;
/// How long a host with an RDMA card waits for a node's first list of rails. The wait is short, because the node's card
/// may still serve reads on rail 0 while its process answers no call.
const CARD_TIMEOUT: Duration = Duration::from_millis(750);
/// The pause between `DescribeFabric` calls while a node opens its readers.
const KEY_PAUSE: Duration = Duration::from_millis(20);

/// Whether this host has an RDMA card.
pub(crate) static HAS_CARD: LazyLock<bool> = LazyLock::new(has_card);

/// The rails of all data nodes.
#[derive(Debug)]
pub(crate) struct Rails {
    session: Arc<Session>,
    pub(crate) local: Arc<LocalRails>,
    nodes: Mutex<HashMap<NodeId, Arc<NodeRails>>>,
    jobs: mpsc::UnboundedSender<Job>,
}

/// Work for the monitor. At most one probe per rail is queued or running.
#[derive(Debug)]
pub(crate) enum Job {
    Describe(NodeId),
    Probe { node: NodeId, rail: u32 },
}

#[derive(Debug, Default)]
pub(super) struct NodeRails {
    table: Mutex<RailTable>,
    /// This lock is held during a `DescribeFabric` call, so that concurrent callers share it.
    describing: AsyncMutex<()>,
    /// The monitor signals here after it has probed a rail.
    pub(super) judged: watch::Sender<()>,
}

/// How a region is read on one rail.
#[derive(Clone, PartialEq, Debug)]
pub(crate) struct RailKey {
    pub(crate) rail: u32,
    pub(crate) provider: String,
    pub(crate) address: bytes::Bytes,
    pub(crate) base: u64,
    pub(crate) key: u64,
}

impl RailKey {
    pub(crate) fn of_record(record: &RegionRecord) -> Self {
        let address = record.address.as_bytes().to_vec().into();
        Self { rail: 0, provider: record.provider.clone(), address, base: record.base, key: record.read_key }
    }

    /// Takes the place of a region's key in the probes of a client that gets none.
    pub(crate) fn of_probe_target(rail: u32, provider: &str, target: &v1::ProbeTarget) -> Self {
        let v1::ProbeTarget { address, write_key: key, base, .. } = target.clone();
        Self { rail, provider: provider.to_owned(), address, base, key }
    }
}

impl NodeRails {
    pub(super) fn table(&self) -> MutexGuard<'_, RailTable> {
        self.table.lock()
    }

    /// How to read the region of `record` on `rail`, or `None` if its current key there is unknown.
    pub(super) fn key(table: &RailTable, rail: u32, record: &RegionRecord) -> Option<RailKey> {
        let Some(reader) = table.reader(rail, record) else {
            if !table.has_record(rail, record) {
                return None;
            }
            return Some(RailKey { rail, ..RailKey::of_record(record) });
        };
        let provider = table.rails[rail as usize].provider.clone();
        Some(RailKey { rail, provider, address: reader.address.clone(), base: reader.base, key: reader.read_key })
    }
}

impl Rails {
    pub(crate) fn new(session: Arc<Session>, local: LocalRails) -> (Self, mpsc::UnboundedReceiver<Job>) {
        let (jobs, queue) = mpsc::unbounded_channel();
        (Self { session, local: Arc::new(local), nodes: Mutex::default(), jobs }, queue)
    }

    pub(super) fn node(&self, node: NodeId) -> Arc<NodeRails> {
        Arc::clone(self.nodes.lock().entry(node).or_default())
    }

    pub(super) fn with<T>(&self, node: NodeId, work: impl FnOnce(&mut RailTable) -> T) -> T {
        work(&mut self.nodes.lock().entry(node).or_default().table())
    }

    /// `None` unless the node is known to have several rails.
    pub(crate) fn route(&self, node: NodeId, rail: u32) -> Option<Route> {
        self.with(node, |table| table.route(rail).cloned())
    }

    /// The routes that transfers to `node` take now. Empty unless it has several rails.
    pub(crate) fn routes_in_use(&self, node: NodeId) -> Vec<Route> {
        self.with(node, |table| {
            let WorkingRails { rails: working, best } = table.working();
            working[..best].iter().filter_map(|rail| table.route(*rail).cloned()).collect()
        })
    }

    /// Over how many rails transfers to `node` are spread.
    pub(crate) fn width(&self, node: NodeId) -> usize {
        self.with(node, |table| table.working().best.max(1))
    }

    /// The rails to request when a slab is armed, in order of preference. Slabs with consecutive indices prefer
    /// different ones. So do the processes of a host, whose salts differ.
    pub(crate) fn for_slab(&self, node: NodeId, slab_index: usize) -> Vec<u32> {
        self.with(node, |table| {
            // Some rail lacked a direct route a while ago. Describing the node also chooses the routes again.
            if table.has_old_routes() {
                self.describe_later(node, table);
            }
            table.in_order(slab_index + self.local.salt())
        })
    }

    /// The rail on which `node` should stage a page of `bytes`.
    pub(crate) fn for_page(&self, node: NodeId, bytes: u64) -> u32 {
        self.with(node, |table| {
            let has_read_enough = table.record_read(bytes);
            if has_read_enough || table.has_old_routes() {
                self.describe_later(node, table);
            }
            let rotation = table.next_rotation();
            table.in_order(rotation).first().copied().unwrap_or(0)
        })
    }

    /// The rails over which to read `bytes` of a region. If there are none, the caller uses the record's rail.
    ///
    /// Has the node described in the background if the client has read enough to gain from more rails, if a rail of the
    /// best rank lacks the current read key, or if a missing route may have returned.
    pub(crate) fn for_read(&self, record: &RegionRecord, bytes: u64) -> Vec<RailKey> {
        let node = record.region.node;
        self.with(node, |table| {
            let ReadableRails { mut rails, is_stale } = table.readable(record);
            let has_read_enough = table.record_read(bytes);
            if has_read_enough || is_stale || table.has_old_routes() {
                self.describe_later(node, table);
            }
            let count = rails.len().max(1);
            if bytes >= SPREAD_BYTES_MIN {
                rails.rotate_left(table.next_rotation() % count);
            } else {
                rails.rotate_left(self.local.salt() % count);
                rails.truncate(1);
            }
            rails.into_iter().filter_map(|rail| NodeRails::key(table, rail, record)).collect()
        })
    }

    /// The probe target of the node of `record`, on the best of its rails. `None` if the node names none in time.
    pub(crate) async fn probe_target(&self, record: &RegionRecord, deadline: Instant) -> Option<RailKey> {
        let node = record.region.node;
        let request = v1::DescribeFabricRequest { opens_probe_target: true, ..Default::default() };
        let reply = self.session.control.try_node(node, rpc::describe_fabric(&request), deadline).await.ok()?;
        if let Some(target) = &reply.probe_target {
            return Some(RailKey::of_probe_target(0, &record.provider, target));
        }
        self.describe(node, deadline).await;
        self.with(node, |table| {
            let rail = *table.in_order(0).first()?;
            let described = table.rails.get(rail as usize)?;
            Some(RailKey::of_probe_target(rail, &described.provider, described.probe_target.as_ref()?))
        })
    }

    /// Notes that the reply to an Arm has said whether `node` has several rails. A node with one needs no further call.
    pub(crate) fn note(&self, node: NodeId, has_rails: bool) {
        self.with(node, |table| {
            let contradicts_table = has_rails != table.are_several();
            if contradicts_table {
                self.describe_later(node, table);
            } else if !has_rails {
                table.described_at = Some(Instant::now());
            }
        });
    }

    fn describe_later(&self, node: NodeId, table: &mut RailTable) {
        if table.try_begin_describe() {
            drop(self.jobs.send(Job::Describe(node)));
        }
    }

    /// Whether a transfer with the node of `record` must first wait in [`Self::prepare`]. There are two cases:
    ///
    /// - The node has several rails, and a read lacks the region's current key on all that work.
    /// - The node is not described, and rail 0 may not suit this host: it needs a card, or the user has named the
    ///   rails.
    pub(crate) fn is_unprepared(&self, record: &RegionRecord, is_read: bool) -> bool {
        self.with(record.region.node, |table| {
            if table.are_several() {
                // A write gets its key from the Arm, so only a read can lack one.
                if !is_read {
                    return false;
                }
                let has_working_rail = table.working().best > 0;
                return has_working_rail && table.readable(record).rails.is_empty();
            }
            if table.described_at.is_some() {
                // The node has only the rail of its record.
                return false;
            }
            if *HAS_CARD && table.asked_at.is_some() {
                // A host with a card waits only once, because it can try rail 0 without an answer.
                return false;
            }
            self.local.has_names() || Provider::is_card_name(&record.provider)
        })
    }

    /// Whether this host lacks the card that rail 0 of `node` needs, and knows no other rail yet. Then it asks for them.
    pub(crate) fn lacks_card_for(&self, node: NodeId) -> bool {
        let is_card = || {
            let view = self.session.control.view().read();
            view.first_record(node).is_some_and(|record| Provider::is_card_name(&record.provider))
        };
        if *HAS_CARD || !is_card() {
            return false;
        }
        self.with(node, |table| {
            let is_unknown = table.described_at.is_none();
            if is_unknown {
                self.describe_later(node, table);
            }
            is_unknown
        })
    }

    /// Describes the node until the transfer [can start](Self::is_unprepared) or the node does not answer. Leaves at
    /// least half of the remaining time to the transfer.
    pub(crate) async fn prepare(&self, record: &RegionRecord, is_read: bool, deadline: Instant) {
        let node = record.region.node;
        let now = Instant::now();
        let is_list_unknown = self.with(node, |table| !table.are_several());
        let timeout = if is_list_unknown && *HAS_CARD { CARD_TIMEOUT } else { self.session.options.attempt_timeout };
        let until = now + timeout.min(deadline.saturating_duration_since(now) / 2);
        // If the region has a newer incarnation, no key for `record` will ever come.
        let is_outdated = || {
            let mut readers = self.with(node, |table| table.rails.clone()).into_iter().flat_map(|rail| rail.readers);
            readers.any(|it| {
                it.region == record.region.index.0 && it.incarnation.map(Into::into) > Some(record.incarnation)
            })
        };
        while self.describe(node, until).await && self.is_unprepared(record, is_read) && !is_outdated() {
            sleep(KEY_PAUSE).await;
        }
        self.with(node, |table| table.asked_at = Some(now));
    }

    /// Fetches the rails of `node` with their keys, and reports the failed ones to it. Returns whether it has answered.
    pub(crate) async fn describe(&self, node: NodeId, until: Instant) -> bool {
        let node_rails = self.node(node);
        let requested_at = Instant::now();
        // This yields `None` if the node has not answered.
        let fetch = async {
            let _describing = node_rails.describing.lock().await;
            if node_rails.table().described_at.is_some_and(|at| at > requested_at) {
                // Another caller has fetched the rails while this one waited for the lock.
                return Some(());
            }
            let began = Instant::now();
            let failed_rails = {
                let table = node_rails.table();
                table.failed.iter().copied().filter(|rail| table.is_wanted(*rail)).collect()
            };
            let request = v1::DescribeFabricRequest { failed_rails, ..Default::default() };
            let mut rails =
                self.session.control.try_node(node, rpc::describe_fabric(&request), until).await.ok()?.rails;
            rails.truncate(RAILS_MAX);
            let mut routes = Vec::new();
            if !rails.is_empty() {
                let local = Arc::clone(&self.local);
                let listed = rails.clone();
                routes = spawn_blocking(move || local.routes(&listed)).await.ok()?;
            }
            let down: Vec<u32> = (0..).zip(&rails).filter(|(_, rail)| rail.is_down).map(|(number, _)| number).collect();
            let mut table = node_rails.table();
            table.rails = rails;
            table.routes = routes;
            table.described_at = Some(began);
            for rail in down {
                self.probe(node, rail, &mut table);
            }
            Some(())
        };
        timeout_at(until, fetch).await.is_ok_and(|answer| answer.is_some())
    }

    /// Has `rail` probed, unless it is being probed or is known to be the only one.
    pub(crate) fn suspect(&self, node: NodeId, rail: u32) {
        self.with(node, |table| self.probe(node, rail, table));
    }

    /// Has the speed of `rail` compared with that of another, unless that was done just now.
    pub(crate) fn suspect_of_lagging(&self, node: NodeId, rail: u32) {
        self.with(node, |table| {
            if table.may_be_several() && table.mark_lagging(rail) {
                self.probe(node, rail, table);
            }
        });
    }

    fn probe(&self, node: NodeId, rail: u32, table: &mut RailTable) {
        if table.may_be_several() && table.probed.insert(rail) {
            drop(self.jobs.send(Job::Probe { node, rail }));
        }
    }

    /// Whether `rail` has failed. `None` if it is known to be the only one.
    pub(crate) fn has_failed(&self, node: NodeId, rail: u32) -> Option<bool> {
        self.with(node, |table| if table.may_be_several() { Some(table.failed.contains(&rail)) } else { None })
    }

    /// Has `rail` probed, and returns whether it has failed.
    pub(crate) async fn judge(&self, node: NodeId, rail: u32) -> bool {
        self.suspect(node, rail);
        let node_rails = self.node(node);
        let is_judged = |(): &()| {
            let table = node_rails.table();
            table.failed.contains(&rail) || !table.probed.contains(&rail)
        };
        let mut judged = node_rails.judged.subscribe();
        tokio::select! {
            _ = judged.wait_for(is_judged) => {}
            () = self.session.closing() => {}
        }
        node_rails.table().failed.contains(&rail)
    }
}

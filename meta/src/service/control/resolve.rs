//! Answers `Resolve`, by which a client learns where to read values. There are three kinds of call:
//!
//! - A *leased* call gets descriptors and a read lease from the shard's leader, which records the leased slabs.
//! - An *unleased* call (`lease_ms` is 0) asks the leader only which values exist.
//! - A *stale* call is answered from any node's replica, which may lag. It gets no lease and loads nothing.
//!
//! For the first two, the leader confirms that it still leads. If the `Confirmation` allows it, it relies on Raft's
//! leader lease, which is unrelated to the read lease and needs no message. Otherwise it shares the next read-index
//! round. It reads the descriptors and the lease horizon at one applied index.
//!
//! Both kinds load `cache` values from the disk tier, and list those that do not arrive in time as absent. A leased
//! call also loads durable values. If that fails or is slow, the reply lists them as found but without copies, and the
//! client reads them from a journal. For a few small pages of objects it does so at once, and loads them later.
//!
//! Copies that a holder attested together share one signed *batch*. A reply contains each batch and each Merkle hash
//! only once, and its copies refer to them by index. Pins and lookups build their replies here too.

use crate::{
    datanodes::liveness::NodeLiveness,
    groups::Groups,
    service::{
        messages,
        messages::millis_u32,
        validate::{check_readable, keys_of_shard},
    },
    shard::{
        HostedShard,
        loads::{Demand, READ_WAIT_MAX, is_worth_a_wait},
        read_leases,
        read_leases::Leased,
        recent::RecentLeases,
        tier::Repeats,
        tree::{Tree, TreeCache},
    },
};
use quarry_meta_state::{
    Shard,
    shard::{BatchRef, Resolved, ResolvedCopy, tier::is_marker},
};
use quarry_proto::{confirmation::Confirmation, refusal::Refusal, v1};
use quarry_wire::{
    ids::{NamespaceId, ShardId},
    key::Key,
    keyring::Keyring,
    limits::{LEASE_MAX, STREAMED_BYTES_MAX},
    units::LogTime,
};
use std::{
    collections::{HashMap, hash_map::Entry},
    sync::Arc,
    time::Duration,
};
use tokio::time::Instant;

pub(crate) async fn resolve(
    groups: &Groups,
    liveness: &NodeLiveness,
    request: v1::ResolveRequest,
    confirmation: Confirmation,
    deadline: Instant,
) -> Result<v1::ResolveReply, Refusal> {
    let shard = groups.shard(ShardId(request.shard))?;
    let namespace = NamespaceId(request.namespace);
    let keys = keys_of_shard(groups, shard, namespace, &request.keys)?;
    groups.ensure_bootstrapped()?;
    let mut reply = if request.stale {
        shard.hosted.read(|state| resolve_keys(state, &shard.trees, namespace, &keys, None)).0
    } else {
        shard.hosted.leads()?;
        shard.catch_up(request.seen, deadline).await?;
        let wanted_lease = Duration::from_millis(request.lease_ms.into());
        let left = deadline.saturating_duration_since(Instant::now());
        // The client counts its lease from its request, so loads get at most half of the lease and of the call's time.
        let disk_timeout = if wanted_lease.is_zero() { left.min(LEASE_MAX) } else { left.min(wanted_lease) } / 2;
        shard.load_from_disk(namespace, &keys, |_| true, disk_timeout, Repeats::default()).await;
        let reply = resolve_leased(shard, namespace, &keys, wanted_lease, confirmation, deadline).await?;
        // A page in memory is read without a turn, so it could not yield to the reads that have a deadline.
        let needs_turn = |item: &v1::Resolved| {
            item.payload_bytes > STREAMED_BYTES_MAX
                && liveness.client_reports.is_any_node_yielding(Instant::now())
                && shard.hosted.read(|state| state.holds_objects(namespace))
        };
        let is_unloaded = |item: &v1::Resolved| item.found && item.copies.is_empty() && !needs_turn(item);
        if wanted_lease.is_zero()
            || !reply.items.iter().any(is_unloaded)
            || !shard.hosted.read(|it| it.is_durable(namespace))
        {
            reply
        } else {
            let unloaded = keys.iter().zip(&reply.items).filter(|(_, item)| is_unloaded(item));
            let are_small_pages = unloaded.clone().all(|(_, item)| item.payload_bytes <= STREAMED_BYTES_MAX)
                && shard.hosted.read(|state| state.holds_objects(namespace));
            let unloaded = unloaded.map(|(key, _)| key.clone()).collect();
            if load(shard, namespace, unloaded, are_small_pages, load_deadline(wanted_lease, deadline)).await {
                resolve_leased(shard, namespace, &keys, wanted_lease, confirmation, deadline).await?
            } else {
                reply
            }
        }
    };
    if reply.items.iter().all(|item| !item.found) {
        // Any hit proves that the namespace exists, so only a complete miss needs this check.
        groups.directory.read(|directory| check_readable(directory, namespace, &keys))?;
    }
    if !request.stale && request.lease_ms > 0 {
        shard.count_lookup(namespace, &reply);
    }
    add_directory_changes(groups, &mut reply, request.seen);
    Ok(reply)
}

/// Reads `keys` as the confirmed leader, under a lease of at most `wanted_lease`, which may be zero.
async fn resolve_leased(
    shard: &HostedShard,
    namespace: NamespaceId,
    keys: &[Key],
    wanted_lease: Duration,
    confirmation: Confirmation,
    deadline: Instant,
) -> Result<v1::ResolveReply, Refusal> {
    let read = |state: &Shard, now: LogTime| {
        let usage = if wanted_lease.is_zero() { None } else { Some((&shard.eviction.leased_values, now)) };
        resolve_keys(state, &shard.trees, namespace, keys, usage)
    };
    let (reply, lease) = read_leases::read_leased(shard, wanted_lease, confirmation, deadline, read).await?;
    Ok(v1::ResolveReply { lease_ms: millis_u32(lease), ..reply })
}

/// Loads durable values for a reader. Returns whether it has waited for them, which a few small pages are not worth.
pub(crate) async fn load(
    shard: &HostedShard,
    namespace: NamespaceId,
    keys: Vec<Key>,
    are_small_pages: bool,
    until: Instant,
) -> bool {
    let waits = !are_small_pages || is_worth_a_wait(keys.len());
    if waits {
        shard.loads.load(Demand::Read, namespace, keys, until).await;
    } else {
        shard.loads.defer(namespace, keys);
    }
    waits
}

/// When to stop waiting for loads. The caller needs most of its time to read, and its lease runs from its request.
pub(crate) fn load_deadline(lease: Duration, deadline: Instant) -> Instant {
    let now = Instant::now();
    now + READ_WAIT_MAX.min(lease.min(deadline.saturating_duration_since(now)) / 4)
}

/// Adds the number of the current list of revoked serials to a reply, and the directory's changes after the caller's
/// feed position `seen`.
pub(crate) fn add_directory_changes(groups: &Groups, reply: &mut v1::ResolveReply, seen: Option<v1::Ordinal>) {
    // The number is read first. The changes are then at least as new, so they include the revocation list of that
    // number if the caller lacks it.
    reply.revocations = groups.directory.read(|directory| directory.keyring().map_or(0, Keyring::revocation_number));
    reply.changes = messages::changes_since(groups, seen);
}

fn resolve_keys(
    state: &Shard,
    trees: &TreeCache,
    namespace: NamespaceId,
    keys: &[Key],
    usage: Option<Use<'_>>,
) -> (v1::ResolveReply, Leased) {
    build_reply(state, trees, keys.iter().map(|key| readable(state, namespace, key)), usage)
}

/// The value of `key`, unless it is a `cache` value without a copy in memory. The marker of a cleared block group is
/// the exception: its mere existence hides the group's blocks, so it is reported even without a copy.
pub(super) fn readable(state: &Shard, namespace: NamespaceId, key: &Key) -> Option<Resolved> {
    state.resolve(namespace, key).filter(|it| !it.copies.is_empty() || state.is_durable(namespace) || is_marker(key))
}

/// Where to record the use of the returned values, and its log time.
pub(crate) type Use<'a> = (&'a RecentLeases, LogTime);

/// Builds the reply for these values, and names the memory that it describes. The caller sets the lease.
pub(crate) fn build_reply(
    state: &Shard,
    trees: &TreeCache,
    values: impl IntoIterator<Item = Option<Resolved>>,
    usage: Option<Use<'_>>,
) -> (v1::ResolveReply, Leased) {
    let values = values.into_iter();
    let reply = v1::ResolveReply { items: Vec::with_capacity(values.size_hint().0), ..Default::default() };
    let batches = HashMap::new();
    let hash_bytes = Vec::new();
    let mut builder =
        ReplyBuilder { state, trees, usage, leased: Leased::default(), batches, hash_count: 0, hash_bytes, reply };
    for value in values {
        let item = value.map_or_else(v1::Resolved::default, |value| builder.item(&value));
        builder.reply.items.push(item);
    }
    let mut reply = builder.reply;
    reply.hashes = builder.hash_bytes.into();
    reply.applied_ms = state.log_time().0;
    (reply, builder.leased)
}

struct ReplyBuilder<'a> {
    state: &'a Shard,
    trees: &'a TreeCache,
    usage: Option<Use<'a>>,
    leased: Leased,
    batches: HashMap<BatchRef, SharedBatch>,
    hash_count: u32,
    /// The reply's Merkle hashes, concatenated.
    hash_bytes: Vec<u8>,
    reply: v1::ResolveReply,
}

/// A batch that is already in the reply.
struct SharedBatch {
    /// Its index in the reply's batches.
    index: u32,
    tree: Arc<Tree>,
    /// For each tree node, its index in the reply's hashes if already included.
    sent: Vec<Option<u32>>,
}

impl ReplyBuilder<'_> {
    fn item(&mut self, resolved: &Resolved) -> v1::Resolved {
        // All copies of a value have the same grant and slot.
        if let Some(copy) = resolved.copies.first() {
            if let Some((values, at)) = self.usage {
                values.touch(copy.grant, copy.slot, at);
            }
            if self.leased.slabs.last() != Some(&copy.grant.sequence) {
                self.leased.slabs.push(copy.grant.sequence);
            }
            self.leased.largest = self.leased.largest.max(resolved.payload_bytes);
        }
        let mut copies = Vec::with_capacity(resolved.copies.len());
        copies.extend(resolved.copies.iter().filter_map(|copy| self.copy(copy)));
        // Neighbours usually have the same writer, and then share its bytes.
        let previous = self.reply.items.last().and_then(|item| item.version.as_ref());
        let version = match previous.filter(|previous| previous.writer[..] == resolved.version.writer.0) {
            Some(previous) => v1::Version { clock: resolved.version.clock.0, writer: previous.writer.clone() },
            None => resolved.version.into(),
        };
        v1::Resolved {
            found: true,
            version: Some(version),
            kind: v1::FrameKind::from(resolved.kind).into(),
            payload_bytes: resolved.payload_bytes,
            payload_crc: resolved.payload_crc,
            copies,
        }
    }

    /// Describes one copy, and adds its batch and the hashes of its Merkle path unless the reply has them. Returns
    /// `None` if the shard lacks the batch.
    fn copy(&mut self, copy: &ResolvedCopy) -> Option<v1::Copy> {
        let shared = match self.batches.entry(copy.batch) {
            Entry::Occupied(held) => held.into_mut(),
            Entry::Vacant(place) => {
                let batch = self.state.batch(copy.batch)?;
                let index = u32::try_from(self.reply.batches.len()).ok()?;
                self.reply.batches.push(v1::ResolvedBatch {
                    signed: batch.signed().encode().into(),
                    grant: Some(copy.grant.into()),
                    lend: Some(copy.lend.into()),
                    region: Some(copy.region.into()),
                    incarnation: Some(copy.incarnation.into()),
                    base: copy.base.0,
                    slot_size: copy.slot_size.0,
                });
                let tree = self.trees.of(copy.batch, batch.leaves, &batch.signed().statement.root);
                let sent = vec![None; tree.len()];
                place.insert(SharedBatch { index, tree, sent })
            }
        };
        let mut path = Vec::with_capacity(shared.tree.height());
        path.extend(shared.tree.path(copy.leaf as usize).map(|number| {
            *shared.sent[number].get_or_insert_with(|| {
                self.hash_bytes.extend_from_slice(shared.tree.node(number));
                self.hash_count += 1;
                self.hash_count - 1
            })
        }));
        Some(v1::Copy { batch: shared.index, leaf: copy.leaf, slot: copy.slot.0, path, journaled: false })
    }
}

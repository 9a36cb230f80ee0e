//! Calls to the data nodes' `Origins` service. A meta node has no credentials and never contacts an origin itself.

use super::{
    contacts::Contacts,
    create_once::CreateOnce,
    error::{Cause, OriginError},
    folders::Folders,
    proven::ProvenOrigins,
};
use crate::{
    config::{MetaConfig, ObjectsConfig},
    datanodes::{holders::Holders, liveness::NodeLiveness},
    groups::Groups,
    space::journals::unuploaded_share,
};
use futures::{FutureExt as _, StreamExt as _, stream::FuturesUnordered};
use parking_lot::Mutex;
use quarry_meta_state::{Shard, shard::objects::ObjectId};
use quarry_proto::{
    rpc,
    v1::{self, origin_failure::Kind},
};
use quarry_wire::{
    ids::{NamespaceId, NodeId},
    object::{ObjectKey, OriginKind, OriginUrl, UploadState},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc, Weak,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};
use tokio::{
    sync::Semaphore,
    time::{Instant, timeout},
};

/// Timeout of one call to a data node. If staging a part takes longer, the node asks the leader to repeat the call.
pub(super) const CALL_TIMEOUT: Duration = Duration::from_secs(30);
/// Bounds of the hedge delay. A node may hang, so after a third of the call's timeout a second node gets the same call.
const HEDGE_MIN: Duration = Duration::from_millis(100);
const HEDGE_MAX: Duration = Duration::from_secs(2);
/// The most parts of one namespace that this node sends to one data node at once, even if `upload_parts` is higher.
const PARTS_PER_NODE_MAX: u32 = 32;

/// The access to the origin that a HEAD verifies.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Access {
    Read,
    /// The HEAD also fails if the origin would not take an upload, so that a put fails before it stores any page.
    Write,
}

/// The data nodes as gateways to the origins.
pub(crate) struct Origins {
    pub(super) groups: Arc<Groups>,
    pub(super) folders: Folders,
    pub(super) create_once: CreateOnce,
    pub(super) contacts: Contacts,
    pub(crate) proven: ProvenOrigins,
    liveness: Arc<NodeLiveness>,
    /// Separate connections, so that calls to a hanging origin cannot use up the streams that loads need.
    pub(super) holders: Holders,
    /// The share of a journal that may await an upload.
    unuploaded_percent: u8,
    /// Counts the calls that any data node can serve, so that each begins with another node.
    rotation: AtomicUsize,
    part_slots: Mutex<BTreeMap<(NamespaceId, NodeId), Weak<Semaphore>>>,
}

impl Origins {
    pub(crate) fn new(
        config: Arc<MetaConfig>,
        objects: ObjectsConfig,
        groups: Arc<Groups>,
        liveness: Arc<NodeLiveness>,
    ) -> Self {
        let unuploaded_percent = objects.unuploaded_percent;
        let holders = Holders::new(config, Arc::clone(&groups));
        let folders = Folders::default();
        let create_once = CreateOnce::new(objects.allow_overwrites);
        Self {
            proven: ProvenOrigins::new(Arc::clone(&groups)),
            groups,
            folders,
            create_once,
            contacts: Contacts::default(),
            liveness,
            holders,
            unuploaded_percent,
            rotation: AtomicUsize::new(0),
            part_slots: Mutex::default(),
        }
    }

    /// Checks folders and stores until dropped.
    pub(crate) async fn run(self: Arc<Self>) {
        tokio::join!(self.watch_folders(), self.check_stores(), self.proven.follow_replicas());
    }

    /// Checks the store of a namespace that is about to be created. Fails only if the store is known to replace
    /// objects, or rejects the requests of an upload: the first upload repeats any other check.
    pub(crate) async fn check_new_store(&self, url: &OriginUrl, deadline: Instant) -> Result<(), OriginError> {
        match self.create_once.require(url, deadline).await {
            Err(error) if error.cause == Cause::Origin(Kind::Refused) => Err(error),
            _ => Ok(()),
        }
    }

    /// Waits until the namespace's origin has an identity, if it is a folder.
    pub(crate) async fn identify(&self, namespace: NamespaceId, deadline: Instant) -> Result<(), OriginError> {
        match self.folder_of(namespace) {
            Some(url) => self.ensure_identity(url.container(), deadline).await,
            None => Ok(()),
        }
    }

    fn folder_of(&self, namespace: NamespaceId) -> Option<OriginUrl> {
        let url = self.groups.directory.read(|directory| directory.object_policy(namespace)?.origin.clone());
        url.filter(|url| url.kind() == OriginKind::Folder)
    }

    /// Waits until the namespace's store has passed the check of conditional writes, if it needs one.
    pub(super) async fn require_create_once(
        &self,
        namespace: NamespaceId,
        deadline: Instant,
    ) -> Result<(), OriginError> {
        let url = self.groups.directory.read(|directory| {
            let policy = directory.object_policy(namespace)?;
            if directory.requires_create_once(namespace) { policy.origin.clone() } else { None }
        });
        match url {
            Some(url) => self.create_once.require(&url, deadline).await,
            None => Ok(()),
        }
    }

    /// Sends a HEAD for the object's key. Returns the node that sent it, and the reply.
    pub(crate) async fn head(
        &self,
        id: &ObjectId,
        access: Access,
        deadline: Instant,
    ) -> Result<(NodeId, v1::LookReply), OriginError> {
        self.identify(id.namespace, deadline).await?;
        let writable = access == Access::Write;
        if writable {
            self.require_create_once(id.namespace, deadline).await?;
        }

        let message = &v1::LookRequest { namespace: id.namespace.0, key: id.key.to_string().into(), writable };
        let head = |node| async move {
            let call = self.holders.call(node, rpc::look(message), deadline);
            let mut reply = call.await.map_err(|error| OriginError::unreachable(node, &error))?;
            OriginError::check(reply.failure.take())?;
            if reply.object.is_none() && self.is_in_unchecked_folder(id, node) {
                return Err(OriginError::new(Cause::Unreachable, format!("{node} has not verified the folder")));
            }
            Ok(reply)
        };
        self.on_any_node(id.namespace, deadline, head).await.inspect_err(|_| self.contacts.forget(id.namespace))
    }

    /// For each of `keys`, whether the origin is known to lack it. Makes the checks of a HEAD for a put.
    pub(crate) async fn find_absent(
        &self,
        namespace: NamespaceId,
        keys: &[ObjectKey],
        deadline: Instant,
    ) -> Result<Vec<bool>, OriginError> {
        self.identify(namespace, deadline).await?;
        self.require_create_once(namespace, deadline).await?;
        let keys = keys.iter().map(|key| key.to_string().into()).collect();
        let message = &v1::FindAbsentRequest { namespace: namespace.0, keys };
        let find = |node| async move {
            let call = self.holders.call(node, rpc::find_absent(message), deadline);
            let reply = call.await.map_err(|error| OriginError::unreachable(node, &error))?;
            OriginError::check(reply.failure).map(|()| reply.absent)
        };
        Ok(self.on_any_node(namespace, deadline, find).await?.1)
    }

    /// Whether an upload needs no HEAD to spare another program's object.
    pub(super) fn has_conditions(&self, namespace: NamespaceId) -> bool {
        let url = self.groups.directory.read(|directory| directory.object_policy(namespace)?.origin.clone());
        url.is_some_and(|url| self.create_once.is_proven(&url))
    }

    /// Whether the object was uploaded to a folder that `node` has not verified, and so may not have mounted.
    fn is_in_unchecked_folder(&self, id: &ObjectId, node: NodeId) -> bool {
        let state = |shard: &Shard| shard.object_version(id).and_then(|record| record.state());
        self.folder_of(id.namespace).is_some_and(|url| !self.folders.is_checked_by(url.container(), node))
            && self.groups.shards.iter().any(|shard| shard.hosted.read(state) == Some(UploadState::Uploaded))
    }

    pub(super) async fn abort(&self, target: v1::UploadTarget) -> Result<(), OriginError> {
        let namespace = NamespaceId(target.namespace);
        let message = &v1::AbortUploadRequest { target: Some(target) };
        let deadline = Instant::now() + CALL_TIMEOUT;
        let abort = |node| async move {
            let call = self.holders.call(node, rpc::abort_upload(message), deadline);
            OriginError::check(call.await.map_err(|error| OriginError::unreachable(node, &error))?.failure)
        };
        self.on_any_node(namespace, deadline, abort).await.map(drop)
    }

    /// Starts an upload, or lists its staged parts if `target` has an upload ID.
    pub(super) async fn begin(
        &self,
        node: NodeId,
        target: v1::UploadTarget,
    ) -> Result<v1::BeginUploadReply, OriginError> {
        self.require_create_once(NamespaceId(target.namespace), Instant::now() + CALL_TIMEOUT).await?;
        let message = v1::BeginUploadRequest { target: Some(target) };
        let deadline = Instant::now() + CALL_TIMEOUT;
        let call = self.holders.call(node, rpc::begin_upload(&message), deadline);
        let mut reply = call.await.map_err(|error| OriginError::unreachable(node, &error))?;
        OriginError::check(reply.failure.take()).map(|()| reply)
    }

    /// Makes an idempotent call on one live node after another, until one succeeds or the origin is to blame.
    async fn on_any_node<R, F: Future<Output = Result<R, OriginError>>>(
        &self,
        namespace: NamespaceId,
        deadline: Instant,
        call: impl Fn(NodeId) -> F,
    ) -> Result<(NodeId, R), OriginError> {
        let mut nodes = self.live_nodes();
        let first = self.rotation.fetch_add(1, Ordering::Relaxed) % nodes.len().max(1);
        nodes.rotate_left(first);
        if let Some(url) = self.folder_of(namespace) {
            self.folders.select(url.container(), &mut nodes);
        }
        let mut nodes = nodes.into_iter();
        let mut calls = FuturesUnordered::new();
        let hedge_after = (deadline.saturating_duration_since(Instant::now()) / 3).clamp(HEDGE_MIN, HEDGE_MAX);
        let mut failure = OriginError::new(Cause::Unreachable, "no data node is available to contact the origin");
        loop {
            if calls.len() < 2
                && Instant::now() < deadline
                && let Some(node) = nodes.next()
            {
                calls.push(call(node).map(move |result| (node, result)));
            }
            let Ok(finished) = timeout(hedge_after, calls.next()).await else { continue };
            let is_first = failure.cause == Cause::Unreachable;
            match finished {
                None => return Err(failure),
                Some((node, Ok(reply))) => return Ok((node, reply)),
                Some((_, Err(next))) if next.cause == Cause::Origin(Kind::Unavailable) => return Err(next),
                // A refusal may come from one node's own credentials, so it needs a second opinion.
                Some((_, Err(next))) if is_first => failure = next,
                Some((_, Err(next))) if next.cause == Cause::Unreachable => {}
                Some((_, Err(_))) => return Err(failure),
            }
        }
    }

    /// The data nodes that are up, certified and not silent.
    pub(super) fn live_nodes(&self) -> Vec<NodeId> {
        let up: BTreeSet<NodeId> = self.groups.directory.read(|directory| directory.live_data_nodes().collect());
        up.difference(&self.silent_nodes()).copied().collect()
    }

    /// Whether pages that await an upload fill half of their share of the journal of `node`.
    pub(super) fn is_backlogged(&self, node: NodeId) -> bool {
        let shards = self.groups.shards.iter();
        let used: u64 = shards.map(|shard| shard.hosted.read(|state| state.unuploaded_bytes(node))).sum();
        self.liveness.journal(node).is_some_and(|status| {
            // The file system may leave the journal less than the share.
            let size = status.free_bytes.saturating_add(status.reserved_bytes).saturating_add(status.live_bytes);
            used >= unuploaded_share(&status, self.unuploaded_percent).min(size) / 2
        })
    }

    pub(super) fn silent_nodes(&self) -> BTreeSet<NodeId> {
        self.liveness.unusable_nodes(&self.groups.directory, &[])
    }

    /// The first of `nodes` with the fewest running and waiting parts of `namespace`, and the semaphore that limits
    /// those parts. Parts are counted by the references to the semaphore, so the caller must hold it until its part
    /// ends.
    pub(super) fn least_busy(
        &self,
        namespace: NamespaceId,
        nodes: impl Iterator<Item = NodeId>,
        upload_parts: u32,
    ) -> Option<(NodeId, Arc<Semaphore>)> {
        let mut all = self.part_slots.lock();
        let node = nodes.min_by_key(|node| all.get(&(namespace, *node)).map_or(0, Weak::strong_count))?;
        if let Some(slots) = all.get(&(namespace, node)).and_then(Weak::upgrade) {
            return Some((node, slots));
        }
        all.retain(|_, slots| slots.strong_count() > 0);
        let slots = Arc::new(Semaphore::new(upload_parts.clamp(1, PARTS_PER_NODE_MAX) as usize));
        all.insert((namespace, node), Arc::downgrade(&slots));
        Some((node, slots))
    }
}

/// Whether a local replica has an object of `namespace` that the origin holds, or may hold until its delete.
pub(super) fn has_uploads(groups: &Groups, namespace: NamespaceId) -> bool {
    groups.shards.iter().any(|shard| {
        shard.hosted.read(|state| {
            // The first two tests nearly always spare the scan.
            let totals = state.object_totals();
            let is_in_origin = |state: Option<UploadState>| state.is_none_or(|state| state == UploadState::Uploaded);
            state.evictable_objects(namespace).next().is_some()
                || (totals.tombstones > 0 || totals.states.contains_key(&UploadState::Uploaded))
                    && state.list_objects(namespace, &[], None).any(|record| is_in_origin(record.state()))
        })
    })
}

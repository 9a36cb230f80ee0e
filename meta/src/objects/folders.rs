//! Has every data node inspect every folder origin once a second, and tells it the identity to expect.
//!
//! Every meta node does so, because any may lead a shard. `identity` decides. The directory's leader records each
//! identity.
//!
//! A folder origin is a shared file system that all data nodes mount. Its *identity* is an ID stored in it, by which a
//! node tells it from an empty mount point or another folder.

use super::{
    error::OriginError,
    identity::{Folder, Report, not_inspected},
    origins::{Origins, has_uploads},
};
use crate::replica::hosted::PROPOSAL_TIMEOUT;
use futures::future::join_all;
use parking_lot::Mutex;
use quarry_meta_state::directory::DirectoryCommand;
use quarry_proto::{rpc, v1};
use quarry_wire::{
    ids::{NamespaceId, NodeId},
    object::OriginKind,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    time::Duration,
};
use tokio::{
    sync::{Notify, oneshot},
    time::{Instant, timeout, timeout_at},
};

const INTERVAL: Duration = Duration::from_secs(1);
const INSPECT_TIMEOUT: Duration = Duration::from_secs(3);
/// A new folder needs three rounds: to find it empty, to compare its identity, and to announce it. A concurrent
/// inspection of another meta node can add one.
const ROUNDS_MAX: usize = 4;

type ByName<T> = BTreeMap<String, T>;
type Waiter = oneshot::Sender<Result<(), OriginError>>;

/// The folder origins as this meta node knows them.
#[derive(Default)]
pub(super) struct Folders {
    /// The result of the last inspection.
    inspected: Mutex<ByName<Folder>>,
    /// The callers that need an identity for a folder.
    waiting: Mutex<ByName<Vec<Waiter>>>,
    wake: Notify,
}

impl Folders {
    /// Whether the node checks the folder's identity, and found no fault in the last inspection.
    pub(super) fn is_checked_by(&self, name: &str, node: NodeId) -> bool {
        self.inspected.lock().get(name).is_some_and(|folder| folder.is_verified_by(node))
    }

    /// Applies [`Folder::select`] to the last inspection.
    pub(super) fn select(&self, name: &str, nodes: &mut Vec<NodeId>) {
        if let Some(folder) = self.inspected.lock().get(name) {
            folder.select(nodes);
        }
    }
}

impl Origins {
    /// Runs until dropped.
    pub(super) async fn watch_folders(&self) {
        loop {
            let waiting = mem::take(&mut *self.folders.waiting.lock());
            let mut folders = self.current_folders();
            self.pause_evictions(&folders);
            let refusals = self.inspect_all(&mut folders, &waiting.keys().collect::<Vec<_>>()).await;
            self.pause_evictions(&folders);
            log_changes(&mem::replace(&mut *self.folders.inspected.lock(), folders.clone()), &folders);
            self.record_identities(&folders).await;
            for (name, callers) in waiting {
                let admit = || folders.get(&name).map_or(Ok(()), |folder| folder.admit(&name));
                let result = refusals.get(&name).cloned().map_or_else(admit, Err);
                for caller in callers {
                    // The caller may have reached its deadline.
                    let _ = caller.send(result.clone());
                }
            }
            let _ = timeout(INTERVAL, self.folders.wake.notified()).await;
        }
    }

    /// Waits until the folder `name` has an identity, and gives a new folder one.
    pub(super) async fn ensure_identity(&self, name: &str, deadline: Instant) -> Result<(), OriginError> {
        if self.folders.inspected.lock().get(name).is_some_and(|folder| folder.admit(name).is_ok()) {
            return Ok(());
        }
        let (sender, result) = oneshot::channel();
        self.folders.waiting.lock().entry(name.to_owned()).or_default().push(sender);
        self.folders.wake.notify_one();
        timeout_at(deadline, result).await.ok().and_then(Result::ok).unwrap_or_else(|| Err(not_inspected()))
    }

    /// What the data nodes must find in each folder.
    pub(crate) fn expected_folders(&self) -> Vec<v1::ExpectedFolder> {
        expected(&self.current_folders())
    }

    /// One sentence for each folder that some data node does not use.
    pub(crate) fn folder_problems(&self) -> Vec<String> {
        let problem = |(name, folder): (&String, &Folder)| {
            Some(format!(
                "the origin folder://{name} is not verified, so evictions have stopped: {}",
                folder.problem()?
            ))
        };
        self.folders.inspected.lock().iter().filter_map(problem).collect()
    }

    /// The namespaces with a folder origin, each with the folder's name and its recorded identity.
    fn folder_namespaces(&self) -> Vec<(NamespaceId, String, Option<String>)> {
        self.groups.directory.read(|directory| {
            let urls = directory.object_policies().filter_map(|(id, policy)| Some((id, policy.origin.as_ref()?)));
            let names = urls.filter(|(_, url)| url.kind() == OriginKind::Folder).map(|(id, url)| (id, url.container()));
            names.map(|(id, name)| (id, name.to_owned(), directory.folder_identity(name).map(str::to_owned))).collect()
        })
    }

    /// The last inspection, updated from the replicas.
    fn current_folders(&self) -> ByName<Folder> {
        let mut folders = ByName::new();
        for (namespace, name, recorded) in self.folder_namespaces() {
            let folder = folders.entry(name).or_insert_with_key(|name| {
                let inspected = self.folders.inspected.lock().get(name).cloned().unwrap_or_default();
                Folder { identity: recorded.or(inspected.identity), has_uploads: false, reports: inspected.reports }
            });
            folder.has_uploads |= folder.identity.is_none() && has_uploads(&self.groups, namespace);
        }
        folders
    }

    /// Inspects the folders until the nodes know what to expect. The new ones among `wanted` get an identity. Returns
    /// the errors of those that could not.
    async fn inspect_all(&self, folders: &mut ByName<Folder>, wanted: &[&String]) -> ByName<OriginError> {
        let live = self.live_nodes();
        let mut nodes = live.clone();
        let mut refusals = ByName::new();
        for round in 0..if folders.is_empty() { 0 } else { ROUNDS_MAX } {
            let sent = expected(folders);
            let replies = join_all(nodes.iter().map(|node| self.inspect(*node, sent.clone(), false))).await;
            let replies: BTreeMap<NodeId, Vec<Report>> =
                nodes.iter().zip(replies).filter_map(|(node, reports)| Some((*node, reports?))).collect();
            if replies.is_empty() {
                break;
            }
            nodes = replies.keys().copied().collect();
            for (index, folder) in folders.values_mut().enumerate() {
                // A mismatch stands while its node is live, but only current reports establish an identity.
                folder.reports.retain(|node, _| folder.identity.is_some() && live.contains(node));
                folder.reports.extend(replies.iter().map(|(node, reports)| (*node, reports[index].clone())));
                folder.adopt();
            }
            let mut is_created = false;
            for (name, folder) in folders.iter().filter(|(name, _)| round == 0 && wanted.contains(name)) {
                match self.create_identity(name, folder).await {
                    Ok(is_new) => is_created |= is_new,
                    Err(error) => refusals.extend([(name.clone(), error)]),
                }
            }
            if !is_created && expected(folders) == sent {
                break;
            }
        }
        refusals
    }

    /// Has one node give a new folder an identity. Returns whether the folder was new.
    async fn create_identity(&self, name: &str, folder: &Folder) -> Result<bool, OriginError> {
        let mut result = Ok(false);
        for node in folder.creators() {
            match self.inspect(node, vec![folder.expected(name)], true).await.and_then(|mut reports| reports.pop()) {
                Some(Report::Failed(error)) => result = Err(error),
                // A node that did not reply may have written one.
                Some(Report::Found { .. }) | None => return Ok(true),
            }
        }
        result
    }

    /// One report per folder; `None` if the node does not reply.
    async fn inspect(&self, node: NodeId, folders: Vec<v1::ExpectedFolder>, create: bool) -> Option<Vec<Report>> {
        let count = folders.len();
        let message = v1::InspectFoldersRequest { folders, create };
        let call = self.holders.call(node, rpc::inspect_folders(&message), Instant::now() + INSPECT_TIMEOUT);
        match call.await {
            Ok(reply) if reply.reports.len() == count => Some(reply.reports.into_iter().map(Into::into).collect()),
            _ => None,
        }
    }

    fn pause_evictions(&self, folders: &ByName<Folder>) {
        let is_paused = |name: &String| !folders.get(name).is_some_and(Folder::allows_eviction);
        let paused: BTreeSet<NamespaceId> =
            self.folder_namespaces().into_iter().filter(|(_, name, _)| is_paused(name)).map(|(id, ..)| id).collect();
        for shard in self.groups.shards.iter() {
            shard.objects.unverified.lock().clone_from(&paused);
        }
    }

    async fn record_identities(&self, folders: &ByName<Folder>) {
        let directory = &self.groups.directory;
        for (name, Folder { identity, .. }) in folders {
            if let Some(identity) = identity
                && directory.read(|state| state.folder_identity(name).is_none())
                && directory.leads().is_ok()
            {
                let command = DirectoryCommand::IdentifyFolder { name: name.clone(), identity: identity.clone() };
                if let Err(refusal) = directory.propose(command, Instant::now() + PROPOSAL_TIMEOUT).await {
                    tracing::debug!(name, %refusal, "folder identity not recorded");
                    return;
                }
            }
        }
    }
}

fn expected(folders: &ByName<Folder>) -> Vec<v1::ExpectedFolder> {
    folders.iter().map(|(name, folder)| folder.expected(name)).collect()
}

fn log_changes(before: &ByName<Folder>, after: &ByName<Folder>) {
    for (name, folder) in after {
        match (before.get(name).and_then(Folder::problem), folder.problem()) {
            (None, Some(why)) => tracing::warn!(name, why, "folder origin not verified: evictions have stopped"),
            (Some(_), None) => tracing::info!(name, "folder origin verified"),
            _ => {}
        }
    }
}

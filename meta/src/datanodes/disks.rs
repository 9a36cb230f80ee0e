//! Keeps a data node out of the cluster while it runs without the disk that holds its pages.
//!
//! An unmounted disk leaves an empty folder. Admitted on it, the node would report its pages as lost and put new ones
//! on the wrong disk. The directory's leader therefore refuses a blank journal while any shard lists a page in it.
//! The shards treat the node like any dead holder, and a restart with the disk needs no further step.
//!
//! An administrator can admit the waiting process instead. That consent is not replicated and ends with the process,
//! so it never covers a later accident. The command repeats it until the node has reported its journal.
//!
//! The disk here is that of the journal, not the disk tier. An *instance* is the random ID of one process of a data
//! node.

use crate::{calls::refusals, config::MetaConfig, groups::Groups, members::change::wait_until_applied};
use parking_lot::Mutex;
use quarry_meta_state::{Directory, Shard};
use quarry_proto::{
    refusal::Refusal,
    v1::{self, node_refused::Reason},
};
use quarry_wire::{grant::Class, ids::NodeId};
use std::{collections::BTreeMap, time::Duration};
use tokio::time::Instant;

/// A process counts as waiting for this long after a refusal. It tries again every two seconds.
const WAITING_TTL: Duration = Duration::from_secs(10);

/// The processes that this node has refused as the directory's leader.
#[derive(Default)]
pub(crate) struct MissingDisks(Mutex<BTreeMap<NodeId, Waiting>>);

#[derive(Clone, Copy)]
struct Waiting {
    instance: u64,
    missing: v1::MissingDisk,
    refused_at: Instant,
    /// Whether an administrator has given up the disk.
    is_admitted: bool,
}

impl MissingDisks {
    /// Refuses a process with a blank journal, unless it lacks no page or an administrator has admitted it.
    pub(crate) async fn check_blank(
        &self,
        config: &MetaConfig,
        groups: &Groups,
        node: NodeId,
        instance: u64,
        deadline: Instant,
    ) -> Result<(), Refusal> {
        let may_lack_pages = |directory: &Directory| {
            let has_journals = directory.namespaces().any(|it| it.policy.slab_class() == Class::Durable);
            (directory.regions_of(node).next().is_some() && !is_registered(directory, node, instance), has_journals)
        };
        let (is_returning, has_journals) =
            groups.directory.read_linearized(deadline, |directory, _| may_lack_pages(directory)).await?;
        let has_journals = has_journals || groups.shards.iter().any(|it| it.hosted.read(Shard::is_durable_enabled));
        if !is_returning || !has_journals || self.is_admitted(node, instance) {
            return Ok(());
        }
        // Lagging replicas suffice for a refusal, which spares the peers a query for each retry.
        self.refuse_if_missing(groups, node, instance)?;
        wait_until_applied(config, groups, deadline).await?;
        // Grants are counted first, because a grant can end by committing a page.
        let has_grants = groups.shards.iter().any(|shard| shard.hosted.read(|state| state.open_writes_on(node)) > 0);
        self.refuse_if_missing(groups, node, instance)?;
        if has_grants {
            let why = format!("the journal of {node} is empty, and its last process may still commit a page");
            return Err(refusals::not_ready(why, refusals::RETRY));
        }
        Ok(())
    }

    /// Records that a process of `node` is registered.
    pub(crate) fn registered(&self, node: NodeId) {
        self.0.lock().remove(&node);
    }

    /// The pages that `node` lacks, if it waits for its disk.
    pub(crate) fn of(&self, node: NodeId, now: Instant) -> Option<v1::MissingDisk> {
        self.waiting(node, now).map(|waiting| waiting.missing)
    }

    /// Serves `ForgetDisk`, by which an administrator admits the waiting process. A request with instance 0 means
    /// whichever process waits. The command repeats the call with the instance of the reply, until that is `done`.
    pub(crate) async fn forget(
        &self,
        groups: &Groups,
        request: v1::ForgetDiskRequest,
        deadline: Instant,
    ) -> Result<v1::ForgetDiskReply, Refusal> {
        let v1::ForgetDiskRequest { node, instance, abandon_durable } = request;
        let node = NodeId(node);
        let read = |it: &Directory| (it.node(node).is_some(), is_registered(it, node, instance), it.feed_position());
        let (is_known, has_joined, feed) = groups.directory.read_linearized(deadline, |it, _| read(it)).await?;
        if !is_known {
            return Err(Refusal::node_refused(
                Reason::Unknown,
                node.0,
                format_args!("there is no data node {}", node.0),
            ));
        }
        if has_joined && instance != 0 {
            let mut done = true;
            for shard in groups.shards.iter() {
                shard.catch_up(Some(feed.into()), deadline).await?;
                done &= shard.hosted.read(|state| !state.is_durable_enabled() || state.is_recovered(node));
            }
            return Ok(v1::ForgetDiskReply { instance, missing: None, done });
        }
        let waiting = self.waiting(node, Instant::now()).filter(|it| instance == 0 || instance == it.instance);
        let Some(Waiting { instance, .. }) = waiting else {
            return Err(refusals::not_ready(format!("{node} does not wait for a disk"), refusals::RETRY));
        };
        let missing = missing(groups, node);
        if missing.last > 0 && !abandon_durable {
            let why = format!("the disk of {node} has the last copy of {} durable values or orphans", missing.last);
            return Err(Refusal::node_refused(Reason::LastCopies, node.0, why));
        }
        if self.admit(node, instance) {
            tracing::warn!(%node, pages = missing.pages, last_copies = missing.last, "disk given up by an administrator");
        }
        Ok(v1::ForgetDiskReply { instance, missing: Some(missing), done: false })
    }

    fn refuse_if_missing(&self, groups: &Groups, node: NodeId, instance: u64) -> Result<(), Refusal> {
        let missing = missing(groups, node);
        if missing.pages == 0 {
            return Ok(());
        }
        self.record_refusal(node, instance, missing, Instant::now());
        let why = format!(
            "the journal of {node} is empty, but it held {} pages, {} of them without another copy: mount its disk and \
             restart the node; if the disk is gone, run raft-admin node forget-disk {}",
            missing.pages, missing.last, node.0
        );
        Err(Refusal::node_refused(Reason::MissingDisk, node.0, why))
    }

    fn record_refusal(&self, node: NodeId, instance: u64, missing: v1::MissingDisk, refused_at: Instant) {
        let mut all = self.0.lock();
        let is_admitted = all.get(&node).is_some_and(|it| it.instance == instance && it.is_admitted);
        all.insert(node, Waiting { instance, missing, refused_at, is_admitted });
    }

    fn waiting(&self, node: NodeId, now: Instant) -> Option<Waiting> {
        self.0.lock().get(&node).copied().filter(|it| now < it.refused_at + WAITING_TTL)
    }

    /// Returns whether the consent is new.
    fn admit(&self, node: NodeId, instance: u64) -> bool {
        let mut all = self.0.lock();
        let waiting = all.get_mut(&node).filter(|it| it.instance == instance);
        waiting.is_some_and(|it| !std::mem::replace(&mut it.is_admitted, true))
    }

    fn is_admitted(&self, node: NodeId, instance: u64) -> bool {
        self.0.lock().get(&node).is_some_and(|it| it.instance == instance && it.is_admitted)
    }
}

/// Whether this process of `node` has a live region. The low half of a boot id is the instance id.
fn is_registered(directory: &Directory, node: NodeId, instance: u64) -> bool {
    directory.boot_ids(node).any(|boot| boot & u128::from(u64::MAX) == u128::from(instance))
}

/// The pages on `node` in all shards, according to the local replicas.
fn missing(groups: &Groups, node: NodeId) -> v1::MissingDisk {
    let mut total = v1::MissingDisk::default();
    for held in groups.shards.iter().map(|shard| shard.hosted.read(|state| state.pages_expected_on(node))) {
        total.pages += held.pages;
        total.last += held.last;
    }
    total
}

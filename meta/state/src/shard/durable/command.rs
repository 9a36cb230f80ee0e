//! The commands of state version 7 and their outcomes.

use crate::{
    directory::Policy,
    shard::{
        GrantRequest, MoveRequest, Proposed,
        objects::{ObjectCommand, ObjectResult},
    },
};
use quarry_wire::{
    ids::{GrantId, Incarnation, NamespaceId, NodeId},
    key::Key,
    page::{Page, PageName},
    version::Version,
};
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// A command about durable values. The leader proposes one only if every member reads state version 7.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub enum DurableCommand {
    /// Raises the state to version 7, as every command of this type does.
    Enable,
    /// Grants a writer a slab of a durable namespace. The outcome is [`crate::shard::ShardOutcome::Grant`].
    Grant {
        /// The proposing meta node, recorded as the signer.
        meta: NodeId,
        /// The writer's request.
        asked: GrantRequest,
        /// Slab locations on distinct nodes.
        holders: Vec<Proposed>,
        /// The options of the slab's values.
        terms: Terms,
    },
    /// Grants a slab into which a holder copies pages. The outcome is [`crate::shard::ShardOutcome::Grant`].
    GrantLoad {
        /// The proposing meta node, recorded as the signer.
        meta: NodeId,
        /// The slab.
        asked: MoveRequest,
        /// Its location.
        holder: Proposed,
    },
    /// Allocates a grant ID without memory, which names the pages of one repair job.
    GrantRepair,
    /// One step of a node's offer dialogue.
    Report(Report),
    /// Makes repair replace the copies on a drained node, until the node serves again.
    Evacuate {
        /// The node. The command has no effect unless it is drained.
        node: NodeId,
    },
    /// Adopts or discards orphans.
    DecideOrphans {
        /// The decision for all of them.
        decision: OrphanDecision,
        /// The orphans, each decided or refused on its own.
        versions: Vec<VersionId>,
    },
    /// Makes repair replace the copies on a running node whose journal has failed or whose key is revoked.
    SetFaulty {
        /// The node.
        node: NodeId,
        /// Whether the fault persists.
        faulty: bool,
    },
    /// A command of state version 8.
    Object(Box<ObjectCommand>),
}

/// The result of a [`DurableCommand`] that grants no slab.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub enum DurableOutcome {
    /// Result of `Enable`, `Evacuate`, `SetFaulty` and a move of pages.
    Done,
    /// Result of `GrantRepair`.
    GrantRepair(GrantId),
    /// Result of `Report`: one verdict per offered page.
    Report(Result<Vec<Verdict>, StaleReport>),
    /// Result of `DecideOrphans`: one outcome per version.
    DecideOrphans(Vec<Result<(), OrphanRefusal>>),
    /// Result of `Object`.
    Object(ObjectResult),
}

/// The options of the values written under one durable grant. The leader validates their ranges.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Terms {
    /// Overrides the namespace's number of copies.
    pub copies: Option<u8>,
    /// Each value is removed this long after its commit, in log time.
    pub hold: Option<Duration>,
    /// The values are journaled only. Readers cannot resolve their slots, so these need no quarantine.
    pub bulk: bool,
}

impl Terms {
    /// The namespace's policy as these terms change it. A put that raises the copies needs at least two to commit.
    #[must_use]
    pub fn applied_to(self, policy: Policy) -> Policy {
        let Some(copies) = self.copies else { return policy };
        let least = if copies > policy.copies { policy.least.max(2) } else { policy.least.min(copies) };
        Policy { copies, least, ..policy }
    }
}

/// A node's statements about the pages of one shard. A node sends one report at a time.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Report {
    /// The node, authenticated by the leader.
    pub node: NodeId,
    /// The incarnation of its first region.
    pub incarnation: Incarnation,
    /// Increases with every report, so that a delayed offer cannot list a page that a later report withdrew.
    pub sequence: u64,
    /// Begins an inventory before this report's offers, or ends it after them.
    pub inventory: Option<InventoryStep>,
    /// Pages that the node has synced.
    pub offered: Vec<Page>,
    /// Orders that the node has carried out and synced.
    pub forgotten: Vec<PageName>,
    /// Pages that the node found damaged or missing.
    pub dropped: Vec<PageName>,
}

/// The bounds of an inventory, in which a node offers all its pages.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum InventoryStep {
    /// The node enumerates its pages after this step is applied.
    Begin,
    /// The node has lost the pages that it neither offered nor attested since `Begin`.
    End,
}

/// The shard's answer to an offered page.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Verdict {
    /// The page is listed, as a copy or as an orphan. The node keeps it until it receives an order.
    Keep,
    /// The node must forget the page and acknowledge that.
    Forget,
    /// The page's commit may still arrive. The node offers it again later.
    Undecided,
}

/// A report was ignored.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error, Serialize, Deserialize)]
#[error("the report's incarnation or sequence number is not current")]
pub struct StaleReport;

/// One version of a key.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct VersionId {
    /// Namespace of the key.
    pub namespace: NamespaceId,
    /// The key.
    pub key: Key,
    /// The version.
    pub version: Version,
}

impl From<&PageName> for VersionId {
    fn from(name: &PageName) -> Self {
        Self { namespace: name.namespace, key: name.key.clone(), version: name.version }
    }
}

/// An administrator's decision about an orphan. Both are idempotent.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum OrphanDecision {
    /// The version becomes the key's current value, with the namespace's copies and no hold.
    Adopt,
    /// The holders forget the version's pages.
    Discard,
}

/// Why an orphan was not adopted.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error, Serialize, Deserialize)]
#[non_exhaustive]
pub enum OrphanRefusal {
    /// No node has offered the version, or it was discarded.
    #[error("this version is not an orphan")]
    Unknown,
    /// The namespace was created after the backup, or is deleted.
    #[error("the restored cluster has no durable {namespace}")]
    UnknownNamespace {
        /// The namespace of the orphan.
        namespace: NamespaceId,
    },
    /// Adopting the orphan would overwrite a newer value.
    #[error("the key has the newer version {current}: discard the orphan, or delete the key first")]
    Superseded {
        /// The key's current version.
        current: Version,
    },
    /// The page would have no session or manifest.
    #[error(
        "the orphan is a page of an object that the backup does not have: to keep its bytes, adopt it with --into a \
         namespace of durable values"
    )]
    ObjectPage,
}

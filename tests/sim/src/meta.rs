//! The meta node that a call reaches. The methods are those of [`SimMeta`].

use crate::unreplicated::{self, Unreplicated};
use quarry_meta::sim::{Done, SimMeta};
use quarry_meta_state::{
    Directory, Shard,
    directory::{DirectoryCommand, DirectoryOutcome},
    shard::{
        GrantRequest, ShardCommand, ShardOutcome,
        durable::{Report, StaleReport, Terms, Testimony, Verdict},
    },
};
use quarry_proto::{confirmation::Confirmation, refusal::Refusal};
use quarry_wire::ids::{NodeId, ShardId};
use std::{cell::RefCell, collections::BTreeSet, rc::Rc, sync::Arc, time::Duration};
use tokio::time::Instant;

pub(crate) enum Meta {
    Replica(Arc<SimMeta>),
    Unreplicated(Rc<RefCell<Unreplicated>>),
}

impl Meta {
    pub(crate) fn node(&self) -> NodeId {
        match self {
            Self::Replica(meta) => meta.node(),
            Self::Unreplicated(_) => unreplicated::NODE,
        }
    }

    pub(crate) async fn propose_to_directory(
        &self,
        command: DirectoryCommand,
        deadline: Instant,
    ) -> Result<Done<DirectoryOutcome>, Refusal> {
        match self {
            Self::Replica(meta) => meta.propose_to_directory(command, deadline).await,
            Self::Unreplicated(meta) => Ok(meta.borrow_mut().apply_to_directory(command)),
        }
    }

    pub(crate) async fn propose_to_shard(
        &self,
        shard: ShardId,
        command: ShardCommand,
        deadline: Instant,
    ) -> Result<Done<ShardOutcome>, Refusal> {
        match self {
            Self::Replica(meta) => meta.propose_to_shard(shard, command, deadline).await,
            Self::Unreplicated(meta) => Ok(meta.borrow_mut().apply(shard, command)),
        }
    }

    pub(crate) async fn grant_with(
        &self,
        shard: ShardId,
        request: GrantRequest,
        terms: Option<Terms>,
        avoid: &BTreeSet<NodeId>,
        deadline: Instant,
    ) -> Result<Done<ShardOutcome>, Refusal> {
        match self {
            Self::Replica(meta) => meta.grant_with(shard, request, terms, avoid, deadline).await,
            Self::Unreplicated(meta) => Ok(meta.borrow_mut().grant(shard, request, terms.unwrap_or_default(), avoid)),
        }
    }

    pub(crate) async fn report(
        &self,
        shard: ShardId,
        report: Report,
        testimony: Option<Testimony>,
        deadline: Instant,
    ) -> Result<Result<Vec<Verdict>, StaleReport>, Refusal> {
        match self {
            Self::Replica(meta) => meta.report(shard, report, testimony, deadline).await,
            Self::Unreplicated(meta) => Ok(meta.borrow_mut().report(shard, report, testimony)),
        }
    }

    pub(crate) async fn resolve<R>(
        &self,
        shard: ShardId,
        wanted: Duration,
        confirmation: Confirmation,
        deadline: Instant,
        read: impl FnOnce(&Shard) -> R,
    ) -> Result<(R, Duration), Refusal> {
        match self {
            Self::Replica(meta) => meta.resolve_with(shard, wanted, confirmation, deadline, read).await,
            Self::Unreplicated(meta) => Ok((read(meta.borrow_mut().leased(shard, wanted)), wanted)),
        }
    }

    pub(crate) fn read_shard<R>(&self, shard: ShardId, read: impl FnOnce(&Shard) -> R) -> R {
        match self {
            Self::Replica(meta) => meta.read_shard(shard, read),
            Self::Unreplicated(meta) => read(&meta.borrow().shards[&shard]),
        }
    }

    pub(crate) fn read_directory<R>(&self, read: impl FnOnce(&Directory) -> R) -> R {
        match self {
            Self::Replica(meta) => meta.read_directory(read),
            Self::Unreplicated(meta) => read(&meta.borrow().directory),
        }
    }
}

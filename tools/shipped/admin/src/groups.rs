//! Calls that act on the Raft groups: their leaders, their log and their state version.

use crate::{CallError, call, members};
use quarry_proto::{rpc, v1};
use quarry_trust::{Expect, Trust};
use std::time::Duration;

/// Transfers the leadership of `group` from the meta node at `address` to node `to`. Returns once `to` leads.
///
/// # Errors
/// [`CallError`].
pub async fn transfer_leader(
    trust: &Trust,
    address: &str,
    group: u32,
    to: u64,
    deadline: Duration,
) -> Result<v1::TransferLeaderReply, CallError> {
    call(trust, Expect::META, address, rpc::transfer_leader(&v1::TransferLeaderRequest { group, to }), deadline).await
}

/// Makes the meta node at `address` transfer its surplus leaderships. The reply lists the attempts.
///
/// # Errors
/// [`CallError`].
pub async fn balance_leaders(
    trust: &Trust,
    address: &str,
    deadline: Duration,
) -> Result<v1::BalanceLeadersReply, CallError> {
    call(trust, Expect::META, address, rpc::balance_leaders(&v1::BalanceLeadersRequest {}), deadline).await
}

/// Drains the meta node at `address` of leaderships, or ends the drain. The reply lists the groups it still leads.
///
/// # Errors
/// [`CallError`].
pub async fn drain(trust: &Trust, address: &str, undo: bool, deadline: Duration) -> Result<v1::DrainReply, CallError> {
    call(trust, Expect::META, address, rpc::drain(&v1::DrainRequest { undo }), deadline).await
}

/// Commits a no-op entry in `group`, which the node at `address` must lead.
///
/// # Errors
/// [`CallError`].
pub async fn stamp(trust: &Trust, address: &str, group: u32, deadline: Duration) -> Result<(), CallError> {
    call(trust, Expect::META, address, rpc::stamp(&v1::StampRequest { group }), deadline).await.map(drop)
}

/// Raises the cluster to the newest state version and returns that version. Idempotent.
///
/// # Errors
/// A permanent [`CallError`] immediately, such as for a meta node of an older build, otherwise the last error at the
/// deadline.
pub async fn finish_upgrade(trust: &Trust, metas: &[String], deadline: Duration) -> Result<u32, CallError> {
    let reply =
        members::call_directory_leader(trust, metas, rpc::finish_upgrade(&v1::FinishUpgradeRequest {}), deadline);
    Ok(reply.await?.state_version)
}

//! The current meta nodes and their status, for commands that call the shards.

use crate::ClusterArgs;
use quarry_admin as admin;
use quarry_admin::{durability::Durability, durable::DurableShard};
use quarry_proto::v1;
use quarry_tools_common::exit::{Failure, Format};
use quarry_trust::Trust;
use std::{collections::BTreeSet, time::Duration};

/// The status replies of the meta nodes at the start of a command, and the means to make further calls.
pub(crate) struct ClusterStatus {
    pub(crate) trust: Trust,
    pub(crate) metas: Vec<String>,
    /// The client that calls the shards' leaders.
    pub(crate) durability: Durability,
    /// Invariant: not empty, so that an unreachable cluster is never mistaken for one without durable values.
    replies: Vec<v1::StatusReply>,
}

impl ClusterStatus {
    pub(crate) async fn fetch(target: &ClusterArgs) -> Result<Self, Failure> {
        let (named, trust) = crate::configured_metas(target)?;
        let (metas, replies) = fetch_replies(&trust, &named, target.timeout).await?;
        let durability = Durability::new(trust.clone(), metas.clone(), target.timeout);
        Ok(Self { trust, metas, durability, replies })
    }

    /// The number of shards.
    pub(crate) fn shards(&self) -> u32 {
        self.replies.iter().flat_map(|it| &it.groups).map(|it| it.group).max().unwrap_or(0)
    }

    pub(crate) fn durable_shards(&self) -> Vec<DurableShard<'_>> {
        DurableShard::all(&self.replies)
    }

    /// Warns if the replies may be outdated.
    pub(crate) fn warn_of_lag(&self, format: Format) {
        admin::lag::warn(&admin::lag::unconfirmed_groups(&Vec::from_iter(&self.replies)), format);
    }

    /// Warns if a data node is dead or has not reported its journal yet, which may hold further orphans.
    pub(crate) fn warn_of_unreported_journals(&self, format: Format) {
        let shards = self.durable_shards();
        let recovering = shards.iter().flat_map(|it| it.status.recovering.iter().copied());
        let dead = self.replies.iter().flat_map(|it| &it.data_nodes).filter(|it| !it.alive && self.is_holder(it.node));
        let nodes: BTreeSet<u64> = recovering.chain(dead.map(|it| it.node)).collect();
        if !shards.is_empty() && !nodes.is_empty() {
            let warning = format!(
                "the data nodes {nodes:?} have not reported their journals, which may hold more or newer orphans: repeat the command when raft-admin status shows none as dead or recovering"
            );
            admin::lag::print_warning(&warning, format);
        }
    }

    /// Whether `node` is a known data node that is not decommissioned.
    pub(crate) fn is_holder(&self, node: u64) -> bool {
        let rows = || self.replies.iter().flat_map(|it| &it.data_nodes).filter(|it| it.node == node);
        rows().next().is_some() && rows().all(|it| it.standing() != v1::Standing::Decommissioned)
    }
}

async fn fetch_replies(
    trust: &Trust,
    named: &[String],
    timeout: Duration,
) -> Result<(Vec<String>, Vec<v1::StatusReply>), Failure> {
    // The short timeout keeps one hung meta node from delaying the command. The full one applies only if no majority
    // has answered.
    let (mut metas, mut answers) = admin::status_of_present(trust, named, admin::PROBE_TIMEOUT.min(timeout)).await;
    if answers.iter().flatten().count() * 2 <= answers.len() {
        (metas, answers) = admin::status_of_present(trust, named, timeout).await;
    }
    admin::check_permitted(&answers)?;
    admin::require_reply(&answers)?;
    Ok((metas, answers.into_iter().flatten().collect()))
}

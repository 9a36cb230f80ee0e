//! The current meta nodes and their status, for commands that call the shards with durable values.

use crate::ClusterArgs;
use quarry::{
    admin::{self, durability::Durability, durable::DurableShard},
    exit::{Failure, Format},
};
use quarry_proto::v1;
use quarry_trust::Trust;
use std::time::Duration;

pub(crate) struct Survey {
    pub(crate) trust: Trust,
    pub(crate) metas: Vec<String>,
    pub(crate) durability: Durability,
    /// Invariant: not empty, so that an unreachable cluster is never mistaken for one without durable values.
    replies: Vec<v1::StatusReply>,
}

impl Survey {
    pub(crate) async fn take(target: &ClusterArgs) -> Result<Self, Failure> {
        let (named, trust) = crate::configured_metas(target)?;
        let (metas, replies) = fetch(&trust, &named, target.timeout).await?;
        let durability = Durability::new(trust.clone(), metas.clone(), target.timeout);
        Ok(Self { trust, metas, durability, replies })
    }

    pub(crate) fn durable_shards(&self) -> Vec<DurableShard<'_>> {
        DurableShard::all(&self.replies)
    }

    /// Warns if the replies may be outdated.
    pub(crate) fn warn_of_lag(&self, format: Format) {
        admin::lag::warn(&admin::lag::unconfirmed_groups(&Vec::from_iter(&self.replies)), format);
    }

    /// Whether `node` is a known data node that is not decommissioned.
    pub(crate) fn is_holder(&self, node: u64) -> bool {
        let rows = || self.replies.iter().flat_map(|it| &it.data_nodes).filter(|it| it.node == node);
        rows().next().is_some() && rows().all(|it| it.standing() != v1::Standing::Decommissioned)
    }
}

async fn fetch(
    trust: &Trust,
    named: &[String],
    timeout: Duration,
) -> Result<(Vec<String>, Vec<v1::StatusReply>), Failure> {
    // The short timeout keeps one hung meta node from delaying the command.
    let (mut metas, mut answers) = admin::status_of_present(trust, named, admin::PROBE_TIMEOUT.min(timeout)).await;
    if answers.iter().flatten().count() * 2 <= answers.len() {
        (metas, answers) = admin::status_of_present(trust, named, timeout).await;
    }
    admin::check_permitted(&answers)?;
    admin::require_reply(&answers)?;
    Ok((metas, answers.into_iter().flatten().collect()))
}

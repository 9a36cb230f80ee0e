//! Answers `Describe`, from which a client learns the cluster's meta nodes, the groups' leaders and the directory's
//! changes. Any meta node answers from its local replicas.

use crate::{config::MetaConfig, groups::Groups, service::messages};
use quarry_proto::{refusal::Refusal, v1};

pub(super) fn describe(
    config: &MetaConfig,
    groups: &Groups,
    request: v1::DescribeRequest,
) -> Result<v1::DescribeReply, Refusal> {
    groups.ensure_bootstrapped()?;
    let (generation, shards) = groups.directory.read(|directory| (directory.generation(), directory.shards()));
    Ok(v1::DescribeReply {
        cluster: config.cluster.0.to_vec().into(),
        generation: generation.0,
        shards,
        groups: messages::group_infos(groups),
        changes: messages::changes_since(groups, request.seen),
        metas: messages::metas(groups),
    })
}

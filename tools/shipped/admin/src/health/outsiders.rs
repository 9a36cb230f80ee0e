//! Diagnoses nodes that run but take no part in the cluster, and suggests a fix.

use quarry_proto::v1::{RefusedStart, Standing, StatusReply};
use quarry_wire::ids::NodeId;

const NEW_NUMBER: &str = "stop it, or give it a new number and an empty data folder \
                          (quarry keys node, or for a pod quarry cluster files --kubernetes --replace POD)";

/// Explains why the sender of `reply` takes no part in the cluster, given all `replies`. `None` if it takes part.
#[must_use]
pub fn outsider_advice(reply: &StatusReply, replies: &[&StatusReply]) -> Option<String> {
    let node = NodeId(reply.node);
    if reply.removed {
        return Some(format!("{node} was removed from the cluster: stop it"));
    }
    // A node that belongs to a cluster is an outsider only if a restore or recovery has left it in an old generation.
    if !reply.cluster.is_empty() {
        let same_cluster = replies.iter().filter(|other| other.cluster == reply.cluster);
        let newer = same_cluster.map(|other| other.generation).max().filter(|newest| *newest > reply.generation);
        return newer.map(|newer| quarry_meta::old_generation_advice(node, reply.generation, newer));
    }
    if replies.iter().any(|other| other.retired.contains(&reply.node)) {
        return Some(format!("{node} runs under a retired number: {NEW_NUMBER} and run raft-admin member add"));
    }
    let cluster_exists = replies.iter().any(|other| !other.cluster.is_empty());
    let is_member = replies.iter().flat_map(|other| &other.groups).any(|group| group.members.contains(&reply.node));
    Some(match (cluster_exists, is_member) {
        // `unmarked_folder` is set while no roster has marked the node's folder. A member with such a folder has lost
        // its original one.
        (true, true) if reply.unmarked_folder.is_empty() => format!("{node} has not received the log yet"),
        (true, true) => quarry_meta::lost_folder_advice(node),
        (true, false) => format!("{node} is not a member of the cluster: add it with raft-admin member add"),
        (false, _) => format!(
            "{node} belongs to no cluster yet: a new cluster needs raft-admin bootstrap; \
             if the node lost its data folder, start the others and use raft-admin member replace"
        ),
    })
}

/// Describes the data nodes that were started with resized memory or under a retired number, unless another live node
/// has taken their address since. Earlier leaders of the `directory` may have seen the latest attempt.
pub(super) fn refused_starts(directory: &StatusReply, replies: &[&StatusReply]) -> Vec<String> {
    let mut starts: Vec<&RefusedStart> = replies.iter().flat_map(|reply| &reply.refused_starts).collect();
    starts.sort_by_key(|start| (start.node, start.age_ms));
    starts.dedup_by_key(|start| start.node);
    let nodes = &directory.data_nodes;
    starts.retain(|start| !nodes.iter().any(|it| it.alive && it.node != start.node && it.address == start.address));

    let describe = |RefusedStart { node, address, age_ms }: &RefusedStart| {
        let age = age_ms / 1_000;
        // A number that is still in use is reported only for the size of a region.
        if nodes.iter().any(|it| it.node == *node && it.standing() != Standing::Decommissioned) {
            return format!(
                "data node {node} at {address} was refused {age} s ago, because its memory.region_bytes has changed: \
                 restore the size that its log names, or replace the node"
            );
        }
        format!("data node {node} at {address} tried to join under a retired number {age} s ago: {NEW_NUMBER}")
    };
    starts.into_iter().map(describe).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::reply;

    #[test]
    fn a_refused_start_is_reported_once_until_another_node_serves_at_its_address() {
        let refused = |age_ms| vec![RefusedStart { node: 103, address: "pod-2:7500".to_owned(), age_ms }];
        let earlier = StatusReply { refused_starts: refused(90_000), ..reply(2, "follower", 3, 1) };
        let mut leader = StatusReply { refused_starts: refused(4_000), ..reply(1, "leader", 3, 1) };
        let found = refused_starts(&leader, &[&earlier, &leader]);
        assert!(found.len() == 1 && found[0].contains("4 s ago"), "{found:?}");
        leader.data_nodes[0].address = "pod-2:7500".to_owned();
        assert!(refused_starts(&leader, &[&earlier, &leader]).is_empty());
    }

    #[test]
    fn a_resized_node_is_reported_even_if_its_other_regions_serve() {
        let mut leader = reply(1, "leader", 3, 1);
        let node = leader.data_nodes[0].clone();
        leader.refused_starts = vec![RefusedStart { node: node.node, address: node.address, age_ms: 0 }];
        assert!(node.alive && refused_starts(&leader, &[&leader])[0].contains("memory.region_bytes has changed"));
    }

    #[test]
    fn a_bootstrap_is_advised_only_while_no_node_has_a_cluster() {
        let leader = reply(1, "leader", 3, 1);
        let empty = |node| StatusReply { node, unmarked_folder: vec![7; 16].into(), ..Default::default() };
        let beside_leader = |it: StatusReply| outsider_advice(&it, &[&leader, &it]).unwrap();
        assert_eq!(outsider_advice(&leader, &[&leader]), None);
        assert!(outsider_advice(&empty(3), &[&empty(3)]).unwrap().contains("raft-admin bootstrap"));
        assert!(beside_leader(empty(3)).contains("raft-admin member replace 3 NEW HOST:PORT"));
        assert!(beside_leader(empty(4)).ends_with("raft-admin member add"));
        assert_eq!(beside_leader(StatusReply { node: 3, ..Default::default() }), "node-3 has not received the log yet");
    }
}

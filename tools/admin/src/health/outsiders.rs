//! Diagnoses meta nodes that reply but take no part in the cluster, and suggests a fix.

use quarry_proto::v1::StatusReply;
use quarry_wire::ids::NodeId;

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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::reply;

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

//! Warns when a command shows the state of a meta node that may lag.
//!
//! The commands that inspect a cluster also work without a leader, because a recovery needs them.

use crate::leader_of;
use quarry_proto::v1;
use quarry_tools_common::{exit::Format, stderr};
use serde_json::json;
use std::collections::BTreeSet;

/// Warns that the output about `groups` may be outdated. Prints nothing if there are none.
pub fn warn(groups: &[u32], format: Format) {
    let names = groups.iter().map(u32::to_string).collect::<Vec<_>>().join(", ");
    let subject = match groups {
        [] => return,
        [_] => format!("group {names} has"),
        _ => format!("groups {names} have"),
    };
    let warning = format!("{subject} no confirmed leader, so this output may be outdated; see raft-admin health");
    print_warning(&warning, format);
}

/// Prints a warning to standard error.
pub fn print_warning(warning: &str, format: Format) {
    match format {
        Format::Json => stderr::line(json!({ "warning": warning })),
        Format::Text => stderr::line(format_args!("warning: {warning}")),
    }
}

/// The groups for which `replies` show no leader with a majority of voters in its term. A node's own claim is not
/// enough, because a deposed leader may still report that it leads.
#[must_use]
pub fn unconfirmed_groups(replies: &[&v1::StatusReply]) -> Vec<u32> {
    let groups: BTreeSet<u32> = replies.iter().flat_map(|reply| &reply.groups).map(|it| it.group).collect();
    groups.into_iter().filter(|group| !has_confirmed_leader(replies, *group)).collect()
}

fn has_confirmed_leader(replies: &[&v1::StatusReply], group: u32) -> bool {
    let replica = |node: u64| {
        let reply = replies.iter().find(|reply| reply.node == node)?;
        Some((reply.generation, reply.groups.iter().find(|it| it.group == group)?))
    };
    let leader = leader_of(replies.iter().copied(), group).and_then(|node| replica(node.0));
    let Some((generation, leader)) = leader else { return false };
    let voters = || leader.members.iter().filter(|node| !leader.learners.contains(node));
    let follows = |node: &&u64| replica(**node).is_some_and(|(of, it)| (of, it.term) == (generation, leader.term));
    2 * voters().filter(follows).count() > voters().count()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::reply;

    #[test]
    fn a_leader_is_confirmed_by_a_majority_in_its_term() {
        let (leader, follower) = (reply(1, "leader", 3, 1), reply(2, "follower", 3, 1));
        assert!(unconfirmed_groups(&[&leader, &follower]).is_empty());
        assert_eq!(unconfirmed_groups(&[&leader]), [0, 1]);
        assert_eq!(unconfirmed_groups(&[&leader, &reply(2, "follower", 4, 3)]), [0, 1]);
        assert_eq!(unconfirmed_groups(&[&follower, &reply(3, "follower", 3, 1)]), [0, 1]);
    }
}

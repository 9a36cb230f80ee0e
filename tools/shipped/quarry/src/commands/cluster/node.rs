//! A node of a deployment, and the places of its files.

use super::address::Address;
use quarry_tools_common::member::Member;
use quarry_wire::certificate::Role;
use std::collections::BTreeMap;

/// These two folders have a subfolder for each node of a host. The systemd units name them too.
pub(super) const CONFIG_ROOT: &str = "/etc/quarry";
pub(super) const DATA_ROOT: &str = "/var/lib/quarry";

pub(super) const CLUSTER_FILE: &str = "cluster.toml";
pub(super) const CONFIG_FILE: &str = "config.toml";

/// A node for which files are made.
pub(super) struct Node {
    pub(super) member: Member,
    /// Only a data node without a configuration has none.
    pub(super) address: Option<Address>,
    /// The text of its `config.toml`. `None` for a container, whose manifest configures it.
    pub(super) config: Option<String>,
}

pub(super) const fn role_of(member: Member) -> Role {
    match member {
        Member::Meta(_) => Role::Meta,
        Member::Data(_) => Role::DataNode,
    }
}

/// Reads a name such as `meta-1`.
pub(super) fn parse_name(name: &str) -> Result<Member, String> {
    match name.split_once('-') {
        Some(("meta", number)) => Ok(Member::Meta(parse_number(number)?)),
        Some(("data", number)) => Ok(Member::Data(parse_number(number)?)),
        _ => Err("a node's name must be meta-NUMBER or data-NUMBER; settings go under [meta] or [data]".to_owned()),
    }
}

/// Reads a node's number, which must fit into the signed integers of TOML.
pub(super) fn parse_number(text: &str) -> Result<u64, String> {
    match text.parse::<i64>() {
        Ok(number @ 1..) => Ok(number.unsigned_abs()),
        Ok(_) | Err(_) => Err(format!("a node's number must be 1 or more, found {text:?}")),
    }
}

/// Refuses nodes that cannot form one cluster.
pub(super) fn check_together(nodes: &[Node]) -> Result<(), String> {
    if !nodes.iter().any(|node| matches!(node.member, Member::Meta(_))) {
        return Err("a cluster needs a meta node, and should have three".to_owned());
    }
    let mut numbers = BTreeMap::new();
    let mut addresses = BTreeMap::new();
    for Node { member, address, .. } in nodes {
        if let Some(other) = numbers.insert(member.node(), member) {
            return Err(format!("{other} and {member} have the same number: each node needs its own"));
        }
        if let Some(address) = address
            && let Some(other) = addresses.insert(address.to_string(), member)
        {
            return Err(format!("{other} and {member} have the same address, {address}"));
        }
    }
    Ok(())
}

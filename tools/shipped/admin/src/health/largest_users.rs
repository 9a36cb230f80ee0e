//! Names the namespace that uses most of a full resource. No I/O.
//!
//! Full memory is the normal state of a cache, so it is reported only if eviction cannot free it.

use crate::durable;
use quarry_proto::v1::{self, Footprint};
use quarry_tools_common::{machine::size, output::plural};
use quarry_wire::limits::LOOKUP_MEMORY_PERCENT;
use std::collections::BTreeSet;

/// Without eviction, memory is full from this share on.
const FULL_PERCENT: u64 = 90;

/// One warning for each full resource. `directory` is the status of the directory's leader.
pub(super) fn warnings(directory: &v1::StatusReply, all: &[Footprint]) -> Vec<String> {
    [memory(directory, all), journals(&directory.data_nodes, all)].into_iter().flatten().collect()
}

fn memory(directory: &v1::StatusReply, all: &[Footprint]) -> Option<String> {
    let alive: BTreeSet<u64> = directory.data_nodes.iter().filter(|it| it.alive).map(|it| it.node).collect();
    let regions = directory.space.iter().filter(|row| row.region.is_some_and(|region| alive.contains(&region.node)));
    let capacity: u64 = regions.map(|row| row.total_bytes).sum();

    let held: u64 = all.iter().map(|it| it.held_by_pins_bytes).sum();
    if held > capacity / 100 * LOOKUP_MEMORY_PERCENT {
        let (_, user) = largest(all, |it| it.held_by_pins_bytes)?;
        let problem = format!("pins keep {} of {} of memory from eviction", size(held), size(capacity));
        return Some(format!("{problem}; {user}: have its clients release pins, and give it a quota"));
    }

    let used: u64 = all.iter().map(|it| it.memory_bytes).sum();
    if directory.eviction_off && used > capacity / 100 * FULL_PERCENT {
        let (_, user) = largest(all, |it| it.memory_bytes)?;
        return Some(format!("memory is nearly full, and eviction is off; {user}: delete values, or add data nodes"));
    }
    None
}

fn journals(nodes: &[v1::DataNodeStatus], all: &[Footprint]) -> Option<String> {
    let full_shares = nodes.iter().filter(|it| it.alive && it.unuploaded_share_full).count();
    if full_shares > 0 {
        let (footprint, user) = largest(all, |it| it.unuploaded_bytes)?;
        let remedy = remedy(footprint, "persist or delete its objects, or wait for their uploads");
        let journals = plural(full_shares, "journal");
        return Some(format!("objects that are not uploaded fill their share of {journals}; {user}: {remedy}"));
    }

    if durable::journals(nodes).any(|(_, journal)| durable::is_nearly_full(journal)) {
        let (footprint, user) = largest(all, |it| it.journal_bytes)?;
        let remedy = remedy(footprint, "delete some of its keys, and give it a quota");
        return Some(format!("journal space is short; {user}: {remedy}"));
    }
    None
}

/// The namespace with the most `bytes`, and a clause that names it.
fn largest(all: &[Footprint], bytes: fn(&Footprint) -> u64) -> Option<(&Footprint, String)> {
    let user = all.iter().filter(|it| bytes(it) > 0).max_by_key(|it| bytes(it))?;
    Some((user, format!("the largest user is namespace {} with {}", user.name, size(bytes(user)))))
}

/// Open uploads come first, because no listing of keys shows them.
fn remedy(user: &Footprint, otherwise: &str) -> String {
    if user.open_upload_bytes == 0 {
        return otherwise.to_owned();
    }
    format!(
        "it has {} in {}; list them with quarry multipart ls quarry://{}, and abort the abandoned ones",
        size(user.open_upload_bytes),
        plural(user.open_uploads, "open multipart upload"),
        user.name,
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_full_resource_names_its_own_largest_user() {
        let all = [
            Footprint { name: "cache".to_owned(), memory_bytes: 990, held_by_pins_bytes: 750, ..Default::default() },
            Footprint { name: "kept".to_owned(), journal_bytes: 600, ..Default::default() },
            Footprint { name: "due".to_owned(), journal_bytes: 300, unuploaded_bytes: 300, ..Default::default() },
        ];
        let region = Some(v1::RegionId { node: 101, index: 0 });
        let mut status = crate::tests::reply(1, "leader", 1, 1);
        status.space.push(v1::SpaceStatus { region, total_bytes: 1_000, ..Default::default() });
        assert!(warnings(&status, &all).is_empty(), "a full cache is normal");

        status.eviction_off = true;
        assert!(warnings(&status, &all)[0].contains("namespace cache"));
        status.data_nodes[0].journal = Some(v1::JournalStatus { capacity_bytes: 1_000, ..Default::default() });
        assert!(warnings(&status, &all)[1].contains("namespace kept"));
        status.data_nodes[0].unuploaded_share_full = true;
        assert!(warnings(&status, &all)[1].contains("namespace due"));
    }
}

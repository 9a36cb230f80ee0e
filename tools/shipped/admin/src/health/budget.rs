//! Judges the use of the metadata budget. A cache that evicts for it still works, so only refusals degrade a cluster.

use super::{Health, State};
use quarry_proto::v1;
use quarry_tools_common::machine::size;
use std::collections::BTreeSet;

impl Health {
    pub(super) fn judge_budget(&mut self, shards: &[v1::MetadataStatus]) {
        let Some(fullest) = shards.iter().max_by_key(|shard| shard.record_bytes) else { return };
        let remedy = format!(
            "give the meta nodes more memory or a larger metadata.budget, beginning with meta node {}",
            fullest.smallest_voter
        );
        if fullest.is_near {
            let usage = format!(
                "the metadata of shard {} takes {} of its budget of {} for records, and namespace {:?} has the most ({})",
                fullest.shard,
                size(fullest.record_bytes),
                size(fullest.record_bytes_max),
                fullest.largest,
                size(fullest.largest_bytes)
            );
            if let Some(full) = names(shards.iter().flat_map(|shard| &shard.full)) {
                self.add(
                    State::Degraded,
                    format!("{usage}: there is no capacity for more in {full}; delete data, or {remedy}"),
                );
            } else {
                self.note(format!("{usage}: near the budget, caches evict and other writes are refused; {remedy}"));
            }
        }
        if let Some(paced) = names(shards.iter().flat_map(|shard| &shard.paced)) {
            self.note(format!(
                "writes to {paced} are slowed, because the metadata budget must keep their outcomes: {remedy}"
            ));
        }
    }
}

/// Lists namespaces once each; `None` if there are none.
fn names<'a>(namespaces: impl Iterator<Item = &'a String>) -> Option<String> {
    let quoted: BTreeSet<String> = namespaces.map(|name| format!("{name:?}")).collect();
    if quoted.is_empty() { None } else { Some(Vec::from_iter(quoted).join(", ")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_near_budget_warns_and_only_a_full_one_degrades() {
        for (full, state, text) in [
            (vec![], State::Healthy, "caches evict"),
            (vec!["logs".to_owned()], State::Degraded, "no capacity for more in \"logs\""),
        ] {
            let mut health = Health { state: State::Healthy, problems: Vec::new() };
            let near =
                v1::MetadataStatus { full, is_near: true, record_bytes: 1, smallest_voter: 2, ..Default::default() };
            health.judge_budget(&[near, v1::MetadataStatus::default()]);
            let [problem] = &health.problems[..] else { panic!("{health:?}") };
            assert!(health.state == state && problem.contains(text) && problem.contains("meta node 2"), "{health:?}");
        }
    }
}

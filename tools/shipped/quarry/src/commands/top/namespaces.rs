//! The namespaces in `quarry top`: who uses the memory, and whether the cache helps.

use quarry_proto::v1;
use serde::Serialize;
use std::{cmp::Reverse, collections::BTreeMap};

/// The counts of each meta node that has answered.
pub(super) type Counts = BTreeMap<u64, Vec<v1::NamespaceUse>>;

/// One namespace, summed over the meta nodes.
#[derive(PartialEq, Debug, Serialize)]
pub(super) struct Row {
    pub(super) name: String,
    pub(super) used_bytes: u64,
    pub(super) lookups_per_second: f64,
    /// Between the two readings; `None` without lookups.
    pub(super) hit_rate: Option<f64>,
    /// Since the meta nodes started.
    pub(super) total_hit_rate: Option<f64>,
    pub(super) limited_lookups_per_second: f64,
    pub(super) stored_bytes_per_second: f64,
    pub(super) evicted_bytes_per_second: f64,
    /// The mean time since the victims' last use; `None` without victims.
    pub(super) victim_age_seconds: Option<f64>,
}

/// The largest namespace first. A meta node counts for rates only if it is in both readings.
#[expect(clippy::cast_precision_loss, reason = "rates need few digits")]
pub(super) fn rows(before: &Counts, now: &Counts, seconds: f64) -> Vec<Row> {
    let mut by_name: BTreeMap<&str, Vec<(u64, &v1::NamespaceUse)>> = BTreeMap::new();
    for (node, uses) in now {
        uses.iter().for_each(|it| by_name.entry(&it.name).or_default().push((*node, it)));
    }
    let row = |(name, uses): (&str, Vec<(u64, &v1::NamespaceUse)>)| {
        let total = |of: fn(&v1::NamespaceUse) -> u64| uses.iter().map(|(_, it)| of(it)).sum::<u64>();
        let added = |of: fn(&v1::NamespaceUse) -> u64| {
            // This is `None` if the meta node was not in the earlier reading. A namespace that is new since then counts
            // from 0.
            let earlier = |node| Some(before.get(node)?.iter().find(|it| it.name == name).map_or(0, of));
            uses.iter().filter_map(|(node, it)| Some(of(it).saturating_sub(earlier(node)?))).sum::<u64>()
        };
        let ratio = |part: u64, whole: u64| if whole > 0 { Some(part as f64 / whole as f64) } else { None };
        Row {
            name: name.to_owned(),
            used_bytes: total(|it| it.used_bytes),
            lookups_per_second: added(|it| it.lookups) as f64 / seconds,
            hit_rate: ratio(added(|it| it.hits), added(|it| it.lookups)),
            total_hit_rate: ratio(total(|it| it.hits), total(|it| it.lookups)),
            limited_lookups_per_second: added(|it| it.limited_lookups) as f64 / seconds,
            stored_bytes_per_second: added(|it| it.stored_bytes) as f64 / seconds,
            evicted_bytes_per_second: added(|it| it.evicted_bytes) as f64 / seconds,
            victim_age_seconds: ratio(added(|it| it.victim_age_ms), 1_000 * added(|it| it.victims)),
        }
    };
    let mut rows: Vec<Row> = by_name.into_iter().map(row).collect();
    rows.sort_by_key(|row| Reverse(row.used_bytes));
    rows
}

#[cfg(test)]
mod tests {
    use super::*;

    fn kv(lookups: u64, hits: u64) -> Vec<v1::NamespaceUse> {
        vec![v1::NamespaceUse { name: "kv".to_owned(), used_bytes: 10, lookups, hits, ..Default::default() }]
    }

    #[test]
    fn a_node_that_returns_or_restarts_makes_no_spike() {
        let before = Counts::from([(1, kv(100, 10)), (2, kv(900, 900))]);
        let now = Counts::from([(1, kv(300, 60)), (2, kv(0, 0)), (3, kv(700, 440))]);
        let [row] = &rows(&before, &now, 2.0)[..] else { panic!("one namespace") };
        assert_eq!((row.used_bytes, row.lookups_per_second), (30, 100.0));
        assert_eq!((row.hit_rate, row.total_hit_rate, row.victim_age_seconds), (Some(0.25), Some(0.5), None));
    }
}

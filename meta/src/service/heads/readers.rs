//! The readers of heads that one leader has heard from. No I/O, and the time is an argument.
//!
//! Readers renew their entries, so the table is not replicated. A new leader instead says for [`READER_TTL`] that it may
//! lack some. Keeps *Holds hold*.

use quarry_proto::v1;
use quarry_wire::{
    ids::{NamespaceId, WriterId},
    limits::{READER_TTL, READERS_PER_NAMESPACE_MAX},
    units::millis,
};
use std::{cmp::Reverse, collections::BTreeMap, time::Duration};
use tokio::time::Instant;

/// How often expired entries are freed.
const SWEEP_PERIOD: Duration = Duration::from_secs(1);

/// Names a reader within a namespace.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct ReaderId {
    pub(super) head: String,
    pub(super) owner: WriterId,
    pub(super) number: u64,
}

struct Entry {
    reader: v1::HeadReader,
    expires: Instant,
    /// When this leader first heard from it.
    since: Instant,
}

/// The readers of one term.
pub(super) struct Readers {
    began: Instant,
    /// The last revision of any head when the table began.
    inherited_revision: u64,
    swept: Instant,
    by_namespace: BTreeMap<NamespaceId, BTreeMap<ReaderId, Entry>>,
}

impl Readers {
    pub(super) const fn new(now: Instant, inherited_revision: u64) -> Self {
        Self { began: now, inherited_revision, swept: now, by_namespace: BTreeMap::new() }
    }

    /// Adds or renews a reader. Returns false if the namespace has too many others.
    pub(super) fn record(
        &mut self,
        now: Instant,
        namespace: NamespaceId,
        id: ReaderId,
        reader: v1::HeadReader,
    ) -> bool {
        if now >= self.swept + SWEEP_PERIOD {
            self.swept = now;
            self.by_namespace.values_mut().for_each(|entries| entries.retain(|_, entry| now < entry.expires));
            self.by_namespace.retain(|_, entries| !entries.is_empty());
        }
        let entries = self.by_namespace.entry(namespace).or_default();
        let fits = entries.len() < READERS_PER_NAMESPACE_MAX || entries.contains_key(&id);
        if fits {
            let since = entries.get(&id).map_or(now, |entry| entry.since);
            entries.insert(id, Entry { reader, expires: now + READER_TTL, since });
        }
        fits
    }

    pub(super) fn remove(&mut self, namespace: NamespaceId, id: &ReaderId) {
        if let Some(entries) = self.by_namespace.get_mut(&namespace) {
            entries.remove(id);
        }
    }

    /// The readers of one head. Equal holds appear once. A restarted server comes before the entry of its last run.
    pub(super) fn list(&self, now: Instant, namespace: NamespaceId, head: &str) -> v1::ListReadersReply {
        let entries = self.by_namespace.get(&namespace).into_iter().flatten();
        let live = entries.filter(|(id, entry)| id.head == head && now < entry.expires);
        let mut live = Vec::from_iter(live.map(|(_, entry)| entry));
        live.sort_by_key(|&entry| {
            let reader = &entry.reader;
            (&reader.server, reader.server.is_empty().then_some(reader.version), Reverse(entry.since))
        });
        let mut readers = Vec::from_iter(live.into_iter().map(|entry| entry.reader.clone()));
        readers.dedup_by(|one, other| one.server.is_empty() && one == other);

        let unsure_for = (self.began + READER_TTL).saturating_duration_since(now);
        v1::ListReadersReply {
            readers,
            unsure_up_to: if unsure_for.is_zero() { 0 } else { self.inherited_revision },
            unsure_for_ms: u32::try_from(millis(unsure_for)).unwrap_or(u32::MAX),
            ..Default::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MODELS: NamespaceId = NamespaceId(1);

    fn id(number: u64) -> ReaderId {
        ReaderId { head: "m".to_owned(), owner: WriterId([7; 16]), number }
    }

    fn hold(version: u64) -> v1::HeadReader {
        v1::HeadReader { version, ..Default::default() }
    }

    #[test]
    fn a_hold_lasts_until_its_release_or_for_the_ttl_after_its_renewal() {
        let began = Instant::now();
        let mut readers = Readers::new(began, 0);
        for (number, version) in [(1, 10), (2, 10), (3, 11), (4, 12)] {
            assert!(readers.record(began, MODELS, id(number), hold(version)));
        }
        readers.remove(MODELS, &id(4));
        assert_eq!(readers.list(began, MODELS, "m").readers, [hold(10), hold(11)]);
        assert_eq!(readers.list(began, MODELS, "other").readers, []);
        assert!(readers.record(began + READER_TTL / 2, MODELS, id(3), hold(11)));
        assert_eq!(readers.list(began + READER_TTL, MODELS, "m").readers, [hold(11)]);
    }

    #[test]
    fn a_restarted_server_comes_before_the_entry_of_its_last_run() {
        let began = Instant::now();
        let mut readers = Readers::new(began, 0);
        let server = |version| v1::HeadReader { server: "a".to_owned(), ..hold(version) };
        for (seconds, number, version) in [(0, 1, 10), (1, 2, 11), (2, 1, 10)] {
            assert!(readers.record(began + Duration::from_secs(seconds), MODELS, id(number), server(version)));
        }
        assert_eq!(readers.list(began + Duration::from_secs(2), MODELS, "m").readers, [server(11), server(10)]);
    }

    #[test]
    fn a_new_leader_is_unsure_of_inherited_versions_for_the_ttl() {
        let began = Instant::now();
        let unsure = |after| Readers::new(began, 42).list(began + after, MODELS, "m").unsure_up_to;
        assert_eq!([Duration::ZERO, READER_TTL - Duration::from_millis(1), READER_TTL].map(unsure), [42, 42, 0]);
    }

    #[test]
    fn a_full_namespace_renews_its_readers_and_leaves_other_namespaces_alone() {
        let now = Instant::now();
        let mut readers = Readers::new(now, 0);
        assert!((1..=READERS_PER_NAMESPACE_MAX as u64).all(|it| readers.record(now, MODELS, id(it), hold(1))));
        assert!(!readers.record(now, MODELS, id(0), hold(1)));
        assert!(readers.record(now, MODELS, id(1), hold(1)) && readers.record(now, NamespaceId(2), id(0), hold(1)));
        assert!(readers.record(now + READER_TTL, MODELS, id(0), hold(1)), "the others have expired");
    }
}

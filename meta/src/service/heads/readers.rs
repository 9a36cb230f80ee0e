//! The readers of heads that one leader has heard from. No I/O, and the time is an argument.
//!
//! Readers renew their entries, so the table is not replicated. A new leader instead says for [`READER_TTL`] that it may
//! lack some. Keeps *Holds hold*.

use quarry_head::{Head, VersionName};
use quarry_proto::v1;
use quarry_wire::{
    ids::{NamespaceId, WriterId},
    limits::{READER_TTL, READERS_PER_NAMESPACE_MAX},
    units::millis,
};
use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};
use tokio::time::Instant;

/// How often expired entries are freed.
const SWEEP_PERIOD: Duration = Duration::from_secs(1);
/// A server whose entry has expired counts as silent for this long, unless it returns.
const SILENT_FOR: Duration = Duration::from_mins(10);
/// A server lags once it has been behind for this long without a switch. One that follows a fast trainer is always behind.
const LAGS_AFTER: Duration = Duration::from_mins(1);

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
    /// When a review first found it without the version that it follows, since its last switch.
    behind_since: Option<Instant>,
}

impl Entry {
    fn is_remembered(&self, now: Instant) -> bool {
        now < self.expires + if self.reader.server.is_empty() { Duration::ZERO } else { SILENT_FOR }
    }

    fn report(&self, now: Instant) -> v1::HeadReader {
        let lags = self.behind_since.is_some_and(|since| now >= since + LAGS_AFTER || !self.reader.error.is_empty());
        v1::HeadReader { lags, ..self.reader.clone() }
    }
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
            for entries in self.by_namespace.values_mut() {
                // Silent servers must not keep others out.
                let is_crowded = entries.len() >= READERS_PER_NAMESPACE_MAX / 2;
                entries.retain(|_, entry| now < entry.expires || !is_crowded && entry.is_remembered(now));
            }
            self.by_namespace.retain(|_, entries| !entries.is_empty());
        }
        let entries = self.by_namespace.entry(namespace).or_default();
        let fits = entries.len() < READERS_PER_NAMESPACE_MAX || entries.contains_key(&id);
        if fits {
            let known = entries.get(&id).filter(|entry| now < entry.expires);
            let since = known.map_or(now, |entry| entry.since);
            let behind_since = known.filter(|it| it.reader.version == reader.version).and_then(|it| it.behind_since);
            entries.insert(id, Entry { reader, expires: now + READER_TTL, since, behind_since });
        }
        fits
    }

    /// A server that stops in order also removes the entries of its earlier runs.
    pub(super) fn remove(&mut self, namespace: NamespaceId, id: &ReaderId) {
        let Some(entries) = self.by_namespace.get_mut(&namespace) else { return };
        if let Some(last) = entries.remove(id).filter(|it| !it.reader.server.is_empty()) {
            entries.retain(|other, it| {
                other.head != id.head || it.reader.server != last.reader.server || it.expires > last.expires
            });
        }
    }

    /// Notes which servers of the model `name` lack the version that they follow, and then lists its readers.
    pub(super) fn review(
        &mut self,
        now: Instant,
        namespace: NamespaceId,
        name: &str,
        head: &Head,
    ) -> v1::ListReadersReply {
        let entries = self.by_namespace.get_mut(&namespace).into_iter().flat_map(|it| it.range_mut(first_of(name)..));
        for (_, entry) in entries.take_while(|(id, _)| id.head == name).filter(|(_, it)| !it.reader.server.is_empty()) {
            let followed = match entry.reader.follows.parse() {
                Ok(tag @ VersionName::Tag(_)) => head.find(&tag).ok(),
                Ok(VersionName::Id(_) | VersionName::Step(_)) => None,
                Err(_) => head.current(),
            };
            let is_behind = followed.is_some_and(|it| it.id.random != entry.reader.version);
            entry.behind_since = if is_behind { entry.behind_since.or(Some(now)) } else { None };
        }
        self.list(now, namespace, name)
    }

    /// The readers of one head. Equal holds appear once. A restarted server comes before the entry of its last run.
    pub(super) fn list(&self, now: Instant, namespace: NamespaceId, head: &str) -> v1::ListReadersReply {
        let entries = self.by_namespace.get(&namespace).into_iter().flat_map(|it| it.range(first_of(head)..));
        let entries = entries.take_while(|(id, _)| id.head == head).map(|(_, entry)| entry);
        let mut known = Vec::from_iter(entries.filter(|entry| entry.is_remembered(now)));
        known.sort_by_key(|&entry| {
            let reader = &entry.reader;
            (&reader.server, reader.server.is_empty().then_some(reader.version), Reverse(entry.since))
        });
        let (live, expired): (Vec<_>, Vec<_>) = known.into_iter().partition(|entry| now < entry.expires);
        let mut readers = Vec::from_iter(live.iter().map(|entry| entry.report(now)));
        readers.dedup_by(|one, other| one.server.is_empty() && one == other);
        let mut names = BTreeSet::from_iter(live.iter().map(|entry| &entry.reader.server));
        let silent =
            expired.into_iter().filter(|it| names.insert(&it.reader.server)).map(|it| it.report(now)).collect();

        let unsure_for = (self.began + READER_TTL).saturating_duration_since(now);
        v1::ListReadersReply {
            readers,
            silent,
            unsure_up_to: if unsure_for.is_zero() { 0 } else { self.inherited_revision },
            unsure_for_ms: u32::try_from(millis(unsure_for)).unwrap_or(u32::MAX),
            ..Default::default()
        }
    }
}

/// Sorts before all readers of `head`.
fn first_of(head: &str) -> ReaderId {
    ReaderId { head: head.to_owned(), owner: WriterId([0; 16]), number: 0 }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_head::{Attempt, Reports, Rewind, Trainer, VersionId, VersionInfo};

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
        let server = |version| server("a", version, "");
        for (seconds, number, version) in [(0, 1, 10), (1, 2, 11), (2, 1, 10)] {
            assert!(readers.record(began + Duration::from_secs(seconds), MODELS, id(number), server(version)));
        }
        assert_eq!(readers.list(began + Duration::from_secs(2), MODELS, "m").readers, [server(11), server(10)]);
    }

    fn server(name: &str, version: u64, follows: &str) -> v1::HeadReader {
        v1::HeadReader { server: name.to_owned(), follows: follows.to_owned(), ..hold(version) }
    }

    #[test]
    fn a_server_is_silent_from_its_expiry_until_it_returns_or_is_forgotten() {
        let began = Instant::now();
        let mut readers = Readers::new(began, 0);
        for (number, name) in [(1, "killed"), (2, "stopped"), (3, "restarted"), (4, "")] {
            assert!(readers.record(began, MODELS, id(number), server(name, 1, "")));
        }
        readers.remove(MODELS, &id(2));
        let silent = |readers: &Readers, at| {
            Vec::from_iter(readers.list(at, MODELS, "m").silent.into_iter().map(|it| it.server))
        };
        let expiry = began + READER_TTL;
        assert_eq!([silent(&readers, began), silent(&readers, expiry)], [&[][..], &["killed", "restarted"]]);
        assert!(readers.record(expiry, MODELS, id(5), server("restarted", 1, "")));
        assert_eq!(silent(&readers, expiry), ["killed"]);
        readers.remove(MODELS, &id(5));
        assert_eq!([silent(&readers, expiry), silent(&readers, expiry + SILENT_FOR)], [&["killed"][..], &[]]);
    }

    #[test]
    fn a_server_lags_after_a_minute_behind_what_it_follows_without_a_switch() {
        let trainer = Trainer { claim: 1, has_claimed: false };
        let head = [8, 9].into_iter().fold(Head::default(), |head, step| {
            let attempt = Attempt { id: VersionId { step, random: step }, revision: step };
            let head = head.begin(trainer, attempt.id, Rewind::Refuse).unwrap();
            head.commit(trainer, VersionInfo::new(attempt, 1, 0, 1, 1), &Reports::default()).unwrap()
        });
        let head = head.tag(VersionId { step: 8, random: 8 }, "prod").unwrap();
        let began = Instant::now();
        let mut readers = Readers::new(began, 0);
        let mut lagging_after = |steps: u32| {
            let now = began + LAGS_AFTER / 6 * steps;
            let failed = v1::HeadReader { error: "no memory".to_owned(), ..server("failed", 8, "") };
            let servers = [
                failed,
                server("newest", 9, ""),
                server("pinned", 2, "2"),
                server("slow", u64::from(steps), ""),
                server("stuck", 8, ""),
                server("tagged", 8, "prod"),
                server("too new", 9, "prod"),
            ];
            for (number, reader) in (1..).zip(servers) {
                assert!(readers.record(now, MODELS, id(number), reader));
            }
            let listed = readers.review(now, MODELS, "m", &head).readers;
            Vec::from_iter(listed.into_iter().filter(|it| it.lags).map(|it| it.server))
        };
        assert!((0..6).all(|steps| lagging_after(steps) == ["failed"]));
        assert_eq!(lagging_after(6), ["failed", "stuck", "too new"]);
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

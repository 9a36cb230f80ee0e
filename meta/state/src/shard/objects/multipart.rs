//! Multipart uploads: sessions that any writer may continue, and whose pages arrive in parts.
//!
//! Each attempt at a part takes page numbers that the session never hands out again, so a late page of one attempt
//! cannot enter another. Only an open attempt accepts pages, so a recorded part never changes.
//!
//! Keeps *Nothing leaks*: every page of an upload belongs to an open attempt or a recorded part.
//!
//! A *completion* chooses the parts and publishes them. The object then has a [`PartTable`], which lists the page
//! numbers of each part in order.

use super::{
    Comparison, Completion, CompletionTerms, NamedPart, ObjectId, ObjectOutcome, ObjectRecord, ObjectRefusal,
    ObjectResult, PartExtras, Stated, sessions::Session, table::lowest_key,
};
use crate::{
    Invariant, Violation,
    ordered::Map,
    shard::{Shard, ValueKey},
};
use quarry_wire::{
    ids::NamespaceId,
    key::Key,
    object::{
        Checksum, CompletedPart, Digests, MULTIPART_TTL, OBJECT_BYTES_MAX, PAGE_PAYLOAD_BYTES, PART_PAGES_START,
        PARTS_MAX, PageKey, PageMap, PartPages, PartTable,
    },
    units::LogTime,
    version::Version,
};
use serde::{Deserialize, Serialize};
use std::{ops::Range, sync::Arc};

/// The most open multipart uploads of a shard. They outlive their writers, so nothing else bounds their memory.
pub const MULTIPARTS_MAX: usize = 100_000;
/// Beyond this many open attempts, an upload drops its oldest.
const OPEN_ATTEMPTS_MAX: usize = 2 * PARTS_MAX as usize;

/// A step of a multipart upload. All are idempotent, except that a repeated `BeginPart` wastes page numbers.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub enum MultipartStep {
    /// Opens an attempt with this many fresh page numbers.
    BeginPart(u32),
    /// Makes an open attempt the part of this number, and frees the part that it replaces.
    RecordPart(u32, RecordedPart),
    /// Frees the open attempt with this first page, if there is one.
    DropPart(u32),
    /// Publishes the chosen parts, and frees all others.
    Complete(Completion),
    /// Ends the upload and frees its pages.
    Abort,
    /// Like `RecordPart`, with the part's digests, and refused if the part has a later attempt. This is a step of state
    /// version 10, and raises the shard to it.
    RecordLaterPart(u32, RecordedPart, Digests, Comparison),
    /// Like `Complete`, with attempts and digests. This is a step of state version 10, and raises the shard to it.
    CompleteWith(Completion, CompletionTerms),
}

/// A finished attempt at a part.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RecordedPart {
    /// Its pages and length.
    pub pages: PartPages,
    /// The CRC-32C of its bytes.
    pub checksum: u32,
    /// The leader's wall clock, in milliseconds since 1970.
    pub recorded_ms: u64,
}

/// The attempts of an open upload.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(super) struct Attempts {
    /// The page numbers handed out so far.
    taken: u32,
    /// Maps the first page number of each open attempt to its exclusive end.
    open: Map<u32, u32>,
    recorded: Map<u32, RecordedPart>,
    /// The sum of the recorded lengths.
    pub(super) length: u64,
}

impl Attempts {
    /// The open attempts and the recorded parts.
    pub(super) const fn count(&self) -> usize {
        self.open.len() + self.recorded.len()
    }

    pub(super) fn accepts(&self, page: u32) -> bool {
        self.open.at_or_before(&page).is_some_and(|(_, end)| page < *end)
    }

    pub(super) fn recorded(&self, number: u32) -> Option<RecordedPart> {
        self.recorded.get(&number).copied()
    }

    fn page_numbers(&self) -> impl Iterator<Item = Range<u32>> {
        let open = self.open.iter().map(|(first, end)| *first..*end);
        open.chain(self.recorded.values().filter_map(|part| part.pages.numbers()))
    }
}

/// An open multipart upload.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct OpenUpload<'a> {
    /// Its key and version.
    pub id: &'a ObjectId,
    /// When it expires.
    pub end: LogTime,
    /// The number of recorded parts.
    pub parts: usize,
    /// The sum of their lengths.
    pub length: u64,
}

impl Shard {
    pub(super) fn apply_multipart(&mut self, id: &ObjectId, step: MultipartStep) -> ObjectResult {
        if matches!(step, MultipartStep::RecordLaterPart(..) | MultipartStep::CompleteWith(..)) {
            self.enter_version_10();
        }
        if let MultipartStep::Complete(completion) | MultipartStep::CompleteWith(completion, _) = &step
            && let Some(own) = self.object_version(id).filter(|it| it.manifest.is_some())
            && own.extras.completion == Some(completion.hash)
        {
            return Ok(ObjectOutcome::Published(Arc::clone(own)));
        }
        let mut session = self.multipart(id).ok_or(ObjectRefusal::Ended)?.clone();
        let outcome = match step {
            MultipartStep::BeginPart(pages) => ObjectOutcome::PartBegun(self.begin_part(&mut session, pages)?),
            MultipartStep::RecordPart(number, part) => {
                ObjectOutcome::PartRecorded(self.record_part(&mut session, number, part, PartExtras::default())?)
            }
            MultipartStep::RecordLaterPart(number, part, digests, comparison) => {
                self.record_later_part(&mut session, (number, part), digests, comparison)?
            }
            MultipartStep::DropPart(first_page) => {
                self.drop_attempt(&mut session, first_page);
                ObjectOutcome::Done
            }
            MultipartStep::Complete(completion) => {
                return self.complete(session, &completion, None).map(ObjectOutcome::Published);
            }
            MultipartStep::CompleteWith(completion, terms) => {
                return self.complete(session, &completion, Some(terms)).map(ObjectOutcome::Published);
            }
            MultipartStep::Abort => {
                self.end_session(id);
                return Ok(ObjectOutcome::Done);
            }
        };
        self.objects.sessions.insert(Session { end: self.now.after(MULTIPART_TTL), ..session });
        Ok(outcome)
    }

    fn begin_part(&mut self, session: &mut Session, pages: u32) -> Result<u32, ObjectRefusal> {
        let attempts = &mut session.attempts;
        let first = PART_PAGES_START.saturating_add(attempts.taken);
        let end = first.checked_add(pages.max(1)).ok_or(ObjectRefusal::NoPageNumbers)?;
        attempts.taken = end - PART_PAGES_START;
        attempts.open.insert(first, end);
        if attempts.open.len() > OPEN_ATTEMPTS_MAX
            && let Some((&oldest, _)) = attempts.open.first_key_value()
        {
            self.drop_attempt(session, oldest);
        }
        Ok(first)
    }

    pub(super) fn record_part(
        &mut self,
        session: &mut Session,
        number: u32,
        part: RecordedPart,
        extras: PartExtras,
    ) -> Result<RecordedPart, ObjectRefusal> {
        let id = &session.id;
        let attempts = &mut session.attempts;
        let is_repeated = |old: &&RecordedPart| (old.pages, old.checksum) == (part.pages, part.checksum);
        if let Some(old) = attempts.recorded.get(&number).filter(is_repeated) {
            return Ok(*old);
        }
        let first = part.pages.first_page;
        let end = attempts.open.get(&first).copied();
        if !(1..=PARTS_MAX).contains(&number) || !end.is_some_and(|end| self.has_part(id, first..end, &part)) {
            return Err(ObjectRefusal::WrongPart(number));
        }
        if extras == PartExtras::default() {
            session.part_extras.remove(&number);
        } else {
            session.part_extras.insert(number, extras);
        }
        attempts.open.remove(&first);
        attempts.length += part.pages.length;
        if let Some(old) = attempts.recorded.insert(number, part) {
            attempts.length -= old.pages.length;
            self.free_page_range(id, old.pages.numbers().unwrap_or_default());
        }
        Ok(part)
    }

    pub(super) fn drop_attempt(&mut self, session: &mut Session, first_page: u32) {
        if let Some(end) = session.attempts.open.remove(&first_page) {
            self.free_page_range(&session.id, first_page..end);
        }
    }

    /// A refusal leaves the upload as it was, unless the publish ends it because another put has won.
    fn complete(
        &mut self,
        session: Session,
        completion: &Completion,
        terms: Option<CompletionTerms>,
    ) -> Result<Arc<ObjectRecord>, ObjectRefusal> {
        self.admit_completion(&session, completion.condition)?;
        let mut unused = session.attempts.clone();
        let take = |number| Ok((number, unused.recorded.remove(&number).ok_or(ObjectRefusal::WrongPart(number))?));
        let parts = completion.numbers().map(take).collect::<Result<Vec<_>, ObjectRefusal>>()?;
        let named = |(number, part): &(u32, RecordedPart)| NamedPart {
            number: *number,
            checksum: part.checksum,
            attempt: Some(session.extras_of(*number).attempt(part)),
        };
        if !completion.names(terms.as_ref(), parts.iter().map(named)) {
            return Err(ObjectRefusal::OtherParts);
        }
        let length = parts.iter().map(|(_, part)| part.pages.length).sum();
        let table = PartTable::try_from(parts.iter().map(|(_, part)| part.pages).collect::<Vec<_>>());
        let table = Arc::new(table.map_err(|_| ObjectRefusal::TooLarge(length))?);
        let checksum = parts.iter().fold(Checksum::default(), |sum, (_, it)| sum.append(it.checksum, it.pages.length));
        let completed = |(number, part): &(u32, RecordedPart)| {
            CompletedPart::new(*number, part.pages.length, session.extras_of(*number).digests)
        };
        let stated = terms.map(|terms| Stated::of_upload(terms.digests, parts.iter().map(completed).collect()));
        let id = session.id.clone();
        // The publish reads the chosen parts from the stored session. A refusal restores the session if it is open.
        self.objects
            .sessions
            .insert(Session { chosen: Some((Arc::clone(&table), completion.hash)), ..session.clone() });
        let published = self.publish_object(&id, length, checksum.0, stated);
        if published.is_ok() {
            for numbers in unused.page_numbers() {
                self.free_page_range(&id, numbers);
            }
        } else if self.objects.sessions.get(&id).is_some() {
            self.objects.sessions.insert(session);
        }
        // The writer knows parts and not pages, so a refusal names the part that has the faulty page.
        published.map_err(|refusal| {
            let ObjectRefusal::WrongPage(index) = refusal else { return refusal };
            let page = PageMap::from(table).number(index);
            let owner = parts.iter().find(|(_, part)| part.pages.numbers().is_some_and(|it| it.contains(&page)));
            owner.map_or(refusal, |(number, _)| ObjectRefusal::WrongPart(*number))
        })
    }

    /// Whether the catalog has exactly the pages of `part` among these numbers.
    fn has_part(&self, id: &ObjectId, numbers: Range<u32>, part: &RecordedPart) -> bool {
        let mut left = part.pages.length;
        let mut sum = Checksum::default();
        let pages = self.durable.catalog.pages_in(id.put(), numbers.clone());
        for ((ValueKey { key, .. }, page), next) in pages.zip(numbers.start..) {
            let bytes = page.content.payload_bytes;
            if PageKey::parse(key).is_none_or(|it| it.number != next) || bytes != left.min(PAGE_PAYLOAD_BYTES) {
                return false;
            }
            sum = sum.append(page.content.payload_crc, bytes);
            left -= bytes;
        }
        left == 0 && sum.0 == part.checksum && part.pages.length <= OBJECT_BYTES_MAX
    }

    fn free_page_range(&mut self, id: &ObjectId, numbers: Range<u32>) {
        let keys: Vec<_> = self.durable.catalog.pages_in(id.put(), numbers).map(|(key, _)| key.clone()).collect();
        for key in keys {
            self.remove_value(&key);
        }
    }

    fn multipart(&self, id: &ObjectId) -> Option<&Session> {
        self.objects.sessions.get(id).filter(|session| session.extra.multipart)
    }

    /// The recorded parts of an upload by number; `None` unless it is open.
    #[must_use]
    pub fn recorded_parts(&self, id: &ObjectId) -> Option<impl Iterator<Item = (u32, RecordedPart)>> {
        Some(self.multipart(id)?.attempts.recorded.iter().map(|(number, part)| (*number, *part)))
    }

    /// Lazily lists the open uploads whose keys start with `prefix`, by key and version. `after` skips those up to a
    /// version of a key, or all of that key.
    pub fn list_multiparts(
        &self,
        namespace: NamespaceId,
        prefix: &[u8],
        after: Option<(Key, Option<Version>)>,
    ) -> impl Iterator<Item = OpenUpload<'_>> {
        let least = Key::new(prefix).unwrap_or_else(|_| lowest_key());
        let start = match &after {
            Some((key, version)) if *key >= least => (namespace, key.clone(), version.unwrap_or_default()),
            Some(_) | None => (namespace, least, Version::default()),
        };
        let is_skipped = move |key: &Key, version: Version| {
            after.as_ref().is_some_and(|(last, up_to)| key == last && up_to.is_none_or(|up_to| version <= up_to))
        };
        let sessions = &self.objects.sessions;
        (sessions.multiparts.range(start..))
            .take_while(move |((of, key, _), _)| *of == namespace && key.as_bytes().starts_with(prefix))
            .filter(move |((_, key, version), _)| !is_skipped(key, *version))
            .map(|(_, put)| {
                let Session { id, end, attempts, .. } = &sessions.by_put()[put];
                OpenUpload { id, end: *end, parts: attempts.recorded.len(), length: attempts.length }
            })
    }

    /// *Nothing leaks*: the attempts of an upload have distinct page numbers, and own all its pages.
    pub(super) fn check_attempts(&self, session: &Session) -> Result<(), Violation> {
        let Session { id, attempts, .. } = session;
        let catalog = &self.durable.catalog;
        let mut ranges: Vec<_> = attempts.page_numbers().filter(|it| !it.is_empty()).collect();
        ranges.sort_by_key(|range| range.start);
        let owned: usize = ranges.iter().map(|range| catalog.pages_in(id.put(), range.clone()).count()).sum();
        let is_whole = |part: &RecordedPart| part.pages.numbers().is_some_and(|it| self.has_part(id, it, part));
        let is_valid = if session.extra.multipart {
            ranges.windows(2).all(|pair| pair[0].end <= pair[1].start)
                && ranges.last().is_none_or(|last| last.end <= PART_PAGES_START.saturating_add(attempts.taken))
                && owned == catalog.pages_of(id.put()).count()
                && attempts.recorded.values().all(is_whole)
                && attempts.length == attempts.recorded.values().map(|part| part.pages.length).sum::<u64>()
        } else {
            *attempts == Attempts::default()
        };
        let are_extras_owned = session.part_extras.keys().all(|number| attempts.recorded.contains_key(number));
        Violation::unless(is_valid && are_extras_owned && session.chosen.is_none(), Invariant::NothingLeaks, || {
            format!("invalid {session:?}")
        })
    }
}

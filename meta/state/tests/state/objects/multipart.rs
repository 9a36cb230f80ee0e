//! Multipart uploads: one scenario per rule, and random histories against a list of parts.

use super::fixture::{BULK, LENGTH, PAGE_SLOT, Store, digests, found, id, terms};
use crate::bench::{SPACE, cases};
use proptest::{
    prelude::Rng as _,
    test_runner::{RngAlgorithm, TestRng},
};
use quarry_meta_state::shard::{
    CommitEntry, CommitOutcome, CommitRefusal, Committed, ShardCommand,
    objects::{
        Comparison, Completion, ExtraTerms, MultipartStep, NamedPart, ObjectCommand, ObjectId, ObjectOutcome,
        ObjectRecord, ObjectRefusal, ObjectResult, RecordedPart,
    },
};
use quarry_wire::{
    key::Key,
    limits::COMMAND_BYTES_MAX,
    object::{
        Checksum, CompletedPart, Digests, Layout, MULTIPART_TTL, PAGE_PAYLOAD_BYTES as PAGE, PARTS_MAX, PartPages,
        UploadMode,
    },
    units::millis,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

const ENDED: CommitOutcome = Err(CommitRefusal::CompareFailed { current: None });

/// The entries of the pages of a part. Their checksums depend on their numbers.
fn entries(id: &ObjectId, PartPages { first_page, length }: PartPages) -> Vec<CommitEntry> {
    let layout = Layout::new(length).unwrap();
    let entry = |index| Store::page_entry(id, first_page + index, layout.page(index).end - layout.page(index).start);
    (0..layout.pages()).map(entry).collect()
}

fn sum<'a>(entries: impl IntoIterator<Item = &'a CommitEntry>) -> u32 {
    entries.into_iter().fold(Checksum::default(), |sum, it| sum.append(it.payload_crc, it.payload_bytes)).0
}

fn completion(parts: &[(u32, RecordedPart)]) -> MultipartStep {
    let parts: Vec<_> = parts.iter().map(|(number, part)| (*number, part.checksum)).collect();
    MultipartStep::Complete(Completion::new(&parts).unwrap())
}

fn recording(number: u32, part: RecordedPart) -> MultipartStep {
    MultipartStep::RecordLaterPart(number, part, Digests::new(), Comparison::Skipped)
}

impl Store {
    pub(crate) fn open_multipart(&mut self, id: &ObjectId) -> ObjectResult {
        let (request, extra) = (self.request(), ExtraTerms { multipart: true, ..ExtraTerms::default() });
        self.run(ObjectCommand::OpenWith { request, object: id.clone(), terms: terms(UploadMode::Auto, None), extra })
    }

    pub(crate) fn step(&mut self, id: &ObjectId, step: MultipartStep) -> ObjectResult {
        self.run(ObjectCommand::Multipart { object: id.clone(), step })
    }

    /// Begins an attempt and commits its pages.
    pub(crate) fn attempt(&mut self, id: &ObjectId, length: u64) -> RecordedPart {
        let Ok(ObjectOutcome::PartBegun(first_page)) = self.step(id, MultipartStep::BeginPart(4)) else { panic!() };
        let pages = PartPages { first_page, length };
        for entry in entries(id, pages) {
            assert_eq!(self.commit_value(entry, [1, 2], BULK), Ok(Ok(Committed::Applied)));
        }
        RecordedPart { pages, checksum: sum(&entries(id, pages)), recorded_ms: 7 }
    }

    fn put_part(&mut self, id: &ObjectId, number: u32, length: u64) -> (u32, RecordedPart) {
        let part = self.attempt(id, length);
        assert_eq!(self.step(id, recording(number, part)), Ok(ObjectOutcome::PartNamed(part, part.pages.first_page)));
        (number, part)
    }

    /// Like `attempt`, for one page whose checksum is always the same.
    fn twin(&mut self, id: &ObjectId) -> RecordedPart {
        let Ok(ObjectOutcome::PartBegun(first_page)) = self.step(id, MultipartStep::BeginPart(1)) else { panic!() };
        let entry = CommitEntry { payload_crc: 7, ..Self::page_entry(id, first_page, LENGTH) };
        assert_eq!(self.commit_value(entry, [1, 2], BULK), Ok(Ok(Committed::Applied)));
        RecordedPart { pages: PartPages { first_page, length: LENGTH }, checksum: 7, recorded_ms: 7 }
    }

    /// Records part 1 with its digests, and returns its name.
    fn record_later(&mut self, id: &ObjectId, part: RecordedPart, known: Comparison) -> Result<u32, ObjectRefusal> {
        match self.step(id, MultipartStep::RecordLaterPart(1, part, digests(1), known))? {
            ObjectOutcome::PartNamed(_, attempt) => Ok(attempt),
            other => panic!("{other:?}"),
        }
    }

    /// Completes with part 1, which is a `twin`.
    fn complete_twin(&mut self, id: &ObjectId, attempt: Option<u32>) -> ObjectResult {
        let named = [NamedPart { number: 1, checksum: 7, attempt }];
        let (completion, terms) = Completion::with_terms(&named, digests(2)).unwrap();
        self.step(id, MultipartStep::CompleteWith(completion, terms))
    }

    fn complete(&mut self, id: &ObjectId, parts: &[(u32, RecordedPart)]) -> Result<Arc<ObjectRecord>, ObjectRefusal> {
        match self.step(id, completion(parts))? {
            ObjectOutcome::Published(record) => Ok(record),
            other => panic!("{other:?}"),
        }
    }

    /// Asserts that the object consists of exactly the pages of `parts`.
    fn assert_consists_of(&self, id: &ObjectId, parts: &[(u32, RecordedPart)]) {
        let expected: Vec<_> = parts.iter().flat_map(|(_, part)| entries(id, part.pages)).collect();
        let (record, silent) = (self.record(id), BTreeSet::new());
        let located = self.shard.locate_pages(id, 0..record.page_map().unwrap().pages(), &silent);
        let found: Vec<_> = located.map(|page| page.unwrap().content.payload_crc).collect();
        assert_eq!(found, expected.iter().map(|entry| entry.payload_crc).collect::<Vec<_>>());
        let manifest = record.manifest.as_ref().unwrap();
        let length: u64 = parts.iter().map(|(_, part)| part.pages.length).sum();
        assert_eq!((manifest.length, manifest.checksum), (length, sum(&expected)));
    }
}

fn opened() -> (Store, ObjectId) {
    let (mut store, id) = (Store::new(), id("model", 1));
    store.open_multipart(&id).unwrap();
    (store, id)
}

#[test]
fn a_completion_orders_the_chosen_parts_and_frees_all_other_attempts() {
    let (mut store, id) = opened();
    let (last, replaced) = (store.put_part(&id, 9, 5), store.put_part(&id, 2, LENGTH));
    let (empty, first) = (store.put_part(&id, 4, 0), store.put_part(&id, 2, PAGE + 1));
    store.put_part(&id, 3, LENGTH);
    let unfinished = store.attempt(&id, LENGTH);
    assert_eq!(store.pages(), 5);

    assert_eq!(store.complete(&id, &[replaced, last]), Err(ObjectRefusal::OtherParts));
    assert_eq!(store.complete(&id, &[first, (5, unfinished)]), Err(ObjectRefusal::WrongPart(5)));
    let parts = [first, empty, last];
    let record = store.complete(&id, &parts).unwrap();
    store.assert_consists_of(&id, &parts);
    assert_eq!((store.pages(), store.write(&id, unfinished.pages.first_page, LENGTH)), (3, ENDED));
    assert_eq!(store.complete(&id, &parts), Ok(record));
    assert_eq!(store.complete(&id, &[first]), Err(ObjectRefusal::Ended));
    assert_eq!((store.step(&id, MultipartStep::Abort), store.pages()), (Err(ObjectRefusal::Ended), 3));
}

#[test]
fn only_an_open_attempt_takes_pages_and_only_its_own_pages_record_it() {
    let (mut store, id) = opened();
    let part = store.attempt(&id, LENGTH);
    let first_page = part.pages.first_page;
    assert_eq!(store.write(&id, 0, LENGTH), Err(CommitRefusal::Purpose));
    assert_eq!(store.write(&id, first_page + 4, LENGTH), ENDED);
    assert_eq!(store.publish(&id, 0), Err(ObjectRefusal::Ended));
    let with_length = |length| RecordedPart { pages: PartPages { first_page, length }, ..part };
    for wrong in [with_length(0), with_length(LENGTH + 1), with_length(u64::MAX), RecordedPart { checksum: 1, ..part }]
    {
        assert_eq!(store.step(&id, recording(1, wrong)), Err(ObjectRefusal::WrongPart(1)));
    }
    for _ in 0..2 {
        assert_eq!(store.step(&id, recording(1, part)), Ok(ObjectOutcome::PartNamed(part, part.pages.first_page)));
    }
    assert_eq!(store.step(&id, recording(2, part)), Err(ObjectRefusal::WrongPart(2)));
    assert_eq!(store.write(&id, first_page + 1, LENGTH), ENDED);

    store.open_multipart(&id).unwrap();
    let dropped = store.attempt(&id, LENGTH).pages.first_page;
    for page in [first_page, dropped] {
        store.step(&id, MultipartStep::DropPart(page)).unwrap();
    }
    assert_eq!((dropped, store.pages(), store.write(&id, dropped, LENGTH)), (first_page + 4, 1, ENDED));
    assert_eq!(store.step(&id, MultipartStep::BeginPart(u32::MAX)), Err(ObjectRefusal::NoPageNumbers));
}

#[test]
fn an_upload_holds_room_until_a_week_after_its_last_part() {
    let (mut store, id) = (Store::with_quota(1 << 30), id("model", 1));
    store.open_multipart(&id).unwrap();
    let used = |store: &Store| (store.shard.quota_usage(SPACE).unwrap().0 > 0, store.unuploaded()[0]);
    store.wait(millis(MULTIPART_TTL) - 1);
    store.put_part(&id, 1, LENGTH);
    store.run(ObjectCommand::Renew(id.clone())).unwrap();
    store.wait(millis(MULTIPART_TTL) - 1);
    assert_eq!(used(&store), (true, PAGE_SLOT));
    store.wait(1);
    assert_eq!((used(&store), store.pages()), ((false, 0), 0));
    assert_eq!(store.step(&id, MultipartStep::BeginPart(1)), Err(ObjectRefusal::Ended));
}

#[test]
fn a_lost_part_is_named_and_can_be_put_again() {
    let (mut store, id) = opened();
    let lost = store.put_part(&id, 8, LENGTH);
    for node in [1, 2] {
        store.raise_incarnation(node, true);
        store.inventory(node, Vec::new());
    }
    let first = store.put_part(&id, 1, PAGE + 1);
    assert_eq!(store.complete(&id, &[first, lost]), Err(ObjectRefusal::WrongPart(8)));
    let parts = [first, store.put_part(&id, 8, LENGTH)];
    store.complete(&id, &parts).unwrap();
    store.assert_consists_of(&id, &parts);
}

#[test]
fn a_completion_can_be_repeated_after_the_object_has_lost_its_pages() {
    let (mut store, id) = opened();
    let part = store.put_part(&id, 1, LENGTH);
    store.complete(&id, &[part]).unwrap();
    store.end(&id, found()).unwrap();
    store.evict(&id);
    assert_eq!((store.pages(), store.shard.multipart_pages(&id)), (0, None));
    assert!(store.complete(&id, &[part]).is_ok());
}

#[test]
fn open_uploads_are_listed_by_key_and_version() {
    let mut store = Store::new();
    for (key, clock) in [("b/2", 4), ("b/1", 3), ("b/1", 2), ("a", 1), ("c", 5)] {
        store.open_multipart(&id(key, clock)).unwrap();
    }
    store.open(&id("b/plain", 6), terms(UploadMode::Auto, None)).unwrap();
    let list = |after: Option<(&str, Option<u64>)>| -> Vec<ObjectId> {
        let after = after.map(|(key, clock)| (Key::new(key).unwrap(), clock.map(|clock| id(key, clock).version)));
        store.shard.list_multiparts(SPACE, b"b/", after).map(|upload| upload.id.clone()).collect()
    };
    let all = [id("b/1", 2), id("b/1", 3), id("b/2", 4)];
    assert_eq!([list(None), list(Some(("a", None)))], [all.clone(), all.clone()]);
    assert_eq!(list(Some(("b/1", Some(2)))), all[1..]);
    assert_eq!(list(Some(("b/1", None))), all[2..]);
}

#[test]
fn a_completion_of_the_most_parts_fits_a_command() {
    let (mut store, id) = opened();
    store.checked = false;
    let parts: Vec<_> =
        (1..=PARTS_MAX).map(|number| store.put_part(&id, number, (number % 1000 == 0).into())).collect();
    let command = ShardCommand::from(ObjectCommand::Multipart { object: id.clone(), step: completion(&parts) });
    assert!(postcard::to_stdvec(&command).unwrap().len() < COMMAND_BYTES_MAX / 8);
    store.complete(&id, &parts).unwrap();
    store.assert_consists_of(&id, &parts);
    assert!([&[(0, 0)][..], &[(2, 0), (2, 0)], &[(PARTS_MAX + 1, 0)]].iter().all(|it| Completion::new(it).is_none()));
}

#[test]
fn an_earlier_attempt_replaces_no_later_one_and_only_equal_bytes_share_a_name() {
    use Comparison::{Differs, Equals, Pending, Skipped};
    let (mut store, id) = opened();
    let attempts = [(); 6].map(|()| store.twin(&id));
    let pages = attempts.map(|part| part.pages.first_page);
    for (index, comparison, expected) in [
        (2, Pending, Ok(pages[2])),
        (2, Pending, Ok(pages[2])),
        (0, Skipped, Err(ObjectRefusal::WrongPart(1))),
        (0, Differs(pages[2]), Err(ObjectRefusal::WrongPart(1))),
        (1, Equals(pages[2]), Ok(pages[2])),
        (3, Pending, Err(ObjectRefusal::Twin(pages[2]))),
        (3, Differs(pages[2]), Ok(pages[3])),
        (5, Equals(pages[2]), Err(ObjectRefusal::Twin(pages[3]))),
        (5, Equals(pages[3]), Ok(pages[3])),
        (5, Pending, Ok(pages[3])),
        (4, Differs(pages[5]), Err(ObjectRefusal::WrongPart(1))),
    ] {
        assert_eq!(store.record_later(&id, attempts[index], comparison), expected, "{index} {comparison:?}");
    }
    assert_eq!(store.pages(), 3);
    assert_eq!(store.complete_twin(&id, Some(pages[2])), Err(ObjectRefusal::OtherParts));
    let published = store.complete_twin(&id, Some(pages[3]));
    assert_eq!((store.complete_twin(&id, Some(pages[3])), store.pages()), (published, 1));
    assert_eq!(store.complete_twin(&id, Some(pages[2])), Err(ObjectRefusal::Ended));
    assert_eq!(store.record(&id).page_map().unwrap().number(0), pages[5]);
    assert_eq!(store.record(&id).stated.as_ref().unwrap().parts[..], [CompletedPart::new(1, LENGTH, digests(1))]);

    store.begin(&id, "u1").unwrap();
    store.end(&id, found()).unwrap();
    store.evict(&id);
    let stated = store.record(&id).stated.clone().unwrap();
    assert_eq!((&stated.digests, stated.part_count, stated.parts.len()), (&digests(2), Some(1), 0));
}

#[test]
fn a_completion_by_checksums_is_accepted_and_states_no_digests() {
    let (mut store, id) = opened();
    let part = store.twin(&id);
    store.record_later(&id, part, Comparison::Skipped).unwrap();
    let published = store.complete_twin(&id, None);
    assert_eq!(store.record(&id).digests(), Some(&Digests::new()));
    assert_eq!(store.step(&id, completion(&[(1, part)])), published);
}

/// Every step is also repeated at random later times, as a delayed request would be.
#[test]
fn in_any_order_of_steps_the_latest_attempts_form_the_object_and_nothing_leaks() {
    let mut completed = 0;
    for seed in 0..cases().div_ceil(8) {
        eprintln!("seed {seed}");
        let mut rng = TestRng::from_seed(RngAlgorithm::ChaCha, &seed.to_le_bytes().repeat(8));
        let mut roll = |sides: usize| rng.next_u32() as usize % sides;
        let (mut store, id) = opened();
        let (mut open, mut recorded) = (BTreeSet::new(), BTreeMap::new());
        let mut sent = vec![MultipartStep::DropPart(0)];
        for _ in 0..40 {
            if roll(3) == 0 {
                let part = store.attempt(&id, [0, 1, LENGTH, PAGE, PAGE + 1][roll(5)]);
                open.insert(part.pages.first_page);
                sent.push(recording([1, 2, 3, PARTS_MAX][roll(4)], part));
                if roll(3) == 0 {
                    sent.push(MultipartStep::DropPart(part.pages.first_page));
                }
                continue;
            }
            let step = sent[roll(sent.len())].clone();
            match step {
                MultipartStep::RecordLaterPart(number, part, ..) => {
                    let is_later = |old: &RecordedPart| old.pages.first_page < part.pages.first_page;
                    if recorded.get(&number).is_none_or(is_later) && open.remove(&part.pages.first_page) {
                        recorded.insert(number, part);
                    }
                }
                MultipartStep::DropPart(first_page) => _ = open.remove(&first_page),
                _ => {}
            }
            let _ = store.step(&id, step);
            assert_eq!(store.shard.recorded_parts(&id).unwrap().collect::<BTreeMap<_, _>>(), recorded);
        }
        let mut parts = Vec::new();
        for part in recorded {
            if roll(4) > 0 {
                parts.push(part);
            }
        }
        match roll(6) {
            0 => _ = store.step(&id, MultipartStep::Abort).unwrap(),
            1 => {
                let backup = store.shard.clone();
                store.restore(backup);
            }
            _ => {
                store.complete(&id, &parts).unwrap();
                for step in sent {
                    assert_eq!(store.step(&id, step), Err(ObjectRefusal::Ended));
                }
                store.assert_consists_of(&id, &parts);
                store.remove(&id);
                completed += 1;
            }
        }
        assert_eq!((store.pages(), store.unuploaded(), store.shard.object_totals().sessions), (0, [0; 3], 0));
    }
    assert!(completed > 0);
}

//! Test support: seeded random log operations, and a model of the expected log.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use openraft::EntryPayload;
use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::type_config::TypeConfigExt;

use crate::store::log::GroupLog;
use crate::types::{Command, Entry, LogId, Types, Vote, log_id};

/// The expected contents of a group's log.
#[derive(Default, Clone)]
pub(in crate::store) struct Model {
    pub(in crate::store) entries: BTreeMap<u64, Entry>,
    pub(in crate::store) purged: Option<LogId>,
    pub(in crate::store) vote: Option<Vote>,
    term: u64,
}

/// One log operation.
#[derive(Clone)]
pub(in crate::store) enum Step {
    Vote(Vote),
    /// Removes all entries after this one.
    Truncate(Option<LogId>),
    Purge(LogId),
    Committed(Option<LogId>),
    Append(Vec<Entry>),
}

/// How much one `append` writes at most.
#[derive(Clone, Copy)]
pub(in crate::store) struct Sizes {
    pub(in crate::store) entries: u64,
    pub(in crate::store) bytes: u64,
}

/// Pseudorandom numbers, the same for the same seed.
pub(in crate::store) struct TestRng(pub(in crate::store) u64);

impl TestRng {
    pub(in crate::store) fn below(&mut self, end: u64) -> u64 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) % end
    }
}

impl Model {
    pub(in crate::store) fn last(&self) -> Option<LogId> {
        self.entries.last_key_value().map(|(_, entry)| entry.log_id).or(self.purged)
    }

    fn next(&self) -> u64 {
        self.last().map_or(1, |last| last.index() + 1)
    }

    pub(in crate::store) fn draw(&self, rng: &mut TestRng, sizes: Sizes) -> Step {
        match rng.below(20) {
            0 => Step::Vote(Vote::new(self.term + 1, rng.below(3))),
            1 if self.entries.len() > 2 => {
                let at = self.next() - 1 - rng.below(self.entries.len() as u64 - 1);
                Step::Truncate(self.entries.get(&(at - 1)).map(|entry| entry.log_id).or(self.purged))
            }
            2 if self.entries.len() > 2 => {
                let first = *self.entries.keys().next().unwrap();
                Step::Purge(self.entries[&(first + rng.below(self.entries.len() as u64))].log_id)
            }
            // An installed snapshot: the log continues after a gap.
            3 if rng.below(4) == 0 => Step::Purge(log_id(self.term, self.next() + rng.below(500))),
            4 => Step::Committed(self.last()),
            _ => {
                let count = 1 + rng.below(sizes.entries);
                let bytes = rng.below(sizes.bytes);
                let entry = |index| {
                    let command = vec![u8::try_from(index % 251).unwrap(); usize::try_from(bytes).unwrap()];
                    let payload = EntryPayload::Normal(Command(Bytes::from(command)));
                    Entry { log_id: log_id(self.term, index), payload }
                };
                Step::Append((self.next()..self.next() + count).map(entry).collect())
            }
        }
    }

    pub(in crate::store) fn apply(&mut self, step: &Step) {
        match step {
            Step::Vote(vote) => {
                self.term += 1;
                self.vote = Some(*vote);
            }
            Step::Truncate(last) => {
                self.entries.split_off(&last.map_or(0, |last| last.index() + 1));
                self.term += 1;
            }
            Step::Purge(upto) => {
                self.entries = self.entries.split_off(&(upto.index() + 1));
                self.purged = Some(*upto);
            }
            Step::Committed(_) => {}
            Step::Append(entries) => {
                self.entries.extend(entries.iter().map(|entry| (entry.log_id.index(), entry.clone())));
            }
        }
    }
}

/// All files below a folder, in order.
pub(in crate::store) fn files(dir: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(dir).unwrap().map(|item| item.unwrap().path());
    let mut found: Vec<_> = paths.flat_map(|path| if path.is_dir() { files(&path) } else { vec![path] }).collect();
    found.sort();
    found
}

/// Copies a folder. The copy of an open store is what killing its process would leave.
pub(in crate::store) fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    let mut items: Vec<_> = fs::read_dir(from).unwrap().map(|item| item.unwrap().file_name()).collect();
    // A flush may be running. The checkpoint comes first, so that it is not newer than the database.
    items.sort();
    for name in items.into_iter().filter(|name| name != "CHECKPOINT.tmp") {
        if from.join(&name).is_dir() {
            copy(&from.join(&name), &to.join(&name));
        } else {
            fs::copy(from.join(&name), to.join(&name)).unwrap();
        }
    }
}

/// Performs a step and waits for its acknowledgement.
pub(in crate::store) async fn perform(log: &mut GroupLog, step: Step) {
    match step {
        Step::Vote(vote) => log.save_vote(&vote).await.unwrap(),
        Step::Truncate(last) => log.truncate_after(last).await.unwrap(),
        Step::Purge(upto) => log.purge(upto).await.unwrap(),
        Step::Committed(last) => log.save_committed(last).await.unwrap(),
        Step::Append(entries) => {
            let (done, answer) = Types::oneshot();
            log.append(entries, IOFlushed::signal(done)).await.unwrap();
            answer.await.unwrap().unwrap();
        }
    }
}

//! Damage tests: a folder with a flipped bit opens with all acknowledged data, or is refused with the file's name.
//!
//! The default run samples the bytes. `QUARRY_ABUSE_TIMES` multiplies the sample, and 30 reaches every byte in use.
//! `QUARRY_DAMAGE_SEED` selects another sample.

use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use openraft::EntryPayload;

use super::workload::{Model, Step, TestRng, copy, files, perform};
use crate::config::HostConfig;
use crate::error::{IoContext, RaftError};
use crate::folder::mark::{FolderId, Mark, MarkStatus};
use crate::folder::offline::Offline;
use crate::ids::{GroupId, LogIndex, RaftNodeId};
use crate::machine::SnapshotWriter;
use crate::store::committer::Durable;
use crate::store::database::Batch;
use crate::store::keys::{self, MetaKind, VoteRecord};
use crate::store::log::GroupLog;
use crate::store::snapshot::Snapshots;
use crate::store::{Open, Store, checkpoint, cut};
use crate::types::{Command, Entry, StoredMembership, Vote, log_id};

const NODE: RaftNodeId = RaftNodeId(1);
const GROUP: GroupId = GroupId(2);
/// The flips per file in the default run.
const SAMPLE: usize = 60;

fn config(dir: &Path) -> HostConfig {
    HostConfig { log_cache_bytes: 8 << 20, ..HostConfig::new(NODE, dir) }
}

struct State;

impl SnapshotWriter for State {
    fn write_to(self: Box<Self>, out: &mut dyn Write) -> io::Result<()> {
        out.write_all(b"state")
    }
}

fn append(term: u64, indexes: std::ops::RangeInclusive<u64>) -> Step {
    let payload = || EntryPayload::Normal(Command(Bytes::from_static(b"command")));
    Step::Append(indexes.map(|index| Entry { log_id: log_id(term, index), payload: payload() }).collect())
}

/// The folder of a killed node, and what it has acknowledged.
struct Folder {
    root: tempfile::TempDir,
    model: Model,
}

impl Folder {
    /// Snapshots end at entries 1 and 3. Only the database has entries 4 to 8, and only the journal has 11 to 13.
    async fn new() -> Self {
        // Prefer tmpfs, because each start syncs several times.
        let root = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap();
        let mut folder = Self { root, model: Model::default() };
        let vote = Step::Vote(Vote::new_committed(2, 3));
        let truncate = Step::Truncate(Some(log_id(1, 5)));
        folder.run(vec![append(1, 0..=7), vote, truncate, append(2, 6..=8)]).await;
        let snapshots = Snapshots::open(folder.path("whole/snapshots/group-2"), GROUP, None).unwrap();
        for index in [1, 3] {
            snapshots.write(Some(&log_id(1, index)), &StoredMembership::default(), Box::new(State)).unwrap();
        }
        Mark::default().require(&folder.path("whole"), NODE, FolderId([1; 16]), true).unwrap();
        folder.run(vec![Step::Purge(log_id(1, 3)), append(2, 9..=10)]).await;
        folder.run(vec![append(2, 11..=12), append(2, 13..=13)]).await;
        folder
    }

    fn path(&self, name: &str) -> PathBuf {
        self.root.path().join(name)
    }

    /// Starts the node, performs the steps and kills it.
    async fn run(&mut self, steps: Vec<Step>) {
        let whole = self.path("whole");
        let killed = self.path("killed");
        let store = Arc::new(Store::open(&config(&whole)).unwrap());
        let mut log = GroupLog::open(&store, GROUP).unwrap();
        for step in steps {
            self.model.apply(&step);
            perform(&mut log, step).await;
        }
        copy(&whole, &killed);
        store.close();
        fs::remove_dir_all(&whole).unwrap();
        fs::rename(killed, whole).unwrap();
    }

    /// A new copy to damage.
    fn copy(&self) -> PathBuf {
        let dir = self.path("copy");
        if dir.exists() {
            fs::remove_dir_all(&dir).unwrap();
        }
        copy(&self.path("whole"), &dir);
        dir
    }

    /// Opens a folder as a node does. Panics if it opens with other contents than the acknowledged ones.
    fn start(&self, dir: &Path, case: &str) -> Result<(), RaftError> {
        let store = Arc::new(retry_locked(|| Store::open(&config(dir)))?);
        let mark = Mark::default();
        let log = GroupLog::open(&store, GROUP).unwrap();
        mark.require(dir, NODE, FolderId([2; 16]), store.holds_log().unwrap()).unwrap();
        assert_eq!(mark.status(), MarkStatus::Marked, "{case}");
        let (vote, purged, last) = log.summary();
        assert_eq!((vote, purged, last), (self.model.vote, self.model.purged, self.model.last()), "{case}");
        assert!(log.read(0, u64::MAX, usize::MAX).unwrap().iter().eq(self.model.entries.values()), "{case}");
        let snapshots = Snapshots::open(store.snapshot_dir(GROUP), GROUP, None).unwrap();
        store.close();
        snapshots.check_covers(purged.as_ref(), last.as_ref()).context(String::new)
    }

    /// Checks that the offline tools see a prefix of the log and report any loss. Returns its end and the report.
    fn salvage(&self, dir: &Path, case: &str) -> (u64, Vec<String>) {
        let offline = retry_locked(|| Offline::open(dir, None)).unwrap_or_else(|error| panic!("{case}: {error}"));
        let found = offline.group(GROUP).unwrap();
        let mut next = found.snapshot.unwrap().index.0 + 1;
        let last = found.last.unwrap().index.0;
        let visited = offline.entries(GROUP, LogIndex(next), LogIndex(last), |entry| -> Result<(), RaftError> {
            assert_eq!((entry.place.index.0, entry.place.term.0), (next, if next <= 5 { 1 } else { 2 }), "{case}");
            next += 1;
            Ok(())
        });
        assert_eq!((visited.map_err(|error| error.to_string()), next), (Ok(()), last + 1), "{case}");
        let damage = offline.damage().to_vec();
        let is_whole = Some(last) == self.model.last().map(|last| last.index());
        assert!(is_whole || damage.iter().any(|line| line.contains(" lose")), "{case}: {damage:?}");
        (last, damage)
    }
}

/// A child that a parallel test has forked shares a closed store's lock until it calls exec.
fn retry_locked<T>(open: impl Fn() -> Result<T, RaftError>) -> Result<T, RaftError> {
    for _ in 0..3_000 {
        match open() {
            Err(RaftError::Locked { .. }) => std::thread::park_timeout(std::time::Duration::from_millis(10)),
            outcome => return outcome,
        }
    }
    open()
}

/// The factor of the sample's size, and its seed.
fn sampling() -> (usize, u64) {
    let setting = |name| std::env::var(name).unwrap_or_else(|_| "1".to_owned());
    (setting("QUARRY_ABUSE_TIMES").parse().unwrap(), setting("QUARRY_DAMAGE_SEED").parse().unwrap())
}

fn flip(file: &Path, at: usize, bit: u64) {
    let mut bytes = fs::read(file).unwrap();
    bytes[at] ^= 1 << bit;
    fs::write(file, bytes).unwrap();
}

/// The length of a file without its trailing zeros.
fn used(file: &Path) -> usize {
    fs::read(file).unwrap().iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1)
}

fn assert_names(refusal: &RaftError, file: &Path, case: &str) {
    let why = refusal.to_string();
    assert!(why.contains(&*file.to_string_lossy()) && why.contains("replace this node"), "{case}: {why}");
}

#[tokio::test]
async fn no_flipped_bit_lets_a_node_start_with_less_than_it_acknowledged() {
    let (times, seed) = sampling();
    let folder = Folder::new().await;
    let mut rng = TestRng(seed);
    let mut refusing = std::collections::BTreeSet::new();
    for whole in files(&folder.path("whole")) {
        let name = whole.strip_prefix(folder.path("whole")).unwrap();
        let used = used(&whole);
        let mut refusals = 0;
        // One byte from each stretch of the file.
        let stretch = used.div_ceil(SAMPLE * times).max(1);
        for from in (0..used).step_by(stretch) {
            let at = (from + usize::try_from(rng.below(stretch as u64)).unwrap()).min(used - 1);
            let dir = folder.copy();
            let bit = rng.below(8);
            let case = format!("seed {seed}, {}, byte {at}, bit {bit}", name.display());
            flip(&dir.join(name), at, bit);
            match folder.start(&dir, &case) {
                Ok(()) => continue,
                // The file has no checksum, so a changed digit names another node or version.
                Err(RaftError::WrongNode { .. } | RaftError::WrongVersion { .. }) => assert!(name.ends_with("FORMAT")),
                Err(refusal) => assert_names(&refusal, &dir.join(name), &case),
            }
            refusals += 1;
            refusing.insert(name.extension().or_else(|| name.file_stem()).unwrap().to_string_lossy().into_owned());
            if !name.ends_with("FORMAT") {
                folder.salvage(&dir, &case);
                assert!(folder.start(&dir, &case).is_err(), "{case}: an inspection hid the damage");
            }
        }
        eprintln!("{}: {used} bytes, {} flips, {refusals} refusals", name.display(), used.div_ceil(stretch));
    }
    assert!(["FORMAT", "db", "journal-0", "snap"].iter().all(|vital| refusing.contains(*vital)), "{refusing:?}");
}

/// sled skips the rest of a damaged segment and continues with the next, if it has to scan without its page table.
#[tokio::test]
async fn a_flipped_bit_in_a_database_of_many_segments_loses_nothing_silently() {
    let mut folder = Folder::new().await;
    let (times, seed) = sampling();
    let payload = EntryPayload::Normal(Command(Bytes::from(vec![7; 3_000])));
    let entry = |index| Entry { log_id: log_id(2, index), payload: payload.clone() };
    folder.run((14..414).map(|index| Step::Append(vec![entry(index)])).collect()).await;
    folder.run(Vec::new()).await;
    let length = used(&folder.path("whole/log/db"));
    let mut rng = TestRng(seed);
    assert!(length > 2 << 20, "{length} bytes");
    for round in 0..4 * times {
        let dir = folder.copy();
        let at = usize::try_from(rng.below(length as u64)).unwrap();
        let case = format!("seed {seed}, round {round}, byte {at}");
        flip(&dir.join("log/db"), at, 0);
        if round % 2 == 0 {
            let tables = files(&dir.join("log")).into_iter().filter(|file| file.file_stem().unwrap() == "snap");
            tables.for_each(|table| fs::remove_file(table).unwrap());
        }
        if let Err(refusal) = folder.start(&dir, &case) {
            assert_names(&refusal, &dir.join("log/db"), &case);
            folder.salvage(&dir, &case);
        }
    }
}

#[tokio::test]
async fn a_database_that_lost_or_regained_a_write_is_refused() {
    let folder = Folder::new().await;
    let old_vote = |open: &Open| {
        let vote = keys::encode_meta(&VoteRecord::from(&Vote::new(2, 3)))?;
        open.meta.insert(keys::meta_key(GROUP, MetaKind::Vote), vote)
    };
    let gap = |open: &Open| {
        let mut batch = Batch::default();
        batch.remove(&keys::log_key(GROUP, 7, 0));
        open.log.apply(batch)
    };
    let replaced_entry = |open: &Open| {
        let entry = keys::encode_entry(&Entry { log_id: log_id(1, 6), payload: EntryPayload::Blank })?;
        open.log.insert(keys::log_key(GROUP, 6, 0), entry[0].clone())
    };
    type Change = fn(&Open) -> io::Result<()>;
    let cases: [(Change, &str, &str); 4] = [
        (old_vote, "the vote of group 2 in term 2", "no entry is known to be lost"),
        (gap, "entries 7 to 13 of group 2", "group 2 loses entries 7 to 13"),
        (replaced_entry, "entries 6 to 13 of group 2", "group 2 loses entries 6 to 13"),
        (|open| cut(&open.log, GROUP, 0), "entries 4 to 13 of group 2", "group 2 loses entries 4 to 13"),
    ];
    for (change, lacks, loses) in cases {
        let dir = folder.copy();
        let store = retry_locked(|| Store::open(&config(&dir))).unwrap();
        store.with(change).unwrap();
        store.close();
        let refusal = folder.start(&dir, lacks).unwrap_err();
        assert_names(&refusal, &dir.join("log/db"), lacks);
        assert!(refusal.to_string().contains(lacks), "{refusal}");
        assert_eq!(folder.salvage(&dir, lacks).1[1..], [loses]);
    }
}

#[tokio::test]
async fn the_offline_tools_keep_each_log_up_to_its_damage() {
    let folder = Folder::new().await;
    let dir = folder.copy();
    flip(&dir.join("journal-0"), used(&dir.join("journal-0")) - 1, 0);
    let (last, damage) = folder.salvage(&dir, "the last frame");
    // sled may have flushed the last entry on its own.
    assert!(last >= 12 && damage[0].contains("journal-0 is damaged"), "{last}: {damage:?}");

    let dir = folder.copy();
    fs::remove_file(dir.join("log/db")).unwrap();
    assert_eq!(folder.salvage(&dir, "no database").1[1..], ["group 2 loses entries 4 to 13"]);

    let dir = folder.copy();
    // Finish the purge: entries that the kill left behind would lead on from the older snapshot.
    let store = retry_locked(|| Store::open(&config(&dir))).unwrap();
    store.files.purge(GROUP, 3).unwrap();
    store.close();
    flip(&files(&dir.join("snapshots")).pop().unwrap(), 30, 0);
    assert_eq!(folder.salvage(&dir, "the newest snapshot").1[1..], ["group 2 loses entries 2 to 13"]);

    assert_eq!(folder.salvage(&folder.copy(), "intact"), (13, Vec::new()));
}

#[tokio::test]
async fn a_folder_opens_after_runs_of_a_build_without_watermarks_and_checkpoints() {
    for runs in 1..=3 {
        let mut folder = Folder::new().await;
        let whole = folder.path("whole");
        let read = |name: &str| fs::read(whole.join(name)).unwrap();
        let outdated = read(checkpoint::FILE);
        let headers = ["journal-0", "journal-1"].map(|name| (name, read(name)));
        for run in 0..runs {
            folder.run(vec![Step::Truncate(Some(log_id(2, 9 - run))), append(3 + run, 10 - run..=10 - run)]).await;
        }
        for (name, before) in headers {
            fs::write(whole.join(name), [&before[..512], &read(name)[512..]].concat()).unwrap();
        }
        fs::write(whole.join(checkpoint::FILE), outdated).unwrap();
        folder.start(&folder.copy(), "after a rollback").unwrap();
        fs::remove_file(whole.join(checkpoint::FILE)).unwrap();
        folder.start(&folder.copy(), "after an upgrade").unwrap();
    }
}

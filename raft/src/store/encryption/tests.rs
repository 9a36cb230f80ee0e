//! Turning encryption on and rotating its key, with a crash after every step; missing keys; altered bytes.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use openraft::EntryPayload;
use quarry_encryption::{KeyError, KeyStore, KeyStoreFile, MasterKeys};

use super::{folder_usage, needed_keys};
use crate::config::HostConfig;
use crate::error::RaftError;
use crate::folder::offline::Offline;
use crate::ids::{GroupId, LogIndex, RaftNodeId};
use crate::machine::SnapshotWriter;
use crate::store::log::GroupLog;
use crate::store::snapshot::{SnapshotFile, Snapshots};
use crate::store::tests::workload::{Model, Step, copy, files, perform};
use crate::store::{Store, keys};
use crate::types::{Command, Entry, StoredMembership, Vote, log_id};

const GROUP: GroupId = GroupId(2);
const SECRET: &[u8] = b"a user's key";

thread_local! {
    static ON_STEP: RefCell<Option<Box<dyn FnMut()>>> = const { RefCell::new(None) };
}

pub(super) fn step_done() {
    ON_STEP.with_borrow_mut(|hook| hook.iter_mut().for_each(|hook| hook()));
}

/// Runs `work`, and returns the copies of `dir` that a crash after each of its steps would leave.
fn crashes_of(dir: &Path, work: impl FnOnce()) -> Vec<PathBuf> {
    let copies = Rc::new(RefCell::new(Vec::new()));
    let (dir, made) = (dir.to_owned(), Rc::clone(&copies));
    ON_STEP.set(Some(Box::new(move || {
        let to = dir.with_extension(made.borrow().len().to_string());
        copy(&dir, &to);
        made.borrow_mut().push(to);
    })));
    work();
    ON_STEP.set(None);
    copies.take()
}

fn block_on<T>(work: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(work)
}

fn key_store(dir: &Path) -> Arc<KeyStore> {
    fs::create_dir_all(dir).unwrap();
    let masters = MasterKeys::parse("07".repeat(32).as_bytes()).unwrap();
    Arc::new(KeyStore::open(Box::new(KeyStoreFile(dir.join("keys"))), Arc::new(masters)).unwrap())
}

fn open(dir: &Path, keys: Option<&Arc<KeyStore>>) -> Result<Arc<Store>, RaftError> {
    let config = HostConfig::new(RaftNodeId(1), dir.join("raft"));
    Store::open(&HostConfig { log_cache_bytes: 8 << 20, keys: keys.cloned(), ..config }).map(Arc::new)
}

fn snapshots(store: &Store) -> Arc<Snapshots> {
    Snapshots::open(store.snapshot_dir(GROUP), GROUP, store.data_keys()).unwrap()
}

fn retire(store: &Store) {
    store.retire_keys(&|_| Ok(None), &[]).unwrap();
}

struct State(usize);

impl SnapshotWriter for State {
    fn write_to(self: Box<Self>, out: &mut dyn Write) -> io::Result<()> {
        out.write_all(&SECRET.repeat(self.0))
    }
}

fn write_snapshot(snapshots: &Snapshots, index: u64, repeats: usize) -> SnapshotFile {
    snapshots.write(Some(&log_id(0, index)), &StoredMembership::default(), Box::new(State(repeats))).unwrap()
}

fn read_all(mut reader: impl Read) -> Vec<u8> {
    let mut bytes = Vec::new();
    reader.read_to_end(&mut bytes).unwrap();
    bytes
}

/// Writes kept, truncated and purged entries into both journal files, two snapshots and a partial one.
fn fill(store: &Arc<Store>) -> Model {
    let entries = |indexes: std::ops::RangeInclusive<u64>| {
        let command = |index| Bytes::from(SECRET.repeat(if index % 2 == 0 { 2_500 } else { 3 }));
        let entry = |index| Entry { log_id: log_id(0, index), payload: EntryPayload::Normal(Command(command(index))) };
        Step::Append(indexes.map(entry).collect())
    };
    let (mut log, mut model) = (GroupLog::open(store, GROUP).unwrap(), Model::default());
    let (cut, purge) = (Step::Truncate(Some(log_id(0, 30))), Step::Purge(log_id(0, 9)));
    for step in [Step::Vote(Vote::new(1, 1)), entries(1..=36), cut, entries(31..=34), purge, entries(35..=35)] {
        model.apply(&step);
        block_on(perform(&mut log, step));
    }
    let snapshots = snapshots(store);
    write_snapshot(&snapshots, 9, 1);
    let newest = write_snapshot(&snapshots, 12, 20_000);
    let guard = block_on(snapshots.incoming().lock()).unwrap();
    let mut transfer = snapshots.incoming().begin(guard, newest.identity(), 0).unwrap().unwrap();
    assert!(transfer.append(&read_all(newest.bytes(0))[..150_000]).unwrap());
    model
}

fn assert_holds(store: &Arc<Store>, model: &Model) {
    let log = GroupLog::open(store, GROUP).unwrap();
    assert_eq!(log.summary(), (model.vote, model.purged, model.last()));
    assert!(log.read(0, u64::MAX, usize::MAX).unwrap().iter().eq(model.entries.values()));
    assert!(read_all(snapshots(store).current().unwrap().unwrap().state()) == SECRET.repeat(20_000));
}

fn contents(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    files(dir).into_iter().map(|path| (path.clone(), fs::read(path).unwrap())).collect()
}

/// The names of the files that hold [`SECRET`].
fn revealing(dir: &Path) -> Vec<String> {
    let output = std::process::Command::new("grep").arg("-rlaF").arg(str::from_utf8(SECRET).unwrap()).arg(dir).output();
    let paths = String::from_utf8(output.unwrap().stdout).unwrap();
    paths.lines().map(|path| path.rsplit(['/', '.']).next().unwrap().to_owned()).collect()
}

#[test]
fn turning_encryption_on_survives_a_crash_at_every_step_and_leaves_nothing_plain() {
    let root = tempfile::tempdir().unwrap();
    let dir = root.path().join("node");
    let store = open(&dir, None).unwrap();
    let model = fill(&store);
    store.close();
    let mut plain = revealing(&dir);
    plain.sort();
    assert_eq!(plain, ["db", "journal-0", "journal-1", "part", "snap", "snap"]);

    let crashes = crashes_of(&dir, || {
        let store = open(&dir, Some(&key_store(&dir))).unwrap();
        retire(&store);
        store.close();
    });
    assert!(crashes.len() >= 11, "{crashes:?}");
    for dir in crashes.iter().chain([&dir]) {
        let plain_bytes = || folder_usage(&dir.join("raft")).unwrap().plain_bytes;
        assert!(plain_bytes() > 0 || revealing(dir).is_empty(), "{dir:?} hides plain bytes");
        assert!(matches!(open(dir, None), Err(RaftError::Encrypted { .. })), "{dir:?}");
        let store = open(dir, Some(&key_store(dir))).unwrap();
        retire(&store);
        assert_holds(&store, &model);
        store.close();
        assert_eq!((revealing(dir), plain_bytes()), (Vec::new(), 0), "{dir:?}");
    }
}

#[test]
fn a_rotation_survives_a_crash_at_every_step_and_destroys_the_older_key() {
    let root = tempfile::tempdir().unwrap();
    let dir = root.path().join("node");
    let keys = key_store(&dir);
    let store = open(&dir, Some(&keys)).unwrap();
    let model = fill(&store);
    let new = keys.rotate().unwrap();
    let crashes = crashes_of(&dir, || retire(&store));
    assert_eq!(keys.ids(), [new]);
    // A crash right after the key's destruction.
    let last = dir.with_extension("last");
    copy(&dir, &last);
    store.close();
    assert!(crashes.len() >= 10, "{crashes:?}");
    for dir in crashes.iter().chain([&last]) {
        let keys = key_store(dir);
        let store = open(dir, Some(&keys)).unwrap();
        retire(&store);
        assert_holds(&store, &model);
        store.close();
        let usage = folder_usage(&dir.join("raft")).unwrap();
        assert_eq!((keys.ids(), needed_keys(&dir.join("raft")).unwrap()), (vec![new], vec![new]), "{dir:?}");
        assert_eq!((Vec::from_iter(usage.by_key.into_keys()), revealing(dir)), (vec![new], Vec::new()), "{dir:?}");
    }
}

#[test]
fn an_older_key_outlives_its_readers_and_the_folders_that_keep_it() {
    let dir = tempfile::tempdir().unwrap();
    let keys = key_store(dir.path());
    let store = open(dir.path(), Some(&keys)).unwrap();
    let sending = write_snapshot(&snapshots(&store), 1, 10);
    let (old, new) = (keys.ids()[0], keys.rotate().unwrap());
    retire(&store);
    assert_eq!((keys.ids(), read_all(sending.state())), (vec![old, new], SECRET.repeat(10)));
    drop(sending);
    store.retire_keys(&|_| Ok(None), &[old]).unwrap();
    assert_eq!((keys.ids(), needed_keys(&dir.path().join("raft")).unwrap()), (vec![old, new], vec![new]));
    retire(&store);
    assert_eq!(keys.ids(), [new]);
    store.close();
}

#[test]
fn a_missing_key_changes_nothing_and_is_not_damage() {
    let root = tempfile::tempdir().unwrap();
    let [dir, outdated, foreign] = ["node", "outdated", "foreign"].map(|name| root.path().join(name));
    let keys = key_store(&dir);
    copy(&dir, &outdated);
    let store = open(&dir, Some(&keys)).unwrap();
    let model = fill(&store);
    let new = keys.rotate().unwrap();
    retire(&store);
    store.close();

    let before = contents(&dir);
    assert!(matches!(Offline::open(&dir.join("raft"), None), Err(RaftError::Encrypted { .. })));
    for other in [key_store(&outdated), key_store(&foreign)] {
        let refusals = [open(&dir, Some(&other)).map(drop), Offline::open(&dir.join("raft"), Some(&other)).map(drop)];
        for refused in refusals {
            assert!(matches!(refused, Err(RaftError::Keys(KeyError::MissingDataKey(id))) if id == new), "{refused:?}");
        }
    }
    assert!(contents(&dir) == before);

    // A flipped bit neither makes the folder plain nor names another key.
    let format = dir.join("raft/FORMAT");
    for bit in 0..before[&format].len() * 8 {
        let mut flipped = before[&format].clone();
        flipped[bit / 8] ^= 1 << (bit % 8);
        fs::write(&format, flipped).unwrap();
        assert!(needed_keys(&dir.join("raft")).ok().is_none_or(|needed| needed == [new]), "bit {bit}");
    }
    fs::write(&format, &before[&format]).unwrap();
    let store = open(&dir, Some(&keys)).unwrap();
    assert_holds(&store, &model);
    store.close();
}

#[test]
fn an_altered_entry_or_snapshot_is_damage() {
    let dir = tempfile::tempdir().unwrap();
    let keys = key_store(dir.path());
    let store = open(dir.path(), Some(&keys)).unwrap();
    let model = fill(&store);
    let data_keys = store.data_keys();

    let small = dir.path().join("small");
    write_snapshot(&Snapshots::open(small.clone(), GROUP, data_keys.clone()).unwrap(), 1, 1);
    let (path, whole) = contents(&small).pop_first().unwrap();
    for at in 0..whole.len() {
        let mut flipped = whole.clone();
        flipped[at] ^= 1;
        for bytes in [&flipped, &whole[..at]] {
            fs::write(&path, bytes).unwrap();
            let refused = SnapshotFile::open(&path, GROUP, data_keys.as_deref()).unwrap_err();
            assert_eq!(refused.kind(), io::ErrorKind::InvalidData, "byte {at}: {refused}");
        }
    }

    let entry = keys::encrypt_entry(GROUP, &model.entries[&15], &keys.current()).unwrap().remove(0);
    let read = |group, index, value: &[u8]| keys::EntryReader::start(index, value)?.finish(group, data_keys.as_deref());
    assert!(read(GROUP, 15, &entry).is_ok() && read(GroupId(3), 15, &entry).is_err());
    for bit in 0..entry.len() * 8 {
        let mut flipped = entry.clone();
        flipped[bit / 8] ^= 1 << (bit % 8);
        // The lowest bits of the version byte yield 0 and 3, so no flip makes the entry a plain one.
        assert!(read(GROUP, 15, &flipped).is_err(), "bit {bit}");
    }

    // sled's checksums hold for an entry that was moved. No frame of the journal may repair it.
    store.renew_journal().unwrap();
    store.with(|open| open.log.insert(keys::log_key(GROUP, 17, 0), entry)).unwrap();
    store.close();
    let refused = open(dir.path(), Some(&keys)).map(drop).unwrap_err().to_string();
    assert!(refused.contains("entry 17 of group 2 does not decrypt): replace this node"), "{refused}");
    let offline = Offline::open(&dir.path().join("raft"), Some(&keys)).unwrap();
    assert_eq!(offline.damage()[1..], ["group 2 loses entries 17 to 35"]);
    assert_eq!(offline.group(GROUP).unwrap().last.unwrap().index, LogIndex(16));
}

#[test]
fn an_encrypted_transfer_resumes_after_a_restart_and_starts_over_after_a_rotation() {
    let dir = tempfile::tempdir().unwrap();
    let sent = write_snapshot(&Snapshots::open(dir.path().join("sender"), GROUP, None).unwrap(), 5, 20_000);
    let (snapshot_id, bytes, node) = (sent.identity(), read_all(sent.bytes(0)), dir.path().join("node"));
    let keys = key_store(&node);
    let store = open(&node, Some(&keys)).unwrap();
    let receive = |end: usize| {
        let receiver = snapshots(&store);
        let (incoming, guard) = (receiver.incoming(), block_on(receiver.incoming().lock()).unwrap());
        let offset = incoming.received_bytes(snapshot_id).unwrap();
        let mut transfer = incoming.begin(guard, snapshot_id, offset).unwrap().unwrap();
        assert!(transfer.append(&bytes[usize::try_from(offset).unwrap()..end]).unwrap());
        assert_eq!(revealing(&node), [] as [String; 0]);
        (offset, transfer.check().unwrap().map(|file| read_all(file.bytes(0)) == bytes))
    };
    assert_eq!(receive(150_000), (0, None));
    keys.rotate().unwrap();
    retire(&store);
    assert_eq!(receive(150_000), (0, None));
    assert_eq!(receive(bytes.len()), (128 << 10, Some(true)));
    store.close();
}

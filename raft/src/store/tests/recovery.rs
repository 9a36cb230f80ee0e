//! Crash recovery tests: a copy of an open store must contain every acknowledged write and no truncated entry.

use std::fs;

use bytes::Bytes;
use openraft::storage::RaftLogStorage;
use openraft::{EntryPayload, RaftLogReader};
use std::sync::Arc;

use super::workload::{Model, Sizes, Step, TestRng, copy, perform};
use crate::config::HostConfig;
use crate::ids::{GroupId, RaftNodeId};
use crate::store::log::GroupLog;
use crate::store::{Database, Store, keys, shrink};
use crate::types::{Command, Entry, log_id};

const GROUPS: [GroupId; 2] = [GroupId(1), GroupId(2)];

const SIZES: Sizes = Sizes { entries: 4, bytes: 32 << 10 };

async fn step(log: &mut GroupLog, model: &mut Model, rng: &mut TestRng) {
    let step = model.draw(rng, SIZES);
    model.apply(&step);
    perform(log, step).await;
}

async fn append(log: &mut GroupLog, model: &mut Model, count: u64, bytes: usize) {
    let next = model.last().map_or(1, |last| last.index() + 1);
    let entry = |index| {
        let payload = EntryPayload::Normal(Command(Bytes::from(vec![7; bytes])));
        Entry { log_id: log_id(0, index), payload }
    };
    let step = Step::Append((next..next + count).map(entry).collect());
    model.apply(&step);
    perform(log, step).await;
}

#[tokio::test]
async fn opening_closes_a_new_or_an_existing_folder_to_other_users() {
    use std::os::unix::fs::PermissionsExt as _;
    let dir = tempfile::tempdir().unwrap();
    let config = HostConfig::new(RaftNodeId(1), dir.path().join("raft"));
    for _ in 0..2 {
        Store::open(&config).unwrap().close();
        assert_eq!(fs::metadata(&config.dir).unwrap().permissions().mode() & 0o777, 0o700);
        fs::set_permissions(&config.dir, fs::Permissions::from_mode(0o755)).unwrap();
    }
}

async fn assert_matches_models(config: &HostConfig, models: &[Model]) {
    let store = Arc::new(Store::open(config).unwrap());
    for (group, model) in GROUPS.into_iter().zip(models) {
        let mut log = GroupLog::open(&store, group).unwrap();
        let state = log.get_log_state().await.unwrap();
        assert_eq!((state.last_log_id, state.last_purged_log_id), (model.last(), model.purged), "{group}");
        assert_eq!(log.read_vote().await.unwrap(), model.vote, "{group}");
        let found = log.try_get_log_entries(0..u64::MAX).await.unwrap();
        let expected: Vec<Entry> = model.entries.values().cloned().collect();
        assert!(found == expected, "group {group} has {} entries, {} are expected", found.len(), expected.len());
        assert!(log.read_committed().await.unwrap() <= model.last());
    }
    store.close();
}

#[tokio::test]
async fn a_copy_of_an_open_store_holds_all_acknowledged_writes() {
    let dir = tempfile::tempdir().unwrap();
    let config =
        |name: &str| HostConfig { log_cache_bytes: 8 << 20, ..HostConfig::new(RaftNodeId(1), dir.path().join(name)) };
    let mut rng = TestRng(7);
    let mut models = GROUPS.map(|_| Model::default());
    for run in 0..12 {
        // Each run starts from the files of the previous one.
        let name = format!("run-{run}");
        let left = format!("run-{}", run + 1);
        let store = Arc::new(Store::open(&config(&name)).unwrap());
        let mut logs = GROUPS.map(|group| GroupLog::open(&store, group).unwrap());
        for _ in 0..rng.below(150) {
            let group = usize::try_from(rng.below(2)).unwrap();
            step(&mut logs[group], &mut models[group], &mut rng).await;
        }
        copy(&dir.path().join(&name), &dir.path().join(&left));
        store.close();
        // Verify a separate copy, because opening modifies the folder.
        let seen = format!("seen-{run}");
        copy(&dir.path().join(&left), &dir.path().join(&seen));
        assert_matches_models(&config(&seen), &models).await;
    }
}

#[tokio::test]
async fn a_partially_written_entry_is_discarded() {
    let dir = tempfile::tempdir().unwrap();
    let config = HostConfig { log_cache_bytes: 8 << 20, ..HostConfig::new(RaftNodeId(1), dir.path().join("node")) };
    let mut models = GROUPS.map(|_| Model::default());
    {
        let store = Arc::new(Store::open(&config).unwrap());
        let mut log = GroupLog::open(&store, GROUPS[0]).unwrap();
        append(&mut log, &mut models[0], 3, 100).await;
        let payload = EntryPayload::Normal(Command(Bytes::from(vec![1; 10_000])));
        let parts = keys::encode_entry(&Entry { log_id: log_id(0, 4), payload }).unwrap();
        assert_eq!(parts.len(), 3);
        for (part, value) in (0..).zip(parts).take(2) {
            store.with(|open| open.log.insert(keys::log_key(GROUPS[0], 4, part), value)).unwrap();
        }
        store.close();
    }
    assert_matches_models(&config, &models).await;
    // A shorter entry can reuse the index.
    {
        let store = Arc::new(Store::open(&config).unwrap());
        let mut log = GroupLog::open(&store, GROUPS[0]).unwrap();
        append(&mut log, &mut models[0], 1, 10).await;
        store.close();
    }
    assert_matches_models(&config, &models).await;
}

#[tokio::test]
async fn a_shrunk_database_keeps_every_write_even_after_a_crash_between_its_renames() {
    let dir = tempfile::tempdir().unwrap();
    let config = HostConfig::new(RaftNodeId(1), dir.path().join("node"));
    let mut models = GROUPS.map(|_| Model::default());
    let store = Arc::new(Store::open(&config).unwrap());
    // This is more than the journal could restore.
    append(&mut GroupLog::open(&store, GROUPS[0]).unwrap(), &mut models[0], 60, 30_000).await;
    store.close();

    shrink::replace_log(&config, Database::open(&config, true, None).unwrap()).unwrap();
    fs::rename(config.dir.join("log"), config.dir.join("log.next")).unwrap();
    fs::create_dir(config.dir.join("log.old")).unwrap();
    assert_matches_models(&config, &models).await;
}

#[tokio::test]
async fn a_folder_without_a_journal_is_upgraded() {
    let dir = tempfile::tempdir().unwrap();
    let config = HostConfig { log_cache_bytes: 8 << 20, ..HostConfig::new(RaftNodeId(1), dir.path().join("node")) };
    let mut models = GROUPS.map(|_| Model::default());
    {
        let store = Arc::new(Store::open(&config).unwrap());
        let mut log = GroupLog::open(&store, GROUPS[0]).unwrap();
        append(&mut log, &mut models[0], 3, 100).await;
        store.close();
    }
    // Imitate an older build: closing flushed everything to the database.
    for number in 0..2 {
        fs::remove_file(config.dir.join(format!("journal-{number}"))).unwrap();
    }
    fs::write(config.dir.join("FORMAT"), "quarry-raft 1\nnode 1\n").unwrap();
    assert_matches_models(&config, &models).await;
    assert_eq!(fs::read_to_string(config.dir.join("FORMAT")).unwrap(), "quarry-raft 2\nnode 1\n");
}

//! The asynchronous handle on a real folder.

use super::rig::*;
use crate::journal::*;
use std::{
    path::Path,
    task::{Context, Waker},
};
use tokio::task::JoinSet;

fn open(dir: &Path, capacity_bytes: u64) -> Journal {
    Journal::open(&dir.join(FOLDER), &JournalConfig { capacity_bytes, ..JournalConfig::default() }).unwrap()
}

async fn put(journal: Journal, id: u32, bytes: usize) {
    let mut batch = journal.batch(bytes as u64, 1).await;
    push(&mut batch, id, &payload(id, bytes));
    journal.append(batch, &journal.reserve(bytes as u64, 1).unwrap()).await.unwrap();
    assert!(journal.content(&name(id)).is_some());
}

async fn assert_holds(journal: &Journal, id: u32, bytes: usize) {
    assert!(journal.read(&name(id)).await.unwrap().unwrap().1 == payload(id, bytes), "page {id} differs");
}

#[tokio::test]
async fn an_unused_journal_creates_no_file() {
    let dir = tempfile::tempdir().unwrap();
    let journal = open(dir.path(), 1 << 20);
    journal.forget(vec![name(0)]).await.unwrap();
    journal.close().await;
    assert_eq!(journal.forget(vec![]).await, Err(JournalError::Closed));
    assert!(inspect(dir.path()).unwrap().segments.is_empty());
    assert_eq!(dir.path().read_dir().unwrap().count(), 0);
    assert!(inspect(&dir.path().join(FOLDER)).is_err());
}

#[tokio::test]
async fn pages_of_every_size_survive_a_restart_with_or_without_a_checkpoint() {
    let dir = tempfile::tempdir().unwrap();
    let pages = [(0, 0), (1, 4096), (2, 64 << 20), (3, 1 << 20), (4, 1)];
    for (count, (id, bytes)) in (1..).zip(pages) {
        let journal = open(dir.path(), 128 << 20);
        put(journal.clone(), id, bytes).await;
        assert_eq!(journal.status().pages, count);
        if id % 2 == 1 {
            journal.close().await;
        }
    }
    assert_eq!(inspect(dir.path()).unwrap().damage, []);
    let journal = open(dir.path(), 128 << 20);
    for (id, bytes) in pages {
        assert_holds(&journal, id, bytes).await;
    }
}

#[tokio::test]
async fn concurrent_duplicates_of_large_pages_cost_at_most_two_percent_over_their_payload() {
    let dir = tempfile::tempdir().unwrap();
    let journal = open(dir.path(), 128 << 20);
    (0..16).map(|task| put(journal.clone(), task / 2, 1 << 20)).collect::<JoinSet<_>>().join_all().await;
    assert_eq!(journal.status().pages, 8);
    assert!(journal.status().written_bytes <= (8 << 20) * 102 / 100);
}

#[tokio::test]
async fn a_dropped_append_completes_before_a_later_forget() {
    let dir = tempfile::tempdir().unwrap();
    let journal = open(dir.path(), 1 << 20);
    let reservation = journal.reserve(20, 2).unwrap();
    let mut context = Context::from_waker(Waker::noop());
    drop(Box::pin(journal.append(batch([0, 1], 10), &reservation)).as_mut().poll(&mut context));
    drop(reservation);
    journal.forget(vec![name(0)]).await.unwrap();
    assert_eq!((journal.pages(None, 9), journal.status().reserved_bytes), (vec![page(1, &payload(1, 10))], 0));
}

#[tokio::test]
async fn reads_succeed_while_cleaning_moves_their_pages() {
    let dir = tempfile::tempdir().unwrap();
    let journal = open(dir.path(), 1 << 20);
    let churn = async {
        for id in 0..50 {
            put(journal.clone(), id, 8000).await;
            put(journal.clone(), 1000 + id, 50_000).await;
            journal.forget(vec![name(1000 + id)]).await.unwrap();
        }
    };
    let read = async {
        loop {
            journal.scrub(None, u64::MAX).await.unwrap();
            assert_holds(&journal, 0, 8000).await;
        }
    };
    put(journal.clone(), 0, 8000).await;
    tokio::select! { () = churn => {}, () = read => {} }
    assert_eq!((journal.status().pages, journal.status().damaged), (50, 0));
    assert!(journal.status().cleaned_bytes > 0);
}

#[test]
fn a_batch_refuses_a_payload_that_fails_its_checksum() {
    let mut batch = Batch::default();
    assert_eq!(batch.push(page(0, b"right"), |into| into.copy_from_slice(b"wrong")), Err(JournalError::Mismatch));
    assert!(batch.is_empty());
}

#[tokio::test]
#[expect(clippy::disallowed_methods, reason = "the test removes files")]
async fn a_journal_whose_files_are_taken_away_acknowledges_nothing() {
    let faults: [fn(&Path); 3] = [
        |folder| std::fs::remove_dir_all(folder).unwrap(),
        |folder| std::fs::rename(folder, folder.with_extension("moved")).unwrap(),
        |folder| {
            let files = folder.read_dir().unwrap().map(|entry| entry.unwrap().path());
            files.filter(|it| it.extension() == Some("seg".as_ref())).for_each(|it| std::fs::remove_file(it).unwrap());
        },
    ];
    for fault in faults {
        let dir = tempfile::tempdir().unwrap();
        let journal = open(dir.path(), 1 << 20);
        put(journal.clone(), 0, 10).await;
        let reservation = journal.reserve(10, 1).unwrap();
        fault(&dir.path().join(FOLDER));
        let mut batch = journal.batch(10, 1).await;
        push(&mut batch, 1, &payload(1, 10));
        assert!(matches!(journal.append(batch, &reservation).await, Err(JournalError::Failed(_))));
    }
}

#[tokio::test]
#[expect(clippy::disallowed_methods, reason = "the test moves folders")]
async fn a_blank_journal_does_not_write_to_a_disk_that_is_mounted_over_it() {
    let dir = tempfile::tempdir().unwrap();
    let (folder, away) = (dir.path().join(FOLDER), dir.path().join("away"));
    let real = open(dir.path(), 1 << 20);
    put(real.clone(), 0, 10).await;
    assert!(!real.status().is_blank);
    real.close().await;
    std::fs::rename(&folder, &away).unwrap();
    std::fs::create_dir(&folder).unwrap();

    let blank = open(dir.path(), 1 << 20);
    assert!(blank.status().is_blank);
    let reservation = blank.reserve(10, 1).unwrap();
    std::fs::rename(&away, &folder).unwrap();
    let mut batch = blank.batch(10, 1).await;
    push(&mut batch, 1, &payload(1, 10));
    assert!(matches!(blank.append(batch, &reservation).await, Err(JournalError::Failed(_))));
    blank.close().await;

    let real = open(dir.path(), 1 << 20);
    assert!(!real.status().is_blank);
    assert_holds(&real, 0, 10).await;
}

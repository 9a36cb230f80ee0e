//! Sessions, and the sources of a put (*Whole or absent*).

use crate::{
    rig::{Rig, Setup},
    site::{PAGE, PATIENCE, SMALL, assert_fails, content},
    store::Backend,
};
use futures::{StreamExt as _, future::try_join_all, stream};
use quarry_client::{ObjectError, ObjectKey, ObjectOptions, UploadState};
use quarry_proto::v1;
use quarry_tests::{calls, cluster::SHARD, rounds::rounds};
use rustix::fs::{MemfdFlags, memfd_create};
use std::{fs::File, io::Write as _};

#[tokio::test]
async fn pages_in_any_order_become_visible_only_together() {
    const LENGTH: usize = 2 * PAGE + 5;
    let rig = Rig::shared().await;
    let site = rig.site(Backend::Folder).await;
    let bytes = content("key", LENGTH);
    let page = |number: usize| bytes.slice(number * PAGE..LENGTH.min((number + 1) * PAGE));

    let gapped = site.objects.create("key").await.unwrap();
    gapped.write_page(2, page(2)).await.unwrap();
    assert_fails!(gapped.finish().await, ObjectError::InvalidPage { .. });

    let writer = site.objects.create("key").await.unwrap();
    writer.write_page(2, page(2)).await.unwrap();
    try_join_all([writer.write_page(1, page(1)), writer.write_page(0, page(0))]).await.unwrap();
    assert_eq!((site.objects.stat("key").await.unwrap(), site.keys("", 10).await), (None, Vec::new()));
    writer.finish().await.unwrap();
    site.assert_reads("key", LENGTH).await;
    site.assert_uploads("key", LENGTH).await;
}

#[tokio::test]
async fn of_two_open_puts_the_first_to_finish_wins_and_no_page_of_a_loser_remains() {
    let rig = Setup::default().start().await;
    let site = rig.site(Backend::Folder).await;
    let mut writers = Vec::new();
    for _ in 0..3 {
        writers.push(site.objects.create("key").await.unwrap());
        writers.last().unwrap().write_page(0, "loses").await.unwrap();
    }
    let winner = site.put("key", SMALL).await.version;
    rig.wait_for_pages(2 * 4).await;

    let [late, aborted, dropped] = writers.try_into().ok().unwrap();
    assert_fails!(late.finish().await, ObjectError::Exists { version, .. } if version == winner);
    aborted.abort().await.unwrap();
    drop(dropped);
    rig.wait_for_pages(2).await;
    site.assert_reads("key", SMALL).await;
    site.assert_uploads("key", SMALL).await;
}

/// A writer that misses the reply to its publish may abort its session.
#[tokio::test]
async fn an_abort_after_the_publish_costs_no_page() {
    let rig = Setup::default().start().await;
    let site = rig.site(Backend::Folder).await;
    let version = site.put_manual("key", SMALL).await.version.map(Into::into);
    let session = v1::ObjectSession { shard: SHARD, namespace: site.objects.info().id.0, key: "key".into(), version };
    let leader = calls::connect(&rig.cluster.address(rig.leader().await)).await.unwrap();
    v1::objects_client::ObjectsClient::new(leader).abort_object(session).await.unwrap();
    site.persist("key").await.unwrap();
    site.assert_uploads("key", SMALL).await;
    rig.wait_for_pages(2).await;
}

#[tokio::test]
async fn put_file_stores_a_window_of_a_memfd() {
    const LENGTH: usize = PAGE + SMALL;
    let rig = Rig::shared().await;
    let site = rig.site(Backend::Folder).await;
    let mut file = File::from(memfd_create("window", MemfdFlags::CLOEXEC).unwrap());
    file.write_all(&[&b"before"[..], &content("key", LENGTH), b"after"].concat()).unwrap();
    let end = 6 + LENGTH as u64;

    assert_fails!(site.objects.put_file("key", &file, 6..end + 6).await, ObjectError::Source(_));
    site.objects.put_file("key", &file, 6..end).await.unwrap();
    file.set_len(0).unwrap();
    site.assert_reads("key", LENGTH).await;
    site.assert_uploads("key", LENGTH).await;
}

#[tokio::test]
async fn a_put_keeps_the_copies_that_it_asks_for() {
    let rig = Setup { data_nodes: 3, ..Setup::default() }.start().await;
    let site = rig.site(Backend::Folder).await;
    for (copies, pages) in [(1, 1), (2, 3), (3, 6)] {
        let key = format!("copies-{copies}");
        assert_eq!(site.put_with(&key, SMALL, ObjectOptions::new().copies(copies)).await.copies, copies);
        rig.wait_for_pages(pages).await;
        site.assert_uploads(&key, SMALL).await;
    }
}

/// The emulators need tens of milliseconds for an upload, so they get a thousand objects only in the long form.
#[tokio::test]
async fn a_thousand_small_objects_are_uploaded_listed_and_deleted() {
    let rig = Rig::shared().await;
    for backend in Backend::ALL {
        let site = &rig.site(backend).await;
        let count = if backend == Backend::Folder { 1_000 } else { rounds(50).min(1_000) };
        let names: Vec<String> = (0..count).map(|number| format!("small/{number:04}")).collect();
        stream::iter(&names).for_each_concurrent(32, async |name| drop(site.put(name, 100).await)).await;
        assert_eq!(site.keys("small/", 300).await, names);

        let keys: Vec<ObjectKey> = names.iter().map(|name| ObjectKey::new(name).unwrap()).collect();
        for result in site.objects.persist(&keys, 3 * PATIENCE).await {
            assert_eq!(result.unwrap().state, Some(UploadState::Uploaded));
        }
        let read = |name: String| async move { assert!(site.store.get(&name).await == Some(content(&name, 100))) };
        stream::iter(names.clone()).for_each_concurrent(32, read).await;

        stream::iter(&names).for_each_concurrent(32, |name| site.delete(name)).await;
        assert_eq!(site.keys("", 300).await, [""; 0]);
    }
}

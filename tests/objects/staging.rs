//! Reads of pages by RDMA from the staging area, and the setting that keeps them on the stream.

use crate::{
    rig::{FIRST, Rig, Setup},
    site::{PAGE, PATIENCE, SMALL, Site, content},
    store::Backend,
};
use futures::future::join_all;
use quarry_admin::scrape::Scrape;
use quarry_client::{Client, Clock, ObjectOptions, Objects, Options, SystemClock, UploadMode};
use quarry_proto::v1;
use quarry_tests::{Member, calls, soon};
use std::{
    fs,
    os::unix::fs::FileExt as _,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

/// More than eight pages, so that a read is a scan.
const PAGES: usize = 9;
const LENGTH: usize = (PAGES - 1) * PAGE + 100_000;

/// One data node, so that its metrics cover every read.
async fn start(config: &'static [(&'static str, &'static str)]) -> (Rig, Site) {
    let rig = Setup { data_nodes: 1, config, change: |spec| spec.node_silence_ms = 120_000, ..Setup::default() };
    let rig = rig.start().await;
    let site = rig.site_with(Backend::Folder, |spec| spec.copies(1)).await;
    (rig, site)
}

/// A client that does not fall back to the stream just because the machine is slow.
async fn reader(rig: &Rig, site: &Site) -> (Client, Objects) {
    let options = Options { timeout: PATIENCE, attempt_timeout: PATIENCE, ..Options::default() };
    let client = rig.cluster.client_with(options).await;
    let objects = client.objects(&site.objects.info().name).await.unwrap();
    (client, objects)
}

/// The hits and the misses of the staging area.
async fn lookups(rig: &Rig) -> [f64; 2] {
    let admin = rig.cluster.admin_address(FIRST).await;
    let scrape = soon("the node shows its metrics", async || Scrape::of(&admin, PATIENCE).await.ok()).await;
    ["hit", "miss"].map(|result| scrape.sum("quarry_datanode_staging_lookups_total", &[("result", result)]))
}

/// Reads 100,000 bytes from the middle of the first page, and returns how many came by RDMA.
async fn read_range(client: &Client, objects: &Objects, key: &str, bytes: &[u8]) -> u64 {
    let before = client.stats().fabric_read_bytes;
    let object = objects.open(key).await.unwrap().unwrap();
    assert!(object.read(77..100_077).await.unwrap() == bytes[77..100_077]);
    assert!(object.read(7..17).await.unwrap() == bytes[7..17]);
    client.stats().fabric_read_bytes - before
}

#[tokio::test(flavor = "multi_thread")]
async fn eight_readers_share_one_read_of_the_disk_and_get_their_bytes_by_rdma() {
    let (mut rig, site) = start(&[]).await;
    site.put_manual("key", LENGTH).await;
    site.put_manual("probe", SMALL).await;
    // The restart empties the node's memory.
    rig.kill(&[FIRST]).await;
    rig.revive().await;
    let (client, objects) = reader(&rig, &site).await;
    soon("the journal serves again", async || objects.get("probe").await.ok()).await;

    let (bytes, buffers) = (content("key", LENGTH), client.buffers(8 * LENGTH + 4096).unwrap());
    let before = client.stats().fabric_read_bytes;
    let read = async |offset: usize| {
        let object = objects.open("key").await.unwrap().unwrap();
        let (mut buffer, filled) = object.read_into_buffer(offset as u64, buffers.take(LENGTH).await.unwrap()).await;
        assert!(buffer.len() == LENGTH && buffer.bytes()[..filled.unwrap()] == bytes[offset..], "from {offset}");
    };
    join_all((0..8).map(read)).await;
    assert!(client.stats().fabric_read_bytes - before >= 8 * LENGTH as u64);
    let [hits, misses] = lookups(&rig).await;
    assert!((1.0..=PAGES as f64).contains(&misses) && hits >= 7.0 * misses, "{hits} hits, {misses} misses");

    // The area gets a new key with each epoch.
    let mut node = calls::data_node(&rig.cluster.address(FIRST)).await.unwrap();
    node.rotate_region(v1::RotateRegionRequest { region: None, why: "a test".to_owned() }).await.unwrap();
    let theirs = content("theirs", PAGE);
    site.store.put("theirs", theirs.clone()).await;
    for (key, bytes) in [("key", &bytes), ("theirs", &theirs)] {
        let is_exact = async || (read_range(&client, &objects, key, bytes).await == 100_000).then_some(());
        soon("only the range moves, by RDMA", is_exact).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn consecutive_short_reads_load_only_their_first_pages() {
    const LONG: usize = (PAGES + 2) * PAGE;
    let (rig, site) = start(&[]).await;
    site.put_manual("key", LONG).await;
    let (client, objects) = reader(&rig, &site).await;
    let (object, bytes) = (objects.open("key").await.unwrap().unwrap(), content("key", LONG));
    let mut resolves = Vec::new();
    for start in (0..LONG).step_by(PAGE / 2) {
        let end = start + PAGE / 2;
        assert!(object.read(start as u64..end as u64).await.unwrap() == bytes[start..end]);
        resolves.push(client.stats().control_calls.get("Resolve").copied());
    }
    // Only a resolve loads a page.
    let after_eight_pages = resolves[2 * (PAGES - 1) - 1];
    assert!(after_eight_pages.is_some() && resolves.last() == Some(&after_eight_pages), "{resolves:?}");
}

/// Changes the byte at `offset` of an object's only page in a node's journal. Returns whether the node has the page.
fn damage(rig: &Rig, node: Member, page: &[u8], offset: usize) -> bool {
    fs::read_dir(rig.cluster.member_dir(node).join("data/journal")).unwrap().any(|entry| {
        let path = entry.unwrap().path();
        let is_segment = path.extension().is_some_and(|it| it == "seg");
        let bytes = if is_segment { fs::read(&path).unwrap() } else { Vec::new() };
        let Some(start) = bytes.windows(32).position(|bytes| *bytes == page[..32]) else { return false };
        let file = fs::File::options().write(true).open(path).unwrap();
        file.write_all_at(&[!page[offset]], (start + offset) as u64).unwrap();
        true
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn readers_find_the_damage_that_a_node_has_not_looked_for() {
    const BYTES: usize = 200_000;
    let rig = Setup { config: &[("journal.size", "64MiB"), ("journal.scrub_rate", "0")], ..Setup::default() };
    let rig = rig.start().await;
    let site = rig.site_with(Backend::Folder, |spec| spec.copies(2)).await;
    let (_client, objects) = reader(&rig, &site).await;
    let objects = objects.with_options(ObjectOptions::new().read_once(true));
    let damaged = async || {
        let status =
            async |node| calls::node_status(&rig.cluster.address(node)).await.unwrap().journal.unwrap().damaged;
        join_all(rig.cluster.data_nodes().into_iter().map(status)).await.into_iter().sum::<u64>()
    };

    // A read chooses its holder by the page's version, so it may take a few objects to meet the damaged copy.
    let mut keys = Vec::new();
    while damaged().await == 0 {
        assert!(keys.len() < 40, "no damage is found");
        let key = format!("whole-{}", keys.len());
        site.put_manual(&key, BYTES).await;
        assert!(damage(&rig, FIRST, &content(&key, BYTES), 100_000));
        assert!(objects.get(&key).await.unwrap().unwrap() == content(&key, BYTES));
        keys.push(key);
    }
    // Repair brings back the page that the node has dropped.
    rig.wait_for_pages(2 * keys.len() as u64).await;

    let bytes = content("ranges", BYTES);
    site.put_with("ranges", BYTES, ObjectOptions::new().upload(UploadMode::Manual).copies(1)).await;
    assert!(rig.cluster.data_nodes().into_iter().any(|node| damage(&rig, node, &bytes, 100_000)));
    let object = objects.open("ranges").await.unwrap().unwrap();
    assert_eq!(object.read(5..9).await.unwrap(), bytes[5..9]);
    assert!(object.read(131_072..BYTES as u64).await.unwrap() == bytes[131_072..]);
    assert_eq!(damaged().await, 1, "these ranges have read only their own blocks");
    let hasty = objects.with_options(ObjectOptions::new().timeout(Duration::from_secs(2)));
    let object = soon("the object opens", async || hasty.open("ranges").await.ok()?).await;
    assert!(object.read(99_999..100_001).await.is_err());
    soon("the node finds the damage", async || (damaged().await == 2).then_some(())).await;
}

/// Advances by 3 s at each reading, so that a ticket lasts for one part of a page.
#[derive(Debug, Default)]
struct HastyClock(AtomicU64);

impl Clock for HastyClock {
    fn wall_ms(&self) -> u64 {
        SystemClock.wall_ms()
    }
    fn boot(&self) -> Duration {
        Duration::from_secs(self.0.fetch_add(3, Ordering::Relaxed))
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_page_that_outlasts_its_ticket_is_continued_under_another() {
    let (rig, site) = start(&[]).await;
    site.put_manual("ours", PAGE).await;
    site.store.put("theirs", content("theirs", PAGE)).await;
    for (key, method) in [("ours", "ReadPage"), ("theirs", "ReadOrigin")] {
        // A busy node lengthens its tickets, so one attempt may need no second one.
        let is_continued = async || {
            let clock = Arc::new(HastyClock::default());
            let options = Options { timeout: PATIENCE, attempt_timeout: PATIENCE, clock, ..Options::default() };
            let client = rig.cluster.client_with(options).await;
            let objects = client.objects(&site.objects.info().name).await.unwrap();
            let object = objects.with_options(ObjectOptions::new().read_once(true)).open(key).await.unwrap().unwrap();
            let before: f64 = lookups(&rig).await.iter().sum();
            let buffer = client.buffers(2 * PAGE).unwrap().take(PAGE).await.unwrap();
            let (mut buffer, filled) = object.read_into_buffer(0, buffer).await;
            assert!(filled.unwrap() == PAGE && *buffer.bytes() == content(key, PAGE)[..], "{key}");
            // A request for a stream is no lookup.
            let tickets = lookups(&rig).await.iter().sum::<f64>() - before;
            (tickets > 1.0 && tickets >= client.stats().control_calls[method] as f64).then_some(())
        };
        soon("the page is read under several tickets, and not streamed", is_continued).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn without_a_staging_area_pages_and_ranges_are_streamed() {
    let (rig, site) = start(&[("journal.staging", "0")]).await;
    let (ours, theirs) = (content("ours", PAGE), content("theirs", PAGE));
    site.put_manual("ours", PAGE).await;
    site.store.put("theirs", theirs.clone()).await;
    let (client, objects) = reader(&rig, &site).await;
    assert_eq!(read_range(&client, &objects, "ours", &ours).await, 0);
    assert_eq!(read_range(&client, &objects, "theirs", &theirs).await, 0);
    assert!(objects.get("theirs").await.unwrap().unwrap() == theirs);
    assert_eq!((client.stats().fabric_reads, lookups(&rig).await), (0, [0.0, 0.0]));
}

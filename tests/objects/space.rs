//! Memory and journal space: large objects, abandoned puts, the cap on unuploaded bytes, and eviction.

use crate::{
    rig::{FIRST, Rig, Setup},
    site::{PAGE, PATIENCE, SMALL, Site, assert_fails, content},
    store::Backend,
};
use quarry_client::{ObjectError, ObjectOptions, ObjectsSpec, Progress, PutError, UploadMode};
use quarry_tests::{LocalSpec, cluster::fresh_name, limited, memory::peak_resident, rounds::rounds};
use std::{pin::pin, process::Stdio, time::Duration};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines},
    process::{Child, ChildStdout, Command},
    time::{Instant, timeout},
};

/// A client process; see `src/bin/object_streamer.rs`.
struct Streamer {
    child: Child,
    lines: Lines<BufReader<ChildStdout>>,
}

impl Streamer {
    /// Starts a put, and waits until the process has written half of it.
    async fn start(rig: &Rig, site: &Site, key: &str, length: u64) -> Self {
        let mut command = Command::new(env!("CARGO_BIN_EXE_object-streamer"));
        command.arg(rig.cluster.cluster_file()).args([&site.objects.info().name, key, &length.to_string()]);
        // On the local path, the data nodes' own pages would count toward the client's resident size.
        command.env("QUARRY_LOCAL_PATH", "off");
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true).spawn().unwrap();
        let mut streamer = Self { lines: BufReader::new(child.stdout.take().unwrap()).lines(), child };
        assert_eq!(streamer.line().await, "half");
        streamer
    }

    async fn line(&mut self) -> String {
        timeout(10 * PATIENCE, self.lines.next_line()).await.unwrap().unwrap().expect("the streamer has failed")
    }

    /// Lets the process take its next step, and returns its report.
    async fn proceed(&mut self) -> String {
        self.child.stdin.as_mut().unwrap().write_all(b"\n").await.unwrap();
        self.line().await
    }
}

/// With `QUARRY_ABUSE_TIMES=8` the object has 4 GiB.
#[tokio::test]
async fn a_large_object_streams_through_little_memory_and_survives_a_node_lost_in_the_middle() {
    const MIB: u64 = 1 << 20;
    let config = &[("journal.size", "16GiB"), ("repair.holder_grace", "1s")];
    let mut rig = Setup { data_nodes: 3, config, ..Setup::default() }.start().await;
    let site = rig.site(Backend::Folder).await;
    let peak = |rig: &Rig, member| peak_resident(rig.cluster.pid(member).unwrap());
    let survivors = rig.cluster.members().into_iter().filter(|member| *member != FIRST);
    let before: Vec<_> = survivors.map(|member| (member, peak(&rig, member))).collect();

    let (length, started) = (rounds(512).min(4096) as u64 * MIB, Instant::now());
    let mut streamer = Streamer::start(&rig, &site, "large", length).await;
    rig.kill(&[FIRST]).await;
    for step in ["stored", "compared", "uploaded", "compared with the origin"] {
        assert_eq!(streamer.proceed().await, step);
        eprintln!("{} MiB {step} after {:.1?}", length / MIB, started.elapsed());
    }

    let client: u64 = streamer.proceed().await.parse().unwrap();
    eprintln!("the client grew by {} MiB", client / MIB);
    assert!(client <= 256 * MIB);
    for (member, before) in before {
        let growth = peak(&rig, member) - before;
        eprintln!("{member} grew by {} MiB", growth / MIB);
        // A data node's region of 256 MiB and staging area of 128 MiB become resident when they are first written.
        assert!(growth <= if rig.cluster.metas().contains(&member) { 64 } else { 256 + 128 + 256 } * MIB);
    }
}

/// A session ends after a minute, so the short form only checks that it blocks nothing.
#[tokio::test]
async fn a_killed_writer_leaves_no_object_and_does_not_block_its_key() {
    let rig = Setup::default().start().await;
    let site = rig.site(Backend::Folder).await;
    let mut streamer = Streamer::start(&rig, &site, "key", 4 * PAGE as u64).await;
    rig.wait_for_pages(2 * 2).await;
    streamer.child.kill().await.unwrap();

    assert_eq!(site.objects.stat("key").await.unwrap(), None);
    site.put("key", SMALL).await;
    site.assert_uploads("key", SMALL).await;
    site.assert_reads("key", SMALL).await;
    if rounds(1) > 1 {
        rig.wait_for_pages(2).await;
    }
}

/// Puts manual objects of one page until the cap refuses one, and returns their keys.
async fn fill(site: &Site) -> Vec<String> {
    let objects = site.objects.with_options(ObjectOptions::new().upload(UploadMode::Manual));
    let mut keys = Vec::new();
    for key in (0..100).map(|number| format!("key-{number}")) {
        match objects.put(&key, content(&key, PAGE)).await {
            Ok(_) => keys.push(key),
            Err(ObjectError::Put(error @ PutError::NoSpace { .. })) if error.to_string().contains("unuploaded") => {
                return keys;
            }
            Err(other) => panic!("{other:?}"),
        }
    }
    panic!("no put was refused");
}

#[tokio::test]
async fn unuploaded_objects_are_capped_and_never_evicted() {
    let config = &[("journal.size", "128MiB"), ("objects.unuploaded_share", "25")];
    let rig = Setup { config, ..Setup::default() }.start().await;
    let site = rig.site(Backend::Folder).await;
    let keys = fill(&site).await;
    // The share is eight pages. Slots that were granted before it was full are still written.
    assert!((7..=16).contains(&keys.len()), "a quarter of the journal holds {} pages", keys.len());
    assert!(fill(&rig.site(Backend::Folder).await).await.len() <= 1, "all namespaces share the cap");
    for key in &keys {
        site.assert_reads(key, PAGE).await;
        site.persist(key).await.unwrap();
    }
    site.put_manual("after", PAGE).await;
}

/// The share has 33 pages, so the first pages of the put are stored while the others already wait. A put may exceed the
/// share by its 16 pages in flight, so only a longer one is sure to fail.
#[tokio::test]
async fn a_put_that_fills_the_journals_waits_for_one_timeout_and_not_for_two() {
    const TIMEOUT: Duration = Duration::from_secs(8);
    let config = &[("journal.size", "512MiB"), ("objects.unuploaded_share", "26")];
    let rig = Setup { config, ..Setup::default() }.start().await;
    let site = rig.site(Backend::Folder).await;
    site.objects.begin_multipart("left").await.unwrap().put_part(1, vec![1; 31 * PAGE]).await.unwrap();

    let progress = Progress::new();
    let objects = site.objects.with_options(ObjectOptions::new().timeout(TIMEOUT).progress(progress.clone()));
    let mut put = pin!(objects.put("late", vec![2; 32 * PAGE]));
    let (mut stored, mut stored_at) = (0, Instant::now());
    let result = loop {
        if let Ok(result) = timeout(Duration::from_millis(50), &mut put).await {
            break result;
        }
        if progress.bytes() > stored {
            (stored, stored_at) = (progress.bytes(), Instant::now());
        }
        assert!(stored_at.elapsed() < TIMEOUT * 7 / 4, "the put still waits, with {stored} bytes stored");
    };
    assert_fails!(result, ObjectError::Put(PutError::NoSpace { .. }));
    assert!(stored > 0);
}

/// The share has eight pages. Each put fits alone, and no two fit together.
#[tokio::test]
async fn puts_of_known_length_take_turns_and_one_that_can_never_fit_moves_no_byte() {
    let config = &[("journal.size", "128MiB"), ("objects.unuploaded_share", "26")];
    let change = |spec: &mut LocalSpec| (spec.raft.shards, spec.node_silence_ms) = (2, 120_000);
    let rig = Setup { config, change, ..Setup::default() }.start().await;
    let site = rig.site(Backend::Folder).await;
    let other = rig.client().await.objects(&site.objects.info().name).await.unwrap();
    let keys = ["a", "b", "c"];
    let [a, b, c] = keys.map(|key| content(key, 7 * PAGE));
    tokio::try_join!(site.objects.put("a", a), other.put("b", b), other.put("c", c)).unwrap();
    for key in keys {
        site.assert_uploads(key, 7 * PAGE).await;
    }

    let limited = rig.site_with(Backend::Folder, |spec| spec.quota_bytes(8 * PAGE as u64)).await;
    for (site, pages, limit) in [(&site, 9, "unuploaded_share"), (&limited, 3, "quota")] {
        let progress = Progress::new();
        let objects = site.objects.with_options(ObjectOptions::new().progress(progress.clone()));
        assert_fails!(
            objects.put("large", vec![0; pages * PAGE]).await,
            ObjectError::Put(PutError::NoSpace { resource, retry_after: None })
                if resource.contains("can never fit") && resource.contains(limit) && !resource.contains("delete")
        );
        assert_eq!(progress.bytes(), 0);
    }
}

/// Without an origin, the whole journal is the limit. It holds fewer than twelve pages.
#[tokio::test]
async fn the_younger_of_two_streams_gives_way_when_they_fill_the_journals() {
    let change = |spec: &mut LocalSpec| spec.node_silence_ms = 120_000;
    let rig = Setup { config: &[("journal.size", "48MiB")], change, ..Setup::default() }.start().await;
    let client = rig.client().await;
    let objects = limited::create_objects(&client, ObjectsSpec::new(fresh_name("streams"))).await.unwrap();
    let (mut older, younger) = (objects.create("older").await.unwrap(), objects.create("younger").await.unwrap());
    for number in 0..6 {
        younger.write_page(number, vec![1; PAGE]).await.unwrap();
    }
    older.write(&content("older", 7 * PAGE)).await.unwrap();
    older.finish().await.unwrap();
    assert_fails!(
        younger.finish().await,
        ObjectError::Put(PutError::NoSpace { resource, retry_after: Some(_) }) if resource.contains("gave way")
    );
    assert!(objects.get("older").await.unwrap() == Some(content("older", 7 * PAGE)));
}

#[tokio::test]
async fn uploaded_objects_make_room_in_the_journals_and_the_quota_and_are_read_from_the_origin() {
    let rig = Setup { config: &[("journal.size", "64MiB")], ..Setup::default() }.start().await;
    for (quota, count) in [(8 * PAGE as u64, 8), (u64::MAX, 20)] {
        let site = rig.site_with(Backend::Folder, |spec| spec.quota_bytes(quota)).await;
        site.put_manual("pinned", SMALL).await;
        let keys: Vec<String> = (0..count).map(|number| format!("key-{number}")).collect();
        site.put(&keys[0], PAGE).await;
        let opened = site.objects.open(&keys[0]).await.unwrap().unwrap();
        site.persist(&keys[0]).await.unwrap();
        for key in &keys[1..] {
            site.put_with(key, PAGE, ObjectOptions::new().wait_for_origin(PATIENCE)).await;
        }

        assert!(!site.stat(&keys[0]).await.cached && site.stat("pinned").await.cached);
        assert!(opened.read(0..u64::MAX).await.unwrap() == content(&keys[0], PAGE));
        for key in &keys {
            site.assert_reads(key, PAGE).await;
        }
        site.assert_reads("pinned", SMALL).await;
    }
}

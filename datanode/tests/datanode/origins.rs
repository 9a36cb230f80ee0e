//! The `Origins` service with a real folder origin: uploads, their limits, and read-through.
//!
//! A test's node runs on the test's thread, so a thread-local recorder counts its requests to the origin.
#![expect(clippy::disallowed_methods, reason = "tests read and damage files")]

use crate::{
    origin_rig::{Object, PAGE, Rig, call, metric, pattern, requests},
    support::{FakeMeta, NAMESPACE, config, refusal, until},
};
use futures::future::join_all;
use metrics_exporter_prometheus::PrometheusBuilder;
use quarry_datanode::{DataNode, JournalConfig, journal};
use quarry_proto::{
    protocol::Announce,
    refusal::Refusal,
    v1::{
        self,
        change_reply::Outcome as Change,
        origin_failure::Kind,
        origins_client::OriginsClient,
        stage_part_reply::{Outcome, PageUnavailable},
    },
};
use quarry_wire::{ids::NodeId, object::ObjectPolicy};
use std::{fs, os::unix::fs::FileExt as _, time::Duration};
use tokio::time::Instant;
use tonic::transport::Channel;

#[tokio::test]
async fn an_upload_streams_own_and_foreign_pages_and_is_committed_once_and_deleted() {
    let recorder = PrometheusBuilder::new().build_recorder();
    let _recording = metrics::set_default_local_recorder(&recorder);
    let (rig, mut object) = (Rig::start(|_| {}).await, Object::new("run/model", 1, 4 * PAGE + 77));
    rig.journal(10, &object, [0, 1, 3]).await;
    rig.journal(11, &object, [2, 4]).await;
    let (b, a) = (rig.node(11).await, rig.node(10).await);
    assert_eq!(a.begin(&mut object).await, []);
    let parts = join_all([a.stage(object.part(0, &[11, 10])), b.stage(object.part(1, &[11]))]).await;
    assert_eq!(b.begin(&mut object).await.into_iter().map(Outcome::Staged).collect::<Vec<_>>(), parts);
    assert_eq!(a.look("run/model").await.unwrap().object, None);
    assert_eq!(a.commit(&object, &parts).await, Change::Done);
    assert!(fs::read(rig.path("origin/saved/run/model")).unwrap() == object.bytes);
    assert_eq!(metric(&recorder, "quarry_origin_uploaded_bytes_total"), object.target.length);
    assert_eq!(metric(&recorder, "quarry_origin_fetched_bytes_total"), PAGE as u64);

    let mut rival = Object::new("run/model", 2, 0);
    a.begin(&mut rival).await;
    assert_eq!(a.commit(&rival, &[a.stage(rival.part(0, &[])).await]).await, Change::ConditionFailed);
    let abort = v1::AbortUploadRequest { target: Some(rival.target) };
    assert_eq!(a.client().abort_upload(call(abort)).await.unwrap().into_inner().failure, None);

    let look = a.look("run/model").await.unwrap();
    let found = look.object.unwrap();
    assert_eq!((found.version, found.checksum), (object.target.version, object.target.checksum));
    let delete = v1::DeleteOriginRequest {
        namespace: NAMESPACE.0,
        key: object.target.key,
        etag: found.etag,
        not_after_ms: look.origin_ms + 600_000,
        version: None,
    };
    for outcome in [Change::Done, Change::ConditionFailed] {
        assert_eq!(a.client().delete_origin(call(delete.clone())).await.unwrap().into_inner().outcome(), outcome);
    }
    assert_eq!(requests(&recorder, "check"), 1, "the right to write is remembered");
}

#[tokio::test]
async fn a_damaged_page_is_reported_and_comes_from_another_holder_or_fails_the_part() {
    let (rig, mut object) = (Rig::start(|_| {}).await, Object::new("key", 1, PAGE + 5000));
    rig.journal(10, &object, [0, 1]).await;
    rig.journal(11, &object, [1]).await;
    let (_b, a) = (rig.node(11).await, rig.node(10).await);
    let folder = rig.path("10").join(journal::FOLDER);
    let stored = journal::inspect(&folder).unwrap().pages.remove(1);
    let segment = fs::OpenOptions::new().write(true).open(folder.join(stored.file)).unwrap();
    segment.write_all_at(b"damage", stored.payload_offset).unwrap();

    a.begin(&mut object).await;
    assert_eq!(a.stage(object.part(0, &[10])).await, Outcome::Unavailable(PageUnavailable { index: 1 }));
    assert_eq!(a.stage(object.part(0, &[])).await, Outcome::Unavailable(PageUnavailable { index: 0 }));
    assert_eq!(a.begin(&mut object).await, []);
    let name = v1::PageName::from(&object.pages[1].name);
    let is_reported = async || rig.meta.state.lock().reports.iter().any(|report| report.dropped.contains(&name));
    until("the damage is reported", is_reported).await;

    assert_eq!(a.commit(&object, &[a.stage(object.part(0, &[99, 10, 11])).await]).await, Change::Done);
    assert!(fs::read(rig.path("origin/saved/key")).unwrap() == object.bytes);
}

#[tokio::test]
async fn a_part_with_other_pages_than_its_own_is_refused() {
    let (rig, mut object) = (Rig::start(|_| {}).await, Object::new("key", 1, 100));
    let a = rig.node(10).await;
    a.begin(&mut object).await;
    let good = object.part(0, &[10]);
    let requests = [
        ("number", v1::StagePartRequest { number: 1, ..good.clone() }),
        ("pages", v1::StagePartRequest { pages: Vec::new(), ..good.clone() }),
        ("pages", v1::StagePartRequest { pages: Object::new("key", 2, 100).part(0, &[10]).pages, ..good.clone() }),
        ("pages", v1::StagePartRequest { pages: Object::new("key", 1, 99).part(0, &[10]).pages, ..good }),
    ];
    for (field, request) in requests {
        let refused = refusal(&a.client().stage_part(call(request)).await.unwrap_err());
        assert!(matches!(&refused, Refusal::Malformed(it) if it.field == field), "{refused}");
    }
}

#[tokio::test]
async fn a_part_larger_than_the_rate_keeps_the_rate_and_outlasts_its_calls() {
    let rig = Rig::start(|policy| policy.upload_bytes_per_second = Some(64 << 10)).await;
    let mut object = Object::new("key", 1, 160 << 10);
    rig.journal(10, &object, [0]).await;
    let a = rig.node(10).await;
    a.begin(&mut object).await;
    let (part, started) = (object.part(0, &[10]), Instant::now());
    let outcome = loop {
        assert!(started.elapsed() < Duration::from_secs(120), "each call starts the part again");
        // On a busy machine, the reply to so short a call may be late.
        let call = quarry_cluster::with_timeout(part.clone(), Instant::now() + Duration::from_secs(1));
        match a.client().stage_part(call).await.map(|reply| reply.into_inner().outcome.unwrap()) {
            Ok(Outcome::RetryAfterMs(_)) | Err(_) => {}
            Ok(outcome) => break outcome,
        }
    };
    assert!(started.elapsed() >= Duration::from_millis(2400), "{:?}", started.elapsed());
    assert_eq!(a.commit(&object, &[outcome]).await, Change::Done);
    assert!(fs::read(rig.path("origin/saved/key")).unwrap() == object.bytes);
}

#[tokio::test]
async fn a_part_over_the_limit_is_deferred_until_a_dropped_call_frees_its_place() {
    let recorder = PrometheusBuilder::new().build_recorder();
    let _recording = metrics::set_default_local_recorder(&recorder);
    let rig = Rig::start(|policy| (policy.upload_parts, policy.upload_bytes_per_second) = (1, Some(64 << 10))).await;
    let (mut slow, mut small) = (Object::new("slow", 1, PAGE), Object::new("small", 2, 0));
    rig.journal(10, &slow, [0]).await;
    let a = rig.node(10).await;
    a.begin(&mut slow).await;
    a.begin(&mut small).await;
    let in_flight = async |parts| {
        until("the parts are counted", async || metric(&recorder, "quarry_origin_parts_in_flight") == parts).await;
    };
    let deferred = async {
        in_flight(1).await;
        a.stage_within(&small.part(0, &[]), Duration::from_secs(30)).await
    };
    tokio::select! {
        outcome = a.stage(slow.part(0, &[10])) => panic!("a page takes 64 s at this rate: {outcome:?}"),
        outcome = deferred => assert!(matches!(outcome, Outcome::RetryAfterMs(1..)), "{outcome:?}"),
    }
    in_flight(0).await;
    assert_eq!(a.commit(&small, &[a.stage(small.part(0, &[])).await]).await, Change::Done);
}

#[tokio::test]
async fn many_readers_cause_one_request_for_the_policy_the_metadata_and_each_page() {
    let recorder = PrometheusBuilder::new().build_recorder();
    let _recording = metrics::set_default_local_recorder(&recorder);
    let (rig, bytes) = (Rig::start(|_| {}).await, pattern(1, PAGE + 9));
    rig.put_in_origin("key", &bytes);
    let a = rig.node(10).await;
    until("the node knows its generation", async || rig.meta.state.lock().heartbeats.get(&NodeId(10)) > Some(&1)).await;
    let reader = async || {
        let object = a.stat("key", 0).await.unwrap().unwrap();
        assert!(a.read("key", &object, 0).await.unwrap() == bytes[..PAGE]);
        assert_eq!(a.read("key", &object, 1).await.unwrap(), bytes[PAGE..]);
    };
    join_all((0..8).map(|_| reader())).await;
    reader().await;
    assert_eq!((requests(&recorder, "look"), requests(&recorder, "read")), (1, 2));
    assert_eq!(rig.meta.state.lock().policy_fetches, 1);
}

#[tokio::test]
async fn metadata_serves_no_caller_with_another_mark_and_a_miss_is_not_cached() {
    let rig = Rig::start(|_| {}).await;
    let a = rig.node(10).await;
    assert_eq!(a.stat("key", 5).await, Ok(None));
    rig.put_in_origin("key", b"first");
    let first = a.stat("key", 5).await.unwrap();
    assert!(first.is_some());
    fs::remove_file(rig.path("origin/saved/key")).unwrap();
    assert_eq!(a.stat("key", 5).await.unwrap(), first);
    assert_eq!(a.stat("key", 6).await, Ok(None));
    assert_eq!(a.stat("key", 5).await, Ok(None));
}

#[tokio::test]
async fn metadata_is_revalidated() {
    let rig = Rig::start(|policy| policy.revalidate_after = Duration::from_millis(50)).await;
    let a = rig.node(10).await;
    for bytes in [&b"first"[..], b"the second"] {
        rig.put_in_origin("key", bytes);
        let is_seen = async || a.stat("key", 0).await.unwrap().unwrap().length == bytes.len() as u64;
        until("the node sees the object", is_seen).await;
    }
}

#[tokio::test]
async fn a_changed_object_is_never_mixed_with_its_older_self() {
    let (rig, old, new) = (Rig::start(|_| {}).await, pattern(1, PAGE + 9), pattern(2, PAGE + 9));
    rig.put_in_origin("key", &old);
    let a = rig.node(10).await;
    let before = a.stat("key", 0).await.unwrap().unwrap();
    assert_eq!(a.read("key", &before, 1).await.unwrap(), old[PAGE..]);
    rig.put_in_origin("key", &new);
    assert_eq!(a.read("key", &before, 1).await.unwrap(), old[PAGE..]);
    assert_eq!(a.read("key", &before, 0).await.err(), Some(Kind::Changed));
    let after = a.stat("key", 0).await.unwrap().unwrap();
    assert_ne!(after.etag, before.etag);
    assert_eq!(a.read("key", &after, 1).await.unwrap(), new[PAGE..]);
}

#[tokio::test]
async fn a_damaged_or_unwritable_cache_only_costs_another_read() {
    let recorder = PrometheusBuilder::new().build_recorder();
    let _recording = metrics::set_default_local_recorder(&recorder);
    let (rig, bytes) = (Rig::start(|_| {}).await, pattern(1, 5000));
    rig.put_in_origin("key", &bytes);
    let a = rig.node(10).await;
    let object = a.stat("key", 0).await.unwrap().unwrap();
    let read_twice = async |total| {
        for _ in 0..2 {
            assert_eq!(a.read("key", &object, 0).await.unwrap(), bytes);
        }
        assert_eq!(requests(&recorder, "read"), total);
    };
    read_twice(1).await;
    for (damaged, total) in [(pattern(2, 5000), 2), (pattern(1, 4999), 3)] {
        let [file] = rig.cached_files(10).try_into().unwrap();
        fs::write(file, damaged).unwrap();
        read_twice(total).await;
    }
    fs::remove_dir_all(rig.path("10/origin-cache")).unwrap();
    fs::write(rig.path("10/origin-cache"), "not a folder").unwrap();
    read_twice(5).await;
}

#[tokio::test]
async fn the_cache_keeps_its_size_and_starts_empty() {
    let mut rig = Rig::start(|_| {}).await;
    rig.origins.cache_bytes = 250_000;
    let a = rig.node(10).await;
    for (seed, key) in (0..).zip(["a", "b", "a", "c"]) {
        if !rig.path("origin/saved").join(key).exists() {
            rig.put_in_origin(key, &pattern(seed, 100_000));
        }
        a.read(key, &a.stat(key, 0).await.unwrap().unwrap(), 0).await.unwrap();
    }
    let mut seeds: Vec<u8> = rig.cached_files(10).iter().map(|file| fs::read(file).unwrap()[0]).collect();
    seeds.sort_unstable();
    assert_eq!(seeds, [0, 3], "b was used least recently");
    a.node.shutdown().await;
    let _a = rig.node(10).await;
    assert!(rig.cached_files(10).is_empty());
}

#[tokio::test]
async fn an_error_of_the_origin_is_not_a_miss_and_is_not_cached() {
    let rig = Rig::start(|_| {}).await;
    rig.put_in_origin("known", b"bytes");
    rig.put_in_origin("other", b"bytes");
    let a = rig.node(10).await;
    let known = a.stat("known", 0).await.unwrap().unwrap();
    fs::rename(rig.path("origin"), rig.path("unmounted")).unwrap();
    assert_eq!(a.stat("other", 0).await, Err(Kind::NoContainer));
    assert_eq!(a.read("known", &known, 0).await, Err(Kind::NoContainer));
    assert_eq!(a.look("other").await.unwrap().failure.unwrap().kind(), Kind::NoContainer);
    fs::rename(rig.path("unmounted"), rig.path("origin")).unwrap();
    assert!(a.stat("other", 0).await.unwrap().is_some());
    assert_eq!(a.read("known", &known, 0).await.unwrap(), b"bytes");
}

#[tokio::test]
async fn a_listing_resumes_and_a_check_names_the_failed_step() {
    let mut rig = Rig::start(|_| {}).await;
    ["a1", "a2", "a3", "b"].into_iter().for_each(|key| rig.put_in_origin(key, b"bytes"));
    let a = rig.node(10).await;
    let mut request =
        v1::ListOriginRequest { namespace: NAMESPACE.0, prefix: "a".into(), limit: 2, ..Default::default() };
    let mut keys = Vec::new();
    loop {
        let reply = a.client().list_origin(call(request.clone())).await.unwrap().into_inner();
        keys.extend(reply.entries.into_iter().map(|entry| entry.key));
        if reply.resume.is_empty() {
            break;
        }
        (request.after, request.resume) = (keys.last().cloned().unwrap_or_default(), reply.resume);
    }
    assert_eq!(keys, ["a1", "a2", "a3"]);

    let check = v1::CheckOriginRequest { origin: "folder://saved".to_owned(), ..Default::default() };
    let steps = a.client().check_origin(call(check.clone())).await.unwrap().into_inner().steps;
    assert!(steps.len() > 1 && steps.iter().all(|step| step.failure.is_none()), "{steps:?}");
    rig.origins.folder = None;
    let b = rig.node(11).await;
    let [step] = b.client().check_origin(call(check)).await.unwrap().into_inner().steps.try_into().unwrap();
    assert!(step.name == "list" && step.failure.unwrap().why.contains("origin.folder"));
}

#[tokio::test]
async fn a_policy_comes_from_any_replica_that_has_it() {
    let (rig, lagging) = (Rig::start(|_| {}).await, FakeMeta::start().await);
    let mut config = config(&lagging, NodeId(10), &rig.path("10"));
    config.metas.push(rig.meta.address.to_string());
    let node = DataNode::start_with(config, JournalConfig::default(), rig.origins.clone(), None).await.unwrap();
    until("the node knows its generation", async || lagging.state.lock().heartbeats.get(&NodeId(10)) > Some(&1)).await;
    let channel = Channel::from_shared(format!("http://{}", node.address())).unwrap().connect_lazy();
    let client = OriginsClient::with_interceptor(channel, Announce);
    let look = async |namespace| {
        let request = v1::LookRequest { namespace, key: "key".into(), writable: false };
        client.clone().look(call(request)).await.map(|it| it.into_inner().failure).map_err(|status| refusal(&status))
    };
    assert_eq!(look(NAMESPACE.0).await, Ok(None));
    assert!(matches!(look(8).await, Err(Refusal::UnknownNamespace(_))));
    rig.meta.state.lock().policies.insert(8, (&ObjectPolicy::new(None)).into());
    assert!(matches!(look(8).await, Err(Refusal::Malformed(it)) if it.field == "namespace"));

    rig.meta.state.lock().partitioned = true;
    assert!(matches!(look(9).await, Err(Refusal::NotReady(_))));
    assert_eq!(look(NAMESPACE.0).await, Ok(None));
    let delete = v1::DeleteOriginRequest { namespace: 9, key: "key".into(), etag: "1".into(), ..Default::default() };
    assert_eq!(client.clone().delete_origin(call(delete)).await.unwrap().into_inner().outcome(), Change::Failed);
}

#[tokio::test]
async fn after_a_restore_a_namespace_id_may_name_another_origin() {
    let rig = Rig::start(|_| {}).await;
    rig.put_in_origin("key", b"bytes");
    fs::create_dir(rig.path("origin/other")).unwrap();
    let a = rig.node(10).await;
    assert!(a.stat("key", 0).await.unwrap().is_some());
    {
        let mut state = rig.meta.state.lock();
        state.generation = 2;
        state.policies.get_mut(&NAMESPACE.0).unwrap().origin = "folder://other".to_owned();
    }
    until("the node uses the new policy", async || a.stat("key", 0).await == Ok(None)).await;
}

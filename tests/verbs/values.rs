//! The Rust and Python clients move values and objects over the card.

use crate::support::{CLIENT_IP, MIB, NODE, NODE_IPS, cluster, options, pattern, pinned_mib, raw, shell};
use quarry_client::{NamespaceSpec, ObjectOptions, ObjectsSpec, Options, UploadState};
use quarry_tests::{
    Member, Signal,
    cluster::{create_namespace, fresh_name},
    limited,
    raw::reader,
    rounds::rounds,
    soon,
    wait::{TIMEOUT, patiently},
};
use quarry_wire::ids::{NodeId, RegionId, RegionIndex};

const SIZES: [usize; 4] = [0, 4096, 100_001, MIB];

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an RDMA card: run tools/test-verbs"]
async fn both_classes_and_objects_work_on_two_nodes_and_survive_the_loss_of_one() {
    let mut cluster = cluster(2, |spec| (spec.plaintext, spec.region_bytes) = (false, vec![256 << 20])).await;
    let raw = raw(&cluster).await;
    for (node, ip) in [NODE, NodeId(102)].into_iter().zip(NODE_IPS) {
        let record = raw.record(RegionId { node, index: RegionIndex(0) }).await;
        assert_eq!((record.provider.as_str(), reader(&record).ip()), ("verbs;ofi_rxm", Some(ip)));
    }
    let client = cluster.client_with(Options { fabric_bind: Some(CLIENT_IP), ..options() }).await;
    let cache = limited::create_namespace(&client, NamespaceSpec::cache(fresh_name("cache"))).await.unwrap();
    let durable = limited::create_namespace(&client, NamespaceSpec::durable(fresh_name("durable"))).await.unwrap();
    for (seed, size) in (0..).zip(SIZES) {
        for namespace in [&cache, &durable] {
            namespace.put([seed], pattern(seed, size)).await.unwrap();
        }
    }
    let objects =
        limited::create_objects(&client, ObjectsSpec::new(fresh_name("objects")).origin("folder://o".parse().unwrap()))
            .await
            .unwrap();
    let object = pattern(9, MIB);
    let awaited = objects.with_options(ObjectOptions::new().wait_for_origin(TIMEOUT));
    assert_eq!(awaited.put("object", object.clone()).await.unwrap().state, Some(UploadState::Uploaded));

    for is_degraded in [false, true] {
        if is_degraded {
            cluster.kill(Member::Data(NODE.0), Signal::KILL).await.unwrap();
        }
        let before = client.stats().fabric_read_bytes;
        for (seed, size) in (0..).zip(SIZES) {
            for namespace in [&cache, &durable] {
                assert!(namespace.get([seed]).await.unwrap().unwrap().bytes == pattern(seed, size), "{size} bytes");
            }
        }
        let one_sided = client.stats().fabric_read_bytes - before;
        assert!(objects.get("object").await.unwrap().unwrap() == object);
        if limited::is_on() {
            assert_eq!(client.stats().fabric_read_bytes, 0, "a limited client has no read key");
            continue;
        }
        assert!(one_sided >= 2 * MIB as u64, "the values came over the fabric");
        // A range always comes from a journal. It is streamed while the card is still registering the staging area.
        let is_staged = async || {
            let (opened, before) = (objects.open("object").await.unwrap().unwrap(), client.stats().fabric_read_bytes);
            assert!(opened.read(7..100_007).await.unwrap() == object[7..100_007]);
            (client.stats().fabric_read_bytes - before == 100_000).then_some(())
        };
        soon("a range of the object is read by RDMA from the staging area", is_staged).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an RDMA card: run tools/test-verbs"]
async fn a_client_pins_each_window_once_for_all_nodes() {
    let cluster = cluster(2, |_| {}).await;
    let (before, window) = (pinned_mib(std::process::id()), 64);
    let client = cluster.client_with(options()).await;
    create_namespace(&client, 2, None).await.put("key", "value").await.unwrap();
    // Each of the two write endpoints has two pools of 16.3 MiB.
    let pinned = pinned_mib(std::process::id()) - before;
    assert!((window..=window + 2 * 34).contains(&pinned), "{pinned} MiB");
}

/// A card completes a write before its bytes are in memory, unless they are read back (`fabric/src/backend/cards.rs`).
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an RDMA card: run tools/test-verbs"]
async fn a_commit_never_precedes_its_bytes() {
    let cluster = cluster(1, |_| {}).await;
    let (client, raw) = (cluster.client_with(options()).await, raw(&cluster).await);
    let namespace = create_namespace(&client, 1, None).await;
    let record = raw.record(RegionId { node: NODE, index: RegionIndex(0) }).await;
    raw.read(&record, 0, 1).await.unwrap();
    for round in 0..rounds(3) {
        let (key, value) = (format!("key-{round}"), pattern(round.to_le_bytes()[0], MIB));
        // Another connection reads the end of the frame as soon as the shard knows the value, and never retries.
        let end_when_committed = async {
            let copy = loop {
                if let Some(copy) = raw.copies(namespace.info().id, &key).await.pop() {
                    break copy;
                }
            };
            raw.read(&record, copy.offset + copy.frame_bytes as u64 - 64, 64).await.unwrap()
        };
        let put = async { namespace.put(&key, value.clone()).await.unwrap() };
        let (_, end) = tokio::join!(put, tokio::time::timeout(TIMEOUT, end_when_committed));
        assert_eq!(end.unwrap(), value[value.len() - 64..], "round {round}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an RDMA card: run tools/test-verbs"]
async fn a_limited_engine_reads_weights_and_moves_blocks() {
    let cluster = cluster(2, |spec| (spec.plaintext, spec.region_bytes) = (false, vec![256 << 20])).await;
    let python = std::env::var("QUARRY_TEST_PYTHON").unwrap();
    let program = concat!(env!("CARGO_MANIFEST_DIR"), "/../client/python/tests/on_verbs.py");
    let admin = limited::admin(&cluster.client_with(options()).await).await;
    admin.create_namespace(NamespaceSpec::cache("kv")).await.unwrap();
    let models = admin.create_objects(ObjectsSpec::new("models")).await.unwrap();
    patiently(models.put("weights", vec![7; MIB])).await.unwrap();
    let script = format!(
        "cd '{}'
        quarry keys client --root root.key --role writer --name engine --namespace kv --namespace models:reader --out e.pem
        QUARRY_CREDENTIALS=e.pem '{python}' '{program}' engine $QUARRY_CLUSTER",
        cluster.dir().display()
    );
    let output = shell(&cluster.cluster_file(), &script).await;
    assert!(output.succeeded(), "{output:?}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an RDMA card: run tools/test-verbs"]
async fn python_needs_no_variable_and_reports_a_library_that_was_initialised_before() {
    let cluster = cluster(2, |_| {}).await;
    let python = std::env::var("QUARRY_TEST_PYTHON").unwrap();
    let run = async |case: &str| {
        let program = concat!(env!("CARGO_MANIFEST_DIR"), "/../client/python/tests/on_verbs.py");
        let output = shell(&cluster.cluster_file(), &format!("'{python}' '{program}' {case} $QUARRY_CLUSTER")).await;
        assert!(output.succeeded(), "{output:?}");
        output.stdout
    };
    run("transfers").await;
    let refused = run("preloaded").await;
    assert!(refused.contains("FI_MR_CACHE_MONITOR=disabled") && refused.contains("already used"), "{refused}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an RDMA card: run tools/test-verbs"]
async fn the_bundled_library_works_beside_another_that_is_configured_for_efa() {
    let cluster = cluster(2, |_| {}).await;
    let python = std::env::var("QUARRY_TEST_PYTHON").unwrap();
    let program = concat!(env!("CARGO_MANIFEST_DIR"), "/../client/python/tests/on_verbs.py");
    let script = format!("QUARRY_LIBFABRIC=$LD_LIBRARY_PATH/quarry '{python}' '{program}' bundled $QUARRY_CLUSTER");
    let output = shell(&cluster.cluster_file(), &script).await;
    assert!(output.succeeded(), "{output:?}");
}

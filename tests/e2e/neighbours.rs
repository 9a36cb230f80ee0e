//! Namespaces that share a cluster: the limit on pins, who uses what, and what a delete leaves behind.

use crate::{
    blocks::{cache, engine, keys, metric, store},
    trust::{Authority, DAY},
};
use futures::future::try_join_all;
use quarry_admin::scrape::get;
use quarry_client::{Key, Namespace, ObjectsSpec, Pin, PinError, Unuploaded, with_deadline};
use quarry_tests::{
    TestCluster,
    cluster::{create_namespace, small},
    soon,
    tools::{self, CommandOutput},
    wait::TIMEOUT,
};
use quarry_wire::{certificate::Role, limits::PIN_MAX};
use std::{fs, time::Duration};
use tokio::time::Instant;

const MIB: u64 = 1 << 20;
/// Four values fill one MiB.
const VALUE_BYTES: usize = 255_000;

/// Runs a command of `quarry` with credentials that have only `role`.
async fn quarry_as(cluster: &TestCluster, role: Role, command: &str) -> CommandOutput {
    let authority = Authority::of(cluster);
    let credentials = authority.file(&authority.client(&[role], "neighbour"), DAY);
    let file = cluster.cluster_file();
    let common = ["--cluster", file.to_str().unwrap(), "--credentials", credentials.to_str().unwrap(), "-o", "json"];
    tools::run("quarry", &Vec::from_iter(command.split(' ').chain(common))).await
}

async fn warnings(cluster: &TestCluster) -> String {
    cluster.raft_admin(&["health"]).await.json()["warnings"].to_string()
}

/// Puts one MiB, and pins every second value of it.
async fn put_and_pin(values: &Namespace, round: u32) -> Result<Pin, PinError> {
    let keys = [0, 1, 2, 3].map(|number| Key::new(format!("{round}-{number}")).unwrap());
    try_join_all(keys.iter().map(|key| values.put(key, vec![7; VALUE_BYTES]))).await.unwrap();
    let pinned = Vec::from_iter(keys.into_iter().step_by(2));
    values.pin(&pinned, PIN_MAX).await
}

#[tokio::test]
async fn sparse_pins_stop_once_a_neighbour_lacks_room_and_health_names_their_namespace() {
    let cluster = cache(1, 64 * MIB).await;
    let (neighbour, _) = engine(&cluster).await;
    let greedy = create_namespace(&cluster.patient_client().await, 1, None).await;
    let name = &greedy.info().name;

    // Without a neighbour in need, pins may pass the limit of 48 MiB.
    let mut pins = Vec::new();
    for round in 0..50 {
        pins.push(put_and_pin(&greedy, round).await.unwrap());
    }
    let held = metric(&cluster, "quarry_meta_namespace_held_by_pins_bytes", &[("namespace", name)]).await;
    assert!(held > (48 * MIB) as f64, "{held}");
    assert!(warnings(&cluster).await.contains(&format!("the largest user is namespace {name}")));

    // These 16 MiB do not fit beside the pins.
    for first in (0..64).step_by(4) {
        store(&neighbour, first..first + 4, &[VALUE_BYTES], None).await;
    }
    // A value of another size lies in a slab that has no pin yet.
    greedy.put("small", "value").await.unwrap();
    let key = [Key::new("small").unwrap()];
    // The client repeats a refused pin every second until its deadline.
    match with_deadline(Instant::now() + Duration::from_secs(3), greedy.pin(&key, PIN_MAX)).await {
        Err(PinError::TooMany { resource, .. }) => assert!(resource.contains("another namespace lacks capacity")),
        other => panic!("{:?}", other.map(drop)),
    }

    store(&neighbour, 64..68, &[VALUE_BYTES], None).await;
    assert_eq!(neighbour.lookup(&keys(64..68), None).await.ok, [true; 4]);
    pins[0].renew(PIN_MAX).await.unwrap();
    assert!(pins[0].get("0-0").await.unwrap().is_some());
}

#[tokio::test]
async fn an_administrator_finds_and_ends_abandoned_uploads_and_a_delete_leaves_nothing() {
    let settings = [("journal.size", r#""128MiB""#), ("objects.unuploaded_share", "10")];
    let cluster = TestCluster::start_configured(&settings, |spec| {
        small(spec, 1, 256 * MIB);
        spec.plaintext = false;
    })
    .await;
    let folder = cluster.origin_folder().join("crashed");
    fs::create_dir_all(&folder).unwrap();
    fs::write(folder.join("theirs"), "found").unwrap();
    let client = cluster.patient_client().await;
    let spec = ObjectsSpec::new("crashed").copies(1).origin("folder://crashed".parse().unwrap());
    let objects = client.create_objects(spec).await.unwrap();
    for key in ["a", "b", "c"] {
        objects.begin_multipart(key).await.unwrap().put_part(1, vec![7; 3 << 20]).await.unwrap();
    }

    let usage = async |role| quarry_as(&cluster, role, "namespace list").await.expect_success()[0]["usage"].clone();
    let full = usage(Role::Admin).await;
    assert_eq!([&full["open_uploads"], &full["open_upload_bytes"]], [3, 9 * MIB]);
    assert!((9 * MIB..10 * MIB).contains(&full["journal_bytes"].as_u64().unwrap()), "{full}");
    assert!(full["metadata_bytes"].as_u64().unwrap() > 0, "{full}");
    assert!(usage(Role::Writer).await.is_null());
    assert!(warnings(&cluster).await.contains("quarry multipart ls quarry://crashed"));

    let abort = "multipart abort --prefix quarry://crashed/";
    quarry_as(&cluster, Role::Reader, abort).await.expect_failure();
    quarry_as(&cluster, Role::Admin, abort).await.expect_success();
    let freed = usage(Role::Admin).await;
    assert_eq!([&freed["open_uploads"], &freed["journal_bytes"]], [0, 0]);
    assert!(!warnings(&cluster).await.contains("crashed"));

    let page_cache = cluster.member_dir(cluster.data_nodes()[0]).join("data/origin-cache");
    let admin_port = cluster.admin_address(cluster.metas()[0]).await;
    let traces = async || {
        let has_series = get(&admin_port, "/metrics", TIMEOUT).await.unwrap().body.contains("crashed");
        [has_series, fs::read_dir(&page_cache).is_ok_and(|mut pages| pages.next().is_some())]
    };
    objects.get("theirs").await.unwrap().unwrap();
    soon("the namespace has series and a cached page", async || (traces().await == [true; 2]).then_some(())).await;
    client.delete_namespace("crashed", Unuploaded::Refuse).await.unwrap();
    soon("both are gone", async || (traces().await == [false; 2]).then_some(())).await;
}

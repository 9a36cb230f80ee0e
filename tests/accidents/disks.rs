//! A meta node whose disk fills up.

use crate::health_says;
use quarry_client::{Options, PutError};
use quarry_tests::{
    Signal, TestCluster,
    cluster::{create_namespace, fresh_name},
    network::{is_inside, network},
    soon,
    wait::patiently,
};
use std::{fs, path::Path, time::Duration};

/// Adds a file to `disk` that leaves only `free_mib`.
fn fill(disk: &Path, free_mib: u64) {
    let found = rustix::fs::statvfs(disk).unwrap();
    let bytes = found.f_bavail * found.f_frsize - (free_mib << 20);
    fs::write(disk.join(fresh_name("other")), vec![1; bytes.try_into().unwrap()]).unwrap();
}

#[tokio::test]
async fn a_filling_disk_warns_then_stops_growth_until_it_has_room() {
    if !is_inside().await {
        return;
    }
    let mount = tempfile::tempdir().unwrap();
    let disk = mount.path();
    network(&format!("mount -t tmpfs -o size=64m none {}", disk.display()));
    let folder = format!("{:?}", disk.join("data"));
    let mut cluster = TestCluster::start_prepared(
        |_| {},
        |local| local.configure(local.metas()[2], "node.data_dir", &folder).unwrap(),
    )
    .await;
    let cramped = cluster.metas()[2];
    let client = cluster.patient_client().await;
    let values = create_namespace(&client, 2, None).await;

    fill(disk, 21);
    health_says(&cluster, "writes will be refused below 16 MiB").await;
    values.put("kept", "value").await.unwrap();
    values.put("deleted", "value").await.unwrap();

    fill(disk, 12);
    health_says(&cluster, "its disk is almost full").await;
    // A new client has no open grant, whose commits would still pass. Puts also succeed until the leader has heard of
    // the full disk, so each needs a key of its own.
    let put = async || {
        let client = cluster.client_with(Options { timeout: Duration::from_secs(2), ..Options::default() }).await;
        patiently(client.namespace(&values.info().name)).await.unwrap().put(fresh_name("early"), "value").await
    };
    let refused = async || put().await.err().filter(|error| matches!(error, PutError::NoSpace { .. }));
    let refusal = soon("a put is refused", refused).await;
    assert!(refusal.to_string().contains("disk"), "{refusal}");

    cluster.kill(cramped, Signal::KILL).await.unwrap();
    cluster.restart(cramped).unwrap();
    health_says(&cluster, "its disk is almost full").await;
    assert_eq!(values.get("kept").await.unwrap().unwrap().bytes, "value");
    assert!(values.delete("deleted").await.unwrap().is_some());

    // By default, `mount` repeats the present options. Their `uid` is an ordinary user's, which this namespace rejects.
    network(&format!("mount --options-mode ignore -o remount,size=256m {}", disk.display()));
    let late = cluster.client().await.namespace(&values.info().name).await.unwrap();
    soon("puts resume", async || late.put("new", "value").await.ok()).await;
    cluster.assert_converged().await;
}

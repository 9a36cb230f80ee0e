//! The commands run on the card without any variable.

use crate::support::{NODE_IPS, shell};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an RDMA card: run tools/test-verbs"]
async fn up_starts_a_cluster_on_the_card_and_commands_use_it() {
    let folder = tempfile::tempdir().unwrap();
    let script = format!(
        "cd '{}'
        quarry up --provider verbs --bind {} --dir cluster --metas 1 --data-nodes 1 --region 32MiB --ready-file ready &
        until [ -e ready ]; do kill -0 $!; sleep 0.2; done
        export QUARRY_NAMESPACE=kv
        quarry namespace create kv --copies 1
        head -c 1000000 /dev/urandom >value
        quarry put key value
        quarry get key | cmp - value
        kill $!; wait $!
        cat cluster/data-101/log cluster/data-101/config.toml",
        folder.path().display(),
        NODE_IPS[1]
    );
    let output = shell(&folder.path().join("cluster/cluster.toml"), &script).await;
    assert!(output.succeeded(), "{output:?}");
    let started = output.stdout.lines().find(|line| line.contains("data node started")).unwrap();
    assert!(started.contains("verbs;ofi_rxm") && output.stdout.contains("bind = \"192.0.2.2\""), "{output:?}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an RDMA card: run tools/test-verbs"]
async fn the_doctor_finds_the_cards_address_and_makes_a_round_trip() {
    let output = shell("".as_ref(), "unset QUARRY_CLUSTER; cd /tmp; quarry doctor --provider verbs").await;
    assert!(output.stdout.contains("by fi_write and fi_read on 192.0.2.1, same bytes"), "{output:?}");
}

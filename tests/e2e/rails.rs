//! A data node with several rails, here addresses of loopback. The verbs suite has links that fail.

use quarry_client::{Key, PutItem};
use quarry_tests::{
    TestCluster,
    cluster::{create_namespace, small},
    seed::pattern,
    soon,
    tools::run,
};
use std::fs;

/// How many of the rails 127.54.0.1 to 127.54.0.3 have a connection.
fn rails_connected() -> usize {
    let sockets = fs::read_to_string("/proc/net/tcp").unwrap();
    let is_connected = |rail: &u8| {
        let peer = format!("{rail:02X}00367F:");
        let mut rows = sockets.lines().map(|line| Vec::from_iter(line.split_whitespace()));
        rows.any(|row| row[2].starts_with(&peer) && row[3] == "01")
    };
    (1..=3).filter(is_connected).count()
}

#[tokio::test]
async fn puts_and_gets_use_every_rail_also_after_a_rotation() {
    let rails = [("fabric.rails", r#"["127.54.0.1", "tcp:127.54.0.2", " 127.54.0.3 "]"#)];
    let cluster = TestCluster::start_configured(&rails, |spec| small(spec, 1, 256 << 20)).await;
    let client = cluster.client().await;
    let blocks = create_namespace(&client, 1, None).await;
    let keys: Vec<Key> = (0..24).map(|number| Key::new(format!("key-{number}")).unwrap()).collect();
    let contents: Vec<Vec<u8>> = (0..24).map(|number| pattern(number, 512 << 10)).collect();
    soon("puts use every rail", async || {
        let items = keys.iter().zip(&contents).map(|(key, bytes)| PutItem::replace(key.clone(), bytes.clone()));
        assert!(blocks.put_many(items.collect()).await.iter().all(Result::is_ok));
        (rails_connected() == 3).then_some(())
    })
    .await;
    let name = blocks.info().name.clone();
    client.close().await.unwrap();
    let reader = cluster.client().await;
    let blocks = reader.namespace(&name).await.unwrap();
    for _ in 0..2 {
        soon("the connections have ended", async || (rails_connected() == 0).then_some(())).await;
        soon("gets use every rail", async || {
            for (got, expected) in blocks.get_many(&keys).await.into_iter().zip(&contents) {
                assert!(got.unwrap().unwrap().bytes == *expected);
            }
            (rails_connected() == 3).then_some(())
        })
        .await;
        cluster.raft_admin(&["region", "rotate", "101", "--why", "test"]).await.expect_success();
    }
}

#[tokio::test]
async fn qualify_passes_over_tcp_and_names_a_missing_peer() {
    let address = std::net::TcpListener::bind("127.54.1.1:0").unwrap().local_addr().unwrap().to_string();
    let check = async || run("quarry", &["qualify", &address, "--duration", "50ms"]).await;
    assert!(check().await.expect_failure().contains("cannot connect"));
    let connected =
        soon("the peer listens", async || Some(check().await).filter(|it| !it.stderr.contains("cannot connect")));
    let listen = ["qualify", "--listen", &address];
    let (listener, report) = tokio::join!(run("quarry", &listen), connected);
    assert!(listener.succeeded() && report.succeeded(), "{listener:?} {report:?}");
    assert!(["visibility", "rates", "read key", "old key", "fence"].iter().all(|it| report.stdout.contains(it)));
}

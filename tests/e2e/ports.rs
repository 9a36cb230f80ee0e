//! The fabric's range of ports, and the connections to its lanes.

use quarry_client::{Key, Options, PutItem};
use quarry_proto::v1;
use quarry_tests::{
    Member, TestCluster, calls,
    cluster::{create_namespace, small},
    seed::pattern,
    sockets, soon,
    wait::TIMEOUT,
};
use std::{
    collections::BTreeSet,
    net::{Ipv4Addr, TcpListener},
    ops::RangeInclusive,
    time::Duration,
};

const NODE: Member = Member::Data(101);
/// Room for one region and two lanes, and for one socket of the test.
const PORTS: RangeInclusive<u16> = 7600..=7606;

#[tokio::test]
async fn a_data_node_listens_only_in_its_range_and_a_writer_keeps_its_connection_between_slabs() {
    // A loopback address of this process alone, so that the ports are free.
    let [_, high, middle, low] = std::process::id().to_be_bytes();
    let bind = Ipv4Addr::new(127, 128 | high, middle, low);
    let _foreign = TcpListener::bind((bind, 7603)).unwrap();
    let bind = bind.to_string();
    let settings = [("fabric.bind", &*bind), ("fabric.ports", "7600-7606"), ("fabric.lanes_max", "2")];
    let cluster = TestCluster::start_prepared(
        |spec| small(spec, 1, 256 << 20),
        |local| settings.iter().for_each(|(key, value)| local.configure(NODE, key, value).unwrap()),
    )
    .await;
    let pid = cluster.pid(NODE).unwrap();
    let options = Options { idle: Duration::from_millis(20), timeout: TIMEOUT, ..Options::default() };
    let blocks = create_namespace(&cluster.client_with(options.clone()).await, 1, None).await;
    let address = cluster.address(NODE);
    let mut slabs = 0;
    let mut connections_after_a_slab = async || {
        slabs += 1;
        blocks.put(format!("slab-{slabs}"), "value").await.unwrap();
        soon("the slab is closed", async || {
            let status = calls::node_status(&address).await.unwrap();
            (status.claims_open == 0).then_some(())
        })
        .await;
        sockets::of(pid).into_iter().filter(|socket| PORTS.contains(&socket.port)).collect::<Vec<_>>()
    };
    // A lane may end between any two slabs.
    soon("two slabs use one connection", async || {
        let (first, second) = (connections_after_a_slab().await, connections_after_a_slab().await);
        (first.len() == 1 && first == second).then_some(())
    })
    .await;

    // More writers than ports, large batches that need stripes, and a new reader in each round.
    let outside =
        || -> BTreeSet<u16> { sockets::listening(pid).into_iter().filter(|it| !PORTS.contains(it)).collect() };
    for round in 0..8 {
        let client = cluster.client_with(options.clone()).await;
        let blocks = client.namespace(&blocks.info().name).await.unwrap();
        let count = if round % 4 == 0 { 24 } else { 1 };
        let keys: Vec<Key> = (0..count).map(|number| Key::new(format!("{round}-{number}")).unwrap()).collect();
        let value = pattern(round, 512 << 10);
        let items = keys.iter().map(|key| PutItem::create(key.clone(), value.clone()));
        assert!(blocks.put_many(items.collect()).await.iter().all(Result::is_ok));
        assert!(blocks.get_many(&keys).await.into_iter().all(|got| got.unwrap().unwrap().bytes == value));
        assert_eq!(outside().len(), 2, "only gRPC and the admin port: {:?}", outside());
        let request = v1::RotateRegionRequest { region: None, why: "test".to_owned() };
        calls::reply(calls::data_node(&address).await.unwrap().rotate_region(request)).await.unwrap();
        client.close().await.unwrap();
    }
}

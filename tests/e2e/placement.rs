//! A client can place its values on its own host.

use quarry_client::{Client, Cluster, Key, Locality, NamespaceSpec, Options, Placement, PutItem};
use quarry_tests::{Member, Signal, TestCluster, cluster::small, seed::pattern, soon, wait::TIMEOUT};

const OWN: Member = Member::Data(102);

#[tokio::test]
async fn values_go_to_the_writers_host_and_elsewhere_once_its_node_is_gone() {
    let mut cluster = TestCluster::start_prepared(
        |spec| small(spec, 3, 64 << 20),
        |local| local.configure(OWN, "labels.host", "own").unwrap(),
    )
    .await;
    let locality = Locality::new("own", "").unwrap().with_placement(Placement::Host);
    let builder = Client::builder(Cluster::from_file(cluster.cluster_file()).unwrap()).locality(locality);
    let client = builder.options(Options { timeout: TIMEOUT, ..Options::default() }).connect().await.unwrap();
    let values = client.create_namespace(NamespaceSpec { copies: 1, ..NamespaceSpec::cache("kv") }).await.unwrap();
    let put = async |prefix: &str| {
        let item = |number| PutItem::create(Key::new(format!("{prefix}{number}")).unwrap(), pattern(number, 200_000));
        for result in values.put_many((0..32).map(item).collect()).await {
            result.unwrap();
        }
    };

    put("first").await;
    let holders = soon("the leader shows the values", async || {
        let space = cluster.status(cluster.metas()[0]).await.ok()?.space;
        let holders = Vec::from_iter(space.iter().filter(|it| it.committed_bytes > 0).filter_map(|it| it.region));
        (!holders.is_empty()).then_some(holders)
    })
    .await;
    assert!(holders.iter().all(|region| Member::Data(region.node) == OWN), "{holders:?}");

    cluster.kill(OWN, Signal::TERM).await.unwrap();
    put("second").await;
    assert_eq!(values.get("second7").await.unwrap().unwrap().bytes, pattern(7, 200_000));
    client.close().await.unwrap();
}

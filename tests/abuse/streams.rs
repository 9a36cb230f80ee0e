//! Misuse of a multiplexed stream (`wire/trust/src/multiplex`). It may end that stream, and must harm no other caller.

use crate::mutants::mutants;
use bytes::Bytes;
use prost::Message as _;
use quarry_admin::scrape::Scrape;
use quarry_proto::{
    multiplex::{self, BODY_BYTES_MAX, CALLS_MAX},
    refusal::Refusal,
    v1,
};
use quarry_tests::{
    Seed, TestCluster,
    bare::BareStream,
    calls,
    cluster::{SHARD, create_namespace, small},
    rounds::rounds,
    soon,
    wait::TIMEOUT,
};
use tokio::time::timeout;
use tonic::{Code, Status, transport::Channel};

const RESOLVE: &str = "/quarry.v1.Control/Resolve";
const FLOOD: u64 = 3 * CALLS_MAX as u64;

fn call(id: u64, method: &str, body: &Bytes) -> Vec<u8> {
    let (method, body, call_id) = (method.to_owned(), body.clone(), "abuse".into());
    v1::MultiplexRequest { id, method, body, call_id, timeout_us: Some(30_000_000), ..Default::default() }
        .encode_to_vec()
}

/// Waits if the connection's earlier streams still count.
async fn open(channel: &Channel) -> BareStream {
    soon("a stream opens", async || BareStream::open(channel.clone()).await.ok()).await
}

/// Sends `messages` on a new stream, and returns all replies or the status that ended it.
async fn exchange(channel: &Channel, messages: Vec<Vec<u8>>) -> Result<Vec<v1::MultiplexReply>, Status> {
    let (mut stream, mut replies) = (open(channel).await, Vec::new());
    for message in messages {
        stream.send(message);
    }
    stream.finish();
    while let Some(reply) = timeout(TIMEOUT, stream.reply()).await.expect("the stream replies or ends")? {
        replies.push(reply);
    }
    Ok(replies)
}

async fn mutants_get_a_reply_or_a_typed_refusal(channel: &Channel, resolve: &Bytes) {
    for mutant in mutants(&call(1, RESOLVE, resolve), rounds(300), &mut Seed::draw()) {
        match exchange(channel, vec![mutant.bytes.to_vec()]).await {
            Err(status) => assert!(Refusal::from_status(&status).is_some(), "{}: {status:?}", mutant.what),
            Ok(replies) => {
                for reply in replies {
                    let Err(status) = multiplex::decode_result(reply.code, reply.body) else { continue };
                    let is_typed = Refusal::from_status(&status).is_some()
                        || matches!(status.code(), Code::Internal | Code::Cancelled);
                    assert!(is_typed && !status.message().contains("panic"), "{}: {status:?}", mutant.what);
                }
            }
        }
    }
}

async fn violations_end_the_stream(channel: &Channel, resolve: &Bytes) {
    let refusal = async |messages| Refusal::from_status(&exchange(channel, messages).await.unwrap_err());
    for ids in [[1, 1], [2, 1], [0, 1]] {
        let refusal = refusal(ids.map(|id| call(id, RESOLVE, resolve)).into()).await;
        assert!(matches!(&refusal, Some(Refusal::Malformed(it)) if it.field == "id"), "{refusal:?}");
    }
    let oversized = call(1, RESOLVE, &vec![0; 2 * BODY_BYTES_MAX].into());
    assert!(matches!(refusal(vec![oversized]).await, Some(Refusal::TooLarge(_))));
}

async fn a_client_gains_no_method_and_few_streams(channel: &Channel) {
    let mut streams = [open(channel).await, open(channel).await];
    let third = BareStream::open(channel.clone()).await.unwrap_err();
    assert!(matches!(Refusal::from_status(&third), Some(Refusal::TooManyRequests(_))), "{third:?}");
    let publish = streams[0].call(1, "/quarry.v1.Control/Publish", Bytes::new()).await.unwrap_err();
    assert!(matches!(Refusal::from_status(&publish), Some(Refusal::Forbidden(_))), "{publish:?}");
    for (id, method) in (2..).zip(["/quarry.v1.Admin/Drain", "/quarry.raft.v1.Peer/Link", multiplex::PATH, ""]) {
        streams[0].send(call(id, method, &Bytes::new()));
        assert!(streams[0].reply().await.unwrap().unwrap().declined, "{method}");
    }
}

#[tokio::test]
async fn a_misused_stream_harms_no_other_caller() {
    let cluster = TestCluster::start_with(|spec| {
        small(spec, 1, 256 << 20);
        spec.plaintext = false;
    })
    .await;
    let blocks = create_namespace(&cluster.client().await, 1, None).await;
    blocks.put("kept", "value").await.unwrap();
    let meta = cluster.metas()[0];
    let channel = calls::channel(&cluster.address(meta)).await.unwrap();
    let resolve = |keys| {
        let (namespace, keys) = (blocks.info().id.0, vec![Bytes::from("kept"); keys]);
        let request = v1::ResolveRequest { shard: SHARD, namespace, keys, stale: true, ..Default::default() };
        Bytes::from(request.encode_to_vec())
    };
    soon("the replica has the value", async || {
        let reply = open(&channel).await.call(1, RESOLVE, resolve(1)).await.ok()?;
        v1::ResolveReply::decode(reply).unwrap().items[0].found.then_some(())
    })
    .await;
    mutants_get_a_reply_or_a_typed_refusal(&channel, &resolve(1)).await;
    violations_end_the_stream(&channel, &resolve(1)).await;
    a_client_gains_no_method_and_few_streams(&channel).await;

    // A flood of calls whose replies, of about 10 KiB each, are never read.
    let resolves = async || {
        let counters = cluster.status(meta).await.unwrap().counters;
        counters.iter().find(|it| it.method == RESOLVE).unwrap().calls
    };
    let admin = cluster.admin_address(meta).await;
    let held_bytes = async || Scrape::of(&admin, TIMEOUT).await.unwrap().sum("quarry_rpc_held_bytes", &[]);
    let (before, mut flood, large) = (resolves().await, open(&channel).await, resolve(200));
    for id in 1..=FLOOD {
        flood.send(call(id, RESOLVE, &large));
    }
    soon("the node holds unread replies and runs no further call", async || {
        let earlier = resolves().await;
        (held_bytes().await > 10_000.0 && resolves().await == earlier).then_some(())
    })
    .await;
    blocks.put("during", "the flood").await.unwrap();
    assert_eq!(&blocks.fresh().get("kept").await.unwrap().unwrap().bytes[..], b"value");
    assert!(resolves().await - before < 2 * CALLS_MAX as u64, "the node stops reading");
    flood.finish();
    let mut answered = Vec::new();
    while let Some(reply) = timeout(TIMEOUT, flood.reply()).await.unwrap().unwrap() {
        answered.push(reply.id);
    }
    answered.sort_unstable();
    assert!(answered.into_iter().eq(1..=FLOOD), "every call has one reply");
    soon("the replies are freed", async || (held_bytes().await == 0.0).then_some(())).await;
}

//! Connection floods: thousands of connections to the leader and hundreds of slow clients.
//!
//! The server bounds handshakes and drops the slowest (`wire/trust/src/listener/accept.rs`), gives clients a separate
//! connection limit (`connections.rs`), and bounds the resources of unfinished requests and unread replies
//! (`admission.rs`).

use quarry_admin::scrape::Scrape;
use quarry_proto::protocol::HEADER;
use quarry_tests::{
    Member, TestCluster,
    cluster::{SHARD, create_namespace, steady},
    eventually, soon, untrusted_client,
    wait::TIMEOUT,
};
use quarry_wire::limits::PROTOCOL_MAX;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::{
    collections::BTreeMap,
    fs,
    io::Write as _,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::Duration,
};
use tokio::{
    net::TcpStream,
    task::JoinSet,
    time::{Instant, timeout},
};
use tokio_rustls::client::TlsStream;

/// Connections that never start a handshake. The file descriptor limit may reduce this number.
const SILENT: usize = 4_850;
/// Authenticated connections that send only the HTTP/2 preface.
const IDLE: usize = 150;
/// Connections that stall during the handshake, during a request, and before reading the reply.
const HALF_HANDSHAKES: usize = 300;
const HALF_REQUESTS: usize = 100;
const UNREAD_REPLIES: usize = 100;
/// Tasks that connect concurrently.
const CONNECT_TASKS: usize = 8;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The leaders and terms of both groups, as all meta nodes see them.
async fn leaders_and_terms(cluster: &TestCluster) -> BTreeMap<(Member, u32), (u64, u64)> {
    let mut seen = BTreeMap::new();
    for meta in cluster.metas() {
        let status = soon(format!("{meta} answers"), async || cluster.status(meta).await.ok()).await;
        for group in status.groups {
            seen.insert((meta, group.group), (group.leader, group.term));
        }
    }
    assert_eq!(seen.len(), 3 * 2, "{seen:?}");
    seen
}

/// Encodes an HTTP/2 frame.
fn http2(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let mut frame = u32::try_from(payload.len()).unwrap().to_be_bytes()[1..].to_vec();
    frame.extend_from_slice(&[kind, flags]);
    frame.extend_from_slice(&stream.to_be_bytes());
    frame.extend_from_slice(payload);
    frame
}

/// Encodes the preface and headers of a Describe call. Without `reads_replies`, the flow control window is zero.
fn call(reads_replies: bool) -> Vec<u8> {
    const SETTINGS: u8 = 4;
    const HEADERS: u8 = 1;
    const END_HEADERS: u8 = 4;
    let preface = untrusted_client::HELLO.len() - 9;
    let mut bytes = untrusted_client::HELLO[..preface].to_vec();
    // SETTINGS_INITIAL_WINDOW_SIZE
    let window = [&[0, 4][..], &0_u32.to_be_bytes()].concat();
    bytes.extend(http2(SETTINGS, 0, 0, if reads_replies { &[] } else { &window }));
    let mut headers = Vec::new();
    let version = PROTOCOL_MAX.to_string();
    for (name, value) in [
        (":method", "POST"),
        (":scheme", "http"),
        (":path", "/quarry.v1.Control/Describe"),
        (":authority", "crowd"),
        ("content-type", "application/grpc"),
        ("te", "trailers"),
        (HEADER, &version),
    ] {
        // HPACK: literal header field without indexing.
        headers.push(0);
        for text in [name, value] {
            headers.push(u8::try_from(text.len()).unwrap());
            headers.extend_from_slice(text.as_bytes());
        }
    }
    bytes.extend(http2(HEADERS, END_HEADERS, 1, &headers));
    bytes
}

const DATA: u8 = 0;
const END_STREAM: u8 = 1;

/// Raises the file descriptor limit to its maximum and returns how many connections it allows.
fn raise_descriptor_limit() -> usize {
    let found = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: found.maximum, ..found }).unwrap();
    found.maximum.map_or(usize::MAX, |most| usize::try_from(most).unwrap_or(usize::MAX).saturating_sub(1_000))
}

/// Keeps all flood connections open until dropped.
struct Flood {
    silent: Vec<std::net::TcpStream>,
    authenticated: Vec<TlsStream<TcpStream>>,
    /// Connection attempts by the authenticated clients.
    attempts: usize,
}

impl Flood {
    /// Opens all connections to `address`. The authenticated ones use the credentials in `pem`.
    async fn open(address: &str, pem: &str, silent: usize) -> Self {
        let (to, connector) = (address.to_owned(), untrusted_client::connector(Some(pem)));
        let silent = tokio::task::spawn_blocking(move || {
            let mut held = Vec::with_capacity(silent + HALF_HANDSHAKES);
            for number in 0..silent + HALF_HANDSHAKES {
                let mut socket = std::net::TcpStream::connect(&to).unwrap();
                if number.is_multiple_of(10) && number / 10 < HALF_HANDSHAKES {
                    // The start of a 512-byte ClientHello. The write fails if the server has already disconnected.
                    drop(socket.write(&[0x16, 3, 1, 2, 0, 1, 0, 1, 0xfc, 3, 3]));
                }
                held.push(socket);
            }
            held
        });
        let half = [call(true), http2(DATA, 0, 1, &[0, 0, 0])].concat();
        let unread = [call(false), http2(DATA, END_STREAM, 1, &[0; 5])].concat();
        let payload = [(untrusted_client::HELLO.to_vec(), IDLE), (half, HALF_REQUESTS), (unread, UNREAD_REPLIES)];
        let payload = payload.into_iter().flat_map(|(payload, times)| std::iter::repeat_n(payload, times));
        let payload: Arc<[Vec<u8>]> = payload.collect();
        let next = Arc::new(AtomicUsize::new(0));
        let mut tasks = JoinSet::new();
        for _ in 0..CONNECT_TASKS {
            let (next, payload, connector, address) =
                (Arc::clone(&next), Arc::clone(&payload), connector.clone(), address.to_owned());
            tasks.spawn(async move {
                let (mut held, mut attempts) = (Vec::new(), 0);
                while let Some(payload) = payload.get(next.fetch_add(1, Ordering::Relaxed)) {
                    // The silent connections can displace a handshake, so retry.
                    let deadline = Instant::now() + TIMEOUT;
                    loop {
                        attempts += 1;
                        if let Ok(Ok(stream)) =
                            timeout(REQUEST_TIMEOUT, untrusted_client::send(&address, &connector, payload)).await
                        {
                            held.push(stream);
                            break;
                        }
                        assert!(Instant::now() < deadline, "an authenticated client cannot connect");
                    }
                }
                (held, attempts)
            });
        }
        let mut flood = Self { silent: Vec::new(), authenticated: Vec::new(), attempts: 0 };
        while let Some(task) = tasks.join_next().await {
            let (held, attempts) = task.unwrap();
            flood.authenticated.extend(held);
            flood.attempts += attempts;
        }
        flood.silent = silent.await.unwrap();
        flood
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connection_flood_causes_no_election_and_fails_no_operation() {
    let silent =
        SILENT.min(raise_descriptor_limit().saturating_sub(IDLE + HALF_HANDSHAKES + HALF_REQUESTS + UNREAD_REPLIES));
    let cluster = TestCluster::start_with(|spec| {
        steady(spec);
        spec.raft.balance = false;
    })
    .await;
    let client = cluster.patient_client().await;
    let blocks = create_namespace(&client, 2, None).await;
    blocks.put("before", "the crowd").await.unwrap();
    let leader = cluster.leader(SHARD, TIMEOUT).await.unwrap();
    let address = cluster.address(leader);
    let admin = cluster.admin_address(leader).await;
    let scrape =
        async || soon("the leader shows its metrics", async || Scrape::of(&admin, REQUEST_TIMEOUT).await.ok()).await;
    // Node connections are excluded, because their number still grows while the cluster starts.
    let connections = |scrape: &Scrape| -> f64 {
        let of = |of| scrape.sum("quarry_listener_connections", &[("listener", "grpc"), ("of", of)]);
        ["client", "admin", "turned_away"].into_iter().map(of).sum()
    };
    let (before, baseline) = (leaders_and_terms(&cluster).await, connections(&scrape().await));
    let pem = fs::read_to_string(cluster.dir().join("client.pem")).unwrap();

    let done = Arc::new(AtomicBool::new(false));
    let rounds = Arc::new(AtomicUsize::new(0));
    let writing = tokio::spawn({
        let (done, rounds) = (Arc::clone(&done), Arc::clone(&rounds));
        async move {
            while !done.load(Ordering::Relaxed) {
                let round = rounds.load(Ordering::Relaxed);
                let (key, value) = (format!("key-{round}"), vec![u8::try_from(round % 251).unwrap(); 4_000]);
                blocks.put(&*key, value.clone()).await.unwrap_or_else(|error| panic!("put {round}: {error}"));
                let got = blocks.fresh().get(&*key).await.unwrap_or_else(|error| panic!("get {round}: {error}"));
                assert_eq!(got.as_ref().map(|got| &got.bytes[..]), Some(&value[..]), "round {round}");
                rounds.fetch_add(1, Ordering::Relaxed);
            }
        }
    });
    let began = Instant::now();
    let flood = Flood::open(&address, &pem, silent).await;
    let rounds_before = rounds.load(Ordering::Relaxed);
    assert_eq!(flood.authenticated.len(), IDLE + HALF_REQUESTS + UNREAD_REPLIES);
    // A new client is served during the flood.
    let newcomer = create_namespace(&cluster.client().await, 2, None).await;
    newcomer.put("among", "the crowd").await.unwrap();
    eventually(TIMEOUT, "the writer makes progress during the flood", async || {
        assert!(!writing.is_finished(), "a put or get failed");
        (rounds.load(Ordering::Relaxed) >= rounds_before + 20).then_some(())
    })
    .await;
    let flooded = scrape().await;
    eprintln!(
        "{} silent, {} authenticated after {} attempts; in {:?}; connections {} (before {baseline}), handshakes {}, calls of clients {}, crowded out {}, late {}; {} rounds, {} during the flood",
        flood.silent.len(),
        flood.authenticated.len(),
        flood.attempts,
        began.elapsed(),
        connections(&flooded),
        flooded.sum("quarry_tls_handshakes_in_flight", &[]),
        flooded.sum("quarry_rpc_calls_in_flight", &[("of", "client")]),
        flooded.sum("quarry_tls_handshakes_refused_total", &[("reason", "crowded_out")]),
        flooded.sum("quarry_tls_handshakes_refused_total", &[("reason", "late")]),
        rounds.load(Ordering::Relaxed),
        rounds.load(Ordering::Relaxed) - rounds_before,
    );
    assert!(connections(&flooded) >= baseline + 200.0, "most authenticated clients stay connected");
    assert!(flooded.sum("quarry_tls_handshakes_in_flight", &[]) <= 1_100.0);
    assert_eq!(leaders_and_terms(&cluster).await, before, "no group changed its leader or its term");
    drop(flood);
    done.store(true, Ordering::Relaxed);
    writing.await.unwrap();
    drop((newcomer, client));
    eventually(TIMEOUT, "the connection count returns to its baseline", async || {
        // Allow for the test's own status connections.
        (connections(&scrape().await) <= baseline + 3.0).then_some(())
    })
    .await;
    eventually(TIMEOUT, "all request resources are released", async || {
        let now = scrape().await;
        let held = now.sum("quarry_rpc_held_bytes", &[]) + now.sum("quarry_rpc_calls_in_flight", &[("of", "client")]);
        (held == 0.0).then_some(())
    })
    .await;
    assert_eq!(leaders_and_terms(&cluster).await, before);
}

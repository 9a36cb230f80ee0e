//! The guards of `tests/models/src/local_path.rs` on real sockets and memory. A test that plays one side by itself fixes
//! the order of the steps.

use super::{
    channel::Channel,
    messages::{MESSAGE_BYTES_MAX, Outcome, Reply, Request},
};
use crate::{
    Access, Endpoint, EndpointConfig, FakeNetwork, Invitation, LocalBuffer, LocalPathClient, LocalPathError,
    LocalPathServer, MappedSpan, Memory, Pieces, Pool, Provider, Registration, RemoteSpan, SharedBytes,
};
use futures::{FutureExt as _, future::join_all};
use rustix::fs::fstat;
use std::{fs, net::Ipv4Addr, os::fd::OwnedFd, slice, sync::Arc, time::Duration};
use tokio::time::{sleep, timeout};

const SMALL: usize = 8 << 10;
const OLD: u8 = 0x11;
const NEW: u8 = 0x22;

struct Target {
    endpoint: Endpoint,
    memory: Arc<Memory>,
    readable: Registration,
    /// Leaves out the first byte.
    writable: Registration,
}

impl Target {
    /// Has room for a write of `bytes`.
    fn new(bytes: usize) -> Self {
        let provider = Provider::fake(&FakeNetwork::new(1).unwrap());
        let config = EndpointConfig { provider, bind: Ipv4Addr::LOCALHOST.into(), port: None, spin: Duration::ZERO };
        let (endpoint, memory) = (Endpoint::open(config).unwrap(), filled(bytes + 1, OLD));
        let register = |start, access, key| endpoint.register(&memory, start..bytes + 1, access, Some(key)).unwrap();
        let (readable, writable) = (register(0, Access::RemoteRead, 71), register(1, Access::RemoteWrite, 72));
        Self { endpoint, memory, readable, writable }
    }

    /// The bytes of [`Self::write_span`], under the read key.
    fn read_span(&self) -> RemoteSpan {
        self.readable.remote_span(1..self.readable.len()).unwrap()
    }

    fn write_span(&self) -> RemoteSpan {
        self.writable.remote_span(0..self.writable.len()).unwrap()
    }

    async fn map(&self, client: &LocalPathClient) -> MappedSpan {
        let (peer, remote) = (self.endpoint.address(), self.read_span());
        // A busy host may miss the wait for the first mapping.
        loop {
            if let Some(span) = client.map(&peer, remote).await {
                return span;
            }
            assert!(!client.is_closed());
            sleep(Duration::from_millis(1)).await;
        }
    }

    /// Whether a line of `/proc/self/maps` is a mapping of the memory, apart from its owner's.
    fn is_foreign_mapping(&self, line: &str) -> bool {
        let inode = || fstat(&self.memory.shared.as_ref().unwrap().descriptor).unwrap().st_ino.to_string();
        line.contains(" r--s ") && line.split(' ').nth(4) == Some(&inode())
    }

    fn foreign_mappings(&self) -> usize {
        fs::read_to_string("/proc/self/maps").unwrap().lines().filter(|line| self.is_foreign_mapping(line)).count()
    }
}

fn filled(bytes: usize, byte: u8) -> Arc<Memory> {
    let memory = Memory::allocate_shared(bytes).unwrap();
    memory.copy_in(0, &vec![byte; bytes]).unwrap();
    memory
}

fn file_of(memory: &Memory) -> OwnedFd {
    memory.shared.as_ref().unwrap().descriptor.try_clone().unwrap()
}

fn contains(memory: &Memory, byte: u8) -> bool {
    memory.copy_to_vec(0, memory.len()).unwrap().contains(&byte)
}

fn shared(pool: &Arc<Pool>, contents: &[u8]) -> SharedBytes {
    let mut span = pool.try_take(contents.len()).unwrap();
    span.bytes().copy_from_slice(contents);
    SharedBytes::of_span(span).unwrap()
}

/// A running server, whose socket lies in the returned folder.
fn server(target: &Target) -> (Arc<LocalPathServer>, tempfile::TempDir) {
    let folder = tempfile::tempdir().unwrap();
    let server = Arc::new(LocalPathServer::at_path(&folder.path().join("socket"), None).unwrap());
    server.add(&target.endpoint);
    tokio::spawn(Arc::clone(&server).run());
    (server, folder)
}

async fn connect(server: &LocalPathServer) -> LocalPathClient {
    LocalPathClient::connect(&server.invite([1; 32])).await.unwrap()
}

async fn eventually(holds: impl Fn() -> bool) {
    let wait = async {
        while !holds() {
            sleep(Duration::from_millis(1)).await;
        }
    };
    timeout(Duration::from_secs(60), wait).await.unwrap();
}

#[test]
fn an_admitted_write_lands_only_while_its_endpoint_and_its_channel_are_open() {
    for (is_fenced, has_ended) in [(false, false), (true, false), (false, true)] {
        let (target, (channel, _theirs)) = (Target::new(SMALL), Channel::open().unwrap());
        let (remote, files, source) = (target.write_span(), [file_of(&filled(SMALL, NEW))], 0..SMALL);
        let write = target.endpoint.windows().admit_write(remote.key, remote.address, &files, slice::from_ref(&source));
        if is_fenced {
            target.endpoint.close();
        }
        if has_ended {
            channel.end();
        }
        let lands = !is_fenced && !has_ended;
        assert_eq!((write.unwrap().run(&channel).is_ok(), contains(&target.memory, NEW)), (lands, lands));
    }
}

#[test]
fn a_write_needs_an_open_key_that_allows_its_range_and_a_source_in_memory() {
    let (target, memory) = (Target::new(SMALL), filled(SMALL, NEW));
    let lands = |RemoteSpan { key, address, len }, file| {
        let (files, source) = ([file], 0..usize::try_from(len).unwrap());
        let write = target.endpoint.windows().admit_write(key, address, &files, slice::from_ref(&source));
        write.and_then(|write| write.run(&Channel::open().unwrap().0)).is_ok()
    };
    let write = target.write_span();
    for refused in [
        target.read_span(),
        RemoteSpan { key: write.key + 1, ..write },
        RemoteSpan { address: write.address + 1, ..write },
        RemoteSpan { address: write.address.wrapping_sub(1), len: 2, ..write },
        RemoteSpan { address: write.address + 2, len: u64::MAX, ..write },
    ] {
        assert!(!lands(refused, file_of(&memory)), "{refused:?}");
    }
    assert!(!lands(write, fs::File::open("/dev/zero").unwrap().into()), "only a memfd is a source");
    assert!(!lands(write, file_of(&filled(SMALL - 1, OLD))), "the source is too short");
    assert!(!contains(&target.memory, NEW) && !contains(&target.memory, 0));
    assert!(lands(write, file_of(&memory)));
    target.writable.close();
    assert!(!lands(write, file_of(&memory)));
}

#[test]
fn only_an_open_read_key_for_all_of_a_shared_memory_gets_its_file() {
    let (target, channel) = (Target::new(SMALL), Arc::new(Channel::open().unwrap().0));
    let register = |memory, bytes, key| target.endpoint.register(memory, 0..bytes, Access::RemoteRead, Some(key));
    let anonymous = Memory::allocate(SMALL).unwrap();
    let _others = [register(&target.memory, SMALL, 73).unwrap(), register(&anonymous, SMALL, 74).unwrap()];
    let is_shared = |key| target.endpoint.windows().share(&channel, key).is_ok();
    assert_eq!([71, 72, 73, 74, 75].map(is_shared), [true, false, false, false, false]);
    target.endpoint.close();
    assert!(!is_shared(71));
}

#[tokio::test]
async fn concurrent_writes_come_back_through_the_mapping_and_a_refusal_leaves_the_path_open() {
    const PART: usize = (300 << 10) + 7;
    let contents: Vec<u8> = (0..=250).cycle().take(80 * PART).collect();
    let target = Target::new(contents.len());
    let (server, _folder) = server(&target);
    let (client, peer, whole) = (connect(&server).await, target.endpoint.address(), target.write_span());
    let (heads, payloads) = (Pool::shared(1 << 20).unwrap(), Pool::shared(2 * contents.len()).unwrap());
    let write = |(index, part): (usize, &[u8])| {
        let remote = RemoteSpan { address: whole.address + (index * PART) as u64, len: PART as u64, ..whole };
        client.write(&peer, vec![shared(&heads, &part[..100]), shared(&payloads, &part[100..])], remote)
    };
    assert!(join_all(contents.chunks(PART).enumerate().map(write)).await.iter().all(Result::is_ok));
    assert_eq!(target.memory.copy_to_vec(0, 1).unwrap(), [OLD]);

    let under_read_key = RemoteSpan { len: 1, ..target.read_span() };
    assert!(client.write(&peer, vec![shared(&heads, &[NEW])], under_read_key).await.is_err());
    assert!(client.map(&peer, whole).await.is_none());

    let (span, back) = (target.map(&client).await, Memory::allocate(contents.len()).unwrap());
    span.fill(&Pieces::from([LocalBuffer::new(&back, 999..back.len()), LocalBuffer::new(&back, 0..999)])).unwrap();
    let mut found = back.copy_to_vec(0, back.len()).unwrap();
    found.rotate_left(999);
    assert!(found == contents && span.is_valid());
    assert!(span.copy_out(1, &mut found).is_err());
    assert!(client.map(&peer, RemoteSpan { len: whole.len + 1, ..target.read_span() }).await.is_none());
}

#[tokio::test]
async fn closing_an_endpoint_voids_its_mappings_at_once_and_spares_other_clients() {
    let target = Target::new(SMALL);
    let (server, _folder) = server(&target);
    let (reader, other) = (connect(&server).await, connect(&server).await);
    let span = target.map(&reader).await;
    assert!(span.is_valid() && target.foreign_mappings() == 1);
    target.endpoint.close();
    assert!(!span.is_valid());
    drop(span);
    eventually(|| reader.is_closed() && target.foreign_mappings() == 0).await;
    assert!(other.map(&target.endpoint.address(), target.read_span()).await.is_none() && !other.is_closed());
}

#[tokio::test]
async fn a_mapping_stays_out_of_forked_children_and_core_dumps() {
    let target = Target::new(SMALL);
    let (server, _folder) = server(&target);
    let _span = target.map(&connect(&server).await).await;
    let maps = fs::read_to_string("/proc/self/smaps").unwrap();
    let mut lines = maps.lines().skip_while(|line| !target.is_foreign_mapping(line));
    let flags = lines.find(|line| line.starts_with("VmFlags:")).unwrap();
    assert!(flags.contains(" dc") && flags.contains(" dd") && !flags.contains(" mw"), "{flags}");
}

#[tokio::test]
async fn a_client_maps_anew_once_its_page_tables_reach_their_bound() {
    let target = Target::new(5 << 20);
    let (server, _folder) = server(&target);
    let mut client = connect(&server).await;
    let first = target.map(&client).await;
    drop(target.map(&client).await);
    assert_eq!(target.foreign_mappings(), 1);
    client.touched_bytes_max = 6 << 20;
    let second = target.map(&client).await;
    assert!(target.foreign_mappings() == 2 && first.is_valid() && second.is_valid());
    drop(first);
    eventually(|| target.foreign_mappings() == 1).await;
}

#[tokio::test]
async fn a_dropped_write_keeps_its_source_until_the_server_answers_and_the_end_of_the_channel_fails_the_rest() {
    let (target, pool, (server, theirs)) = (Target::new(SMALL), Pool::shared(SMALL).unwrap(), Channel::open().unwrap());
    let (client, peer) = (LocalPathClient::of(Channel::of(theirs)).unwrap(), target.endpoint.address());
    let write = || client.write(&peer, vec![shared(&pool, &[NEW; SMALL])], target.write_span());
    assert!(write().now_or_never().is_none());
    assert_eq!(pool.free_bytes(), 0);
    let request = Request::decode(server.receive(&mut [0; MESSAGE_BYTES_MAX]).unwrap().0).unwrap();
    server.send(&Reply { id: request.id, outcome: Outcome::Written }.encode(), &[]).unwrap();
    eventually(|| pool.free_bytes() == SMALL).await;

    let mut unanswered = Box::pin(write());
    assert!((&mut unanswered).now_or_never().is_none());
    drop(server);
    assert!(unanswered.await.is_err() && client.is_closed());
}

#[tokio::test]
async fn an_invitation_works_once_and_only_with_its_server() {
    let (server, _folder) = server(&Target::new(SMALL));
    let invitation = server.invite([1; 32]);
    let _client = LocalPathClient::connect(&invitation).await.unwrap();
    assert!(matches!(LocalPathClient::connect(&invitation).await, Err(LocalPathError::Handshake(_))));
    let mut other = server.invite([2; 32]);
    other.secret[31] = 3;
    assert!(matches!(LocalPathClient::connect(&other).await, Err(LocalPathError::Stranger)));
    let elsewhere = Invitation { socket: [&invitation.socket[..], b"-gone"].concat(), ..invitation };
    assert!(matches!(LocalPathClient::connect(&elsewhere).await, Err(LocalPathError::Unreachable(_))));
}

#[test]
fn a_server_replaces_only_a_socket_on_which_nobody_listens() {
    let folder = tempfile::tempdir().unwrap();
    let (socket, file) = (folder.path().join("socket"), folder.path().join("file"));
    let first = LocalPathServer::at_path(&socket, None).unwrap();
    assert!(LocalPathServer::at_path(&socket, None).is_err());
    drop(first);
    LocalPathServer::at_path(&socket, None).unwrap();
    fs::write(&file, "kept").unwrap();
    assert!(LocalPathServer::at_path(&file, None).unwrap_err().to_string().contains("not a socket") && file.is_file());
}

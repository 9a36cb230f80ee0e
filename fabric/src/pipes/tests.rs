//! The guards of `tests/models/src/pipes.rs` on real pipes. A test that plays both sides of a channel fixes the order of
//! their steps.

use super::channel::{Channel, PIPE_BYTES, Request, Role, Transfer};
use crate::{
    Access, Endpoint, EndpointConfig, FakeNetwork, Invitation, LocalBuffer, Memory, Pieces, PipeClient, PipeError,
    PipeServer, Provider, Registration, RemoteSpan, backend::raw::Direction,
};
use bytes::Bytes;
use futures::FutureExt as _;
use std::{net::Ipv4Addr, sync::Arc, time::Duration};

/// Fits into the pipe.
const SMALL: usize = 8 << 10;
const OLD: u8 = 0x11;
const NEW: u8 = 0x22;

struct Target {
    endpoint: Endpoint,
    memory: Arc<Memory>,
    readable: Registration,
    writable: Registration,
}

impl Target {
    /// All but the first byte of `bytes` are registered.
    fn new(bytes: usize) -> Self {
        let provider = Provider::fake(&FakeNetwork::new(1).unwrap());
        let config = EndpointConfig { provider, bind: Ipv4Addr::LOCALHOST.into(), port: None, spin: Duration::ZERO };
        let (endpoint, memory) = (Endpoint::open(config).unwrap(), filled(bytes + 1, OLD));
        let register = |access, key| endpoint.register(&memory, 1..bytes + 1, access, Some(key)).unwrap();
        let (readable, writable) = (register(Access::RemoteRead, 71), register(Access::RemoteWrite, 72));
        Self { endpoint, memory, readable, writable }
    }

    fn request(&self, direction: Direction) -> Request {
        let registration = if direction == Direction::Read { &self.readable } else { &self.writable };
        let remote = registration.remote_span(0..registration.len()).unwrap();
        Request { direction, endpoint: self.endpoint.address(), remote }
    }

    /// Both sides of a channel on which a transfer with `buffer` was admitted, the client's first.
    fn admitted(&self, direction: Direction, buffer: &Arc<Memory>) -> (Channel, Arc<Channel>) {
        let (client, server) = channel();
        client.begin(Transfer { buffers: vec![LocalBuffer::new(buffer, 0..buffer.len())], endpoint: None }).unwrap();
        self.endpoint.windows().admit(&server, &self.request(direction)).unwrap();
        (client, server)
    }
}

fn channel() -> (Channel, Arc<Channel>) {
    let (server, socket) = Channel::open().unwrap();
    let [reader, writer] = server.pipe().map(|end| end.try_clone_to_owned().unwrap());
    (Channel::of([socket, reader, writer]), Arc::new(server))
}

fn filled(bytes: usize, byte: u8) -> Arc<Memory> {
    let memory = Memory::allocate(bytes).unwrap();
    fill(&memory, byte);
    memory
}

fn fill(memory: &Memory, byte: u8) {
    memory.copy_in(0, &vec![byte; memory.len()]).unwrap();
}

fn contains(memory: &Memory, byte: u8) -> bool {
    memory.copy_to_vec(0, memory.len()).unwrap().contains(&byte)
}

/// A running server, whose socket lies in the returned folder.
fn server(target: &Target) -> (Arc<PipeServer>, tempfile::TempDir) {
    let folder = tempfile::tempdir().unwrap();
    let server = Arc::new(PipeServer::at_path(&folder.path().join("socket"), None).unwrap());
    server.add(&target.endpoint);
    tokio::spawn(Arc::clone(&server).run());
    (server, folder)
}

#[test]
fn a_write_in_the_pipe_lands_only_if_the_endpoint_is_still_open() {
    for is_fenced in [false, true] {
        let target = Target::new(SMALL);
        let (client, server) = target.admitted(Direction::Write, &filled(SMALL, NEW));
        client.pump(Role::Lend).unwrap();
        if is_fenced {
            target.endpoint.close();
        }
        assert_eq!((server.pump(Role::Take).is_err(), !contains(&target.memory, NEW)), (is_fenced, is_fenced));
    }
}

#[test]
fn closing_the_endpoint_takes_back_the_pages_of_a_read() {
    let (target, buffer) = (Target::new(SMALL), filled(SMALL, 0));
    let (client, server) = target.admitted(Direction::Read, &buffer);
    server.pump(Role::Lend).unwrap();
    target.endpoint.close();
    fill(&target.memory, NEW);
    assert!(client.pump(Role::Take).is_err());
    assert!(!contains(&buffer, OLD) && !contains(&buffer, NEW));
}

#[test]
fn a_cancelled_write_takes_back_its_pages() {
    let (target, buffer) = (Target::new(SMALL), filled(SMALL, 0));
    let (client, server) = target.admitted(Direction::Write, &buffer);
    client.pump(Role::Lend).unwrap();
    client.end();
    fill(&buffer, NEW);
    assert!(server.pump(Role::Take).is_err());
    assert!(!contains(&target.memory, 0) && !contains(&target.memory, NEW));
}

#[test]
fn closing_an_endpoint_spares_a_channel_that_has_moved_on() {
    let (first, second, buffer) = (Target::new(SMALL), Target::new(SMALL), filled(SMALL, 0));
    let (client, server) = first.admitted(Direction::Read, &buffer);
    second.endpoint.windows().admit(&server, &second.request(Direction::Read)).unwrap();
    first.endpoint.close();
    server.pump(Role::Lend).unwrap();
    client.pump(Role::Take).unwrap();
    assert!(!contains(&buffer, 0));
}

#[test]
fn a_transfer_needs_an_open_key_that_allows_its_direction_and_range() {
    let target = Target::new(SMALL);
    let is_admitted = |direction, remote| {
        let request = Request { remote, ..target.request(direction) };
        target.endpoint.windows().admit(&channel().1, &request).is_ok()
    };
    let [read, write] = [Direction::Read, Direction::Write].map(|direction| target.request(direction).remote);
    assert!(is_admitted(Direction::Read, read) && is_admitted(Direction::Write, write));
    assert!(!is_admitted(Direction::Read, write) && !is_admitted(Direction::Write, read));
    for refused in [
        RemoteSpan { key: write.key + 1, ..write },
        RemoteSpan { address: write.address + 1, ..write },
        RemoteSpan { address: write.address.wrapping_sub(1), len: 2, ..write },
        RemoteSpan { address: write.address + 2, len: u64::MAX, ..write },
    ] {
        assert!(!is_admitted(Direction::Write, refused), "{refused:?}");
    }
    target.writable.close();
    assert!(is_admitted(Direction::Read, read) && !is_admitted(Direction::Write, write));
    target.endpoint.close();
    assert!(!is_admitted(Direction::Read, read));
}

#[tokio::test]
async fn pieces_larger_than_the_pipe_arrive_in_order_and_a_refusal_breaks_the_client() {
    let contents: Vec<u8> = (0..=250).cycle().take(5 * PIPE_BYTES + 77).collect();
    let target = Target::new(contents.len());
    let (server, _folder) = server(&target);
    let client = PipeClient::connect(&server.invite([1; 32])).await.unwrap();
    let [read, write] = [Direction::Read, Direction::Write].map(|direction| target.request(direction).remote);
    let (peer, buffer) = (target.endpoint.address(), filled(contents.len(), 0));
    buffer.copy_in(0, &contents[..100]).unwrap();
    let (head, payload) = (LocalBuffer::new(&buffer, 0..100).into(), Bytes::from(contents[100..].to_vec()));
    // More transfers than channels, so that each is used in both directions.
    for _ in 0..3 {
        client.write(&peer, Some(&head), Some(&payload), write).await.unwrap();
        client.write(&peer, Some(&head), Some(&payload), write).await.unwrap();
        let back = filled(contents.len(), 0);
        let halves = Pieces::from([LocalBuffer::new(&back, 999..back.len()), LocalBuffer::new(&back, 0..999)]);
        client.read(&peer, &halves, read).await.unwrap();
        let mut found = back.copy_to_vec(0, back.len()).unwrap();
        found.rotate_left(999);
        assert!(found == contents);
    }
    assert!(payload.is_unique() && target.memory.copy_to_vec(0, 1).unwrap() == [OLD]);
    assert!(!client.is_broken());
    assert!(client.write(&peer, Some(&head), Some(&payload), read).await.is_err() && client.is_broken());
}

#[tokio::test]
async fn a_dropped_read_has_released_its_buffer() {
    let target = Target::new(64 * PIPE_BYTES);
    let (server, _folder) = server(&target);
    let client = PipeClient::connect(&server.invite([1; 32])).await.unwrap();
    let (buffer, Request { endpoint, remote, .. }) = (filled(64 * PIPE_BYTES, 0), target.request(Direction::Read));
    let has_ended = client.read(&endpoint, &LocalBuffer::new(&buffer, 0..buffer.len()).into(), remote).now_or_never();
    assert_eq!((Arc::strong_count(&buffer), client.is_broken()), (1, has_ended.is_none()));
}

#[tokio::test]
async fn an_invitation_works_once_and_only_with_its_server() {
    let (server, _folder) = server(&Target::new(SMALL));
    let invitation = server.invite([1; 32]);
    let _client = PipeClient::connect(&invitation).await.unwrap();
    assert!(matches!(PipeClient::connect(&invitation).await, Err(PipeError::Handshake(_))));
    let mut other = server.invite([2; 32]);
    other.secret[31] = 3;
    assert!(matches!(PipeClient::connect(&other).await, Err(PipeError::Stranger)));
    let elsewhere = Invitation { socket: [&invitation.socket[..], b"-gone"].concat(), ..invitation };
    assert!(matches!(PipeClient::connect(&elsewhere).await, Err(PipeError::Unreachable(_))));
}

#[test]
fn a_server_replaces_only_a_socket_on_which_nobody_listens() {
    let folder = tempfile::tempdir().unwrap();
    let (socket, file) = (folder.path().join("socket"), folder.path().join("file"));
    let first = PipeServer::at_path(&socket, None).unwrap();
    assert!(PipeServer::at_path(&socket, None).is_err());
    drop(first);
    PipeServer::at_path(&socket, None).unwrap();
    std::fs::write(&file, "kept").unwrap();
    assert!(PipeServer::at_path(&file, None).unwrap_err().to_string().contains("not a socket") && file.is_file());
}

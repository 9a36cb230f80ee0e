//! Peers that crash, restart or stop responding.

use crate::support::{Buffer, KIB, MIB, PeerProcess, TIMEOUT, config, open, pattern, test_deadline, wait_until};
use quarry_fabric::{ClientEndpoint, LocalBuffer, Memory, OperationError};
use std::{net::TcpListener, sync::Arc, time::Duration};
use tokio::time::Instant;

#[tokio::test]
async fn operations_to_a_killed_peer_fail_and_those_to_its_successor_work() {
    let mut peer = PeerProcess::start(MIB, None);
    let client = open();
    let address = peer.address.clone();
    let known = client.connect(&address).unwrap();
    let buffer = Buffer::filled(&client, MIB, 4);
    client.write(&known, buffer.whole(), peer.writable(0..MIB), test_deadline()).await.unwrap();
    peer.stop();
    let writes = (0..8).map(|_| {
        let (client, known, span, remote) = (client.clone(), known.clone(), buffer.whole(), peer.writable(0..MIB));
        tokio::spawn(async move { client.write(&known, span, remote, test_deadline()).await })
    });
    let writes: Vec<_> = writes.collect();
    wait_until("all are in flight", || client.in_flight() == 8).await;
    let killed = Instant::now();
    peer.kill();
    for write in writes {
        let outcome = write.await.unwrap();
        assert!(matches!(outcome, Err(OperationError::Failed { .. })), "{outcome:?}");
    }
    assert!(killed.elapsed() < TIMEOUT / 2, "they failed by the kill, not by their deadline");
    assert!(!client.is_closed());
    assert_eq!(client.in_flight(), 0);

    // While the peer is down, operations fail with `NotStarted` at their deadline and the endpoint stays open.
    let wait = Duration::from_millis(300);
    loop {
        let started = Instant::now();
        let outcome = client.write(&known, buffer.whole(), peer.writable(0..MIB), started + wait).await;
        match outcome {
            Err(OperationError::NotStarted) => {
                assert!(started.elapsed() >= wait);
                break;
            }
            // The provider may report the broken connection once more.
            Err(OperationError::Failed { .. }) => assert!(killed.elapsed() < TIMEOUT),
            other => panic!("{other:?}"),
        }
    }
    assert!(!client.is_closed());

    // After a restart at the same address, the same `Peer` works with the new keys. The old keys are invalid.
    let mut next = PeerProcess::start(MIB, address.port());
    assert_eq!(next.address, address);
    client.write(&known, buffer.whole(), next.writable(0..MIB), test_deadline()).await.unwrap();
    assert_eq!(next.request(&format!("peek 0 {MIB}")), format!("4 {MIB}"));
    let stale = client.write(&known, buffer.span(0..64), peer.writable(0..64), test_deadline()).await;
    assert!(matches!(stale, Err(OperationError::Failed { .. })), "{stale:?}");

    // A peer at a new address works too.
    let third = PeerProcess::start(MIB, None);
    assert_ne!(third.address, address);
    let moved = client.connect(&third.address).unwrap();
    client.write(&moved, buffer.whole(), third.writable(0..MIB), test_deadline()).await.unwrap();
}

#[tokio::test]
async fn a_write_to_a_stopped_peer_times_out_and_releases_its_buffer() {
    let mut silent = PeerProcess::start(64 * MIB, None);
    let client = open();
    let peer = client.connect(&silent.address).unwrap();
    let buffer = Buffer::filled(&client, 64 * MIB, 1);
    client.write(&peer, buffer.span(0..64), silent.writable(0..64), test_deadline()).await.unwrap();
    silent.stop();
    let guard = Arc::new(());
    let span = buffer.whole().guarded_by(guard.clone());
    let other = {
        let (client, peer, span, remote) = (client.clone(), peer.clone(), buffer.span(0..64), silent.readable(0..64));
        tokio::spawn(async move { client.read(&peer, span, remote, test_deadline()).await })
    };
    wait_until("the other is in flight", || client.in_flight() == 1).await;
    let started = Instant::now();
    let wait = Duration::from_millis(500);
    let outcome = client.write(&peer, span, silent.writable(0..64 * MIB), started + wait).await;
    assert_eq!(outcome, Err(OperationError::Deadline));
    assert!(started.elapsed() >= wait && started.elapsed() < TIMEOUT / 2, "{:?}", started.elapsed());
    assert!(client.is_closed());
    assert_eq!(other.await.unwrap(), Err(OperationError::Closed));
    assert_eq!(client.in_flight(), 0);
    assert_eq!(Arc::strong_count(&guard), 1, "the buffer is released");
    // Later changes to the buffer do not reach the peer.
    buffer.memory.copy_in(0, &vec![0xbb; 64 * MIB]).unwrap();
    silent.resume();
    for offset in (0..64 * MIB).step_by(MIB) {
        assert!(!silent.request(&format!("peek {offset} {MIB}")).starts_with("187 "), "at {offset}");
    }
}

#[tokio::test]
async fn a_client_endpoint_opens_again_after_a_deadline_closed_it() {
    let silent = PeerProcess::start(4 * KIB, None);
    let mut healthy = PeerProcess::start(4 * KIB, None);
    let client = ClientEndpoint::new(config());
    let memory = Memory::allocate(4 * KIB).unwrap();
    client.keep_registered(&memory);
    let local = || LocalBuffer::new(&memory, 0..4 * KIB);
    memory.copy_in(0, &[0x21; 4 * KIB]).unwrap();
    client.write(&silent.address, local(), silent.writable(0..4 * KIB), test_deadline()).await.unwrap();
    silent.stop();
    let deadline = Instant::now() + Duration::from_millis(200);
    let outcome = client.write(&silent.address, local(), silent.writable(0..4 * KIB), deadline).await;
    assert_eq!(outcome, Err(OperationError::Deadline));
    client.write(&healthy.address, local(), healthy.writable(0..4 * KIB), test_deadline()).await.unwrap();
    assert_eq!(healthy.request("peek 0 4096"), "33 4096");
    assert_eq!(client.times_opened(), 2);
    // The new endpoint cannot connect to the stopped peer, so the write does not start and the endpoint stays open.
    let deadline = Instant::now() + Duration::from_millis(200);
    let outcome = client.write(&silent.address, local(), silent.writable(0..4 * KIB), deadline).await;
    assert_eq!(outcome, Err(OperationError::NotStarted));
    silent.resume();
    client.write(&silent.address, local(), silent.writable(0..4 * KIB), test_deadline()).await.unwrap();
    assert_eq!(client.times_opened(), 2);
}

#[tokio::test]
async fn reads_recover_from_a_handshake_that_the_target_abandoned() {
    // The listener stands in for a target that accepts a connection and closes without closing that socket.
    let first = PeerProcess::start(KIB, None);
    let (address, stale) = (first.address.clone(), first.readable(0..KIB));
    drop(first);
    let listener = TcpListener::bind((address.ip().unwrap(), address.port().unwrap())).unwrap();
    let (client, memory) = (ClientEndpoint::new(config()), Memory::allocate(KIB).unwrap());
    let read = |remote, deadline| client.read(&address, LocalBuffer::new(&memory, 0..KIB), remote, deadline);
    assert_eq!(read(stale, Instant::now() + Duration::from_secs(2)).await, Err(OperationError::NotStarted));
    listener.set_nonblocking(true).unwrap();
    let _abandoned = listener.accept().unwrap();
    drop(listener);

    let next = PeerProcess::start(KIB, address.port());
    read(next.readable(0..KIB), test_deadline()).await.unwrap();
}

#[tokio::test]
async fn reads_do_not_wait_for_their_deadline_behind_an_abandoned_handshake() {
    let first = PeerProcess::start(KIB, None);
    let (address, stale) = (first.address.clone(), first.readable(0..KIB));
    drop(first);
    let listener = TcpListener::bind((address.ip().unwrap(), address.port().unwrap())).unwrap();
    let (client, memory) = (ClientEndpoint::new(config()), Memory::allocate(KIB).unwrap());
    let read = |remote| client.read(&address, LocalBuffer::new(&memory, 0..KIB), remote, test_deadline());
    // One poll connects. The read is then cancelled, like one that loses to its hedge.
    assert_eq!(futures::FutureExt::now_or_never(read(stale)), None);
    let _abandoned = listener.accept().unwrap();
    drop(listener);

    let next = PeerProcess::start(KIB, address.port());
    let outcomes = futures::future::join_all((0..8).map(|_| read(next.readable(0..KIB)))).await;
    assert_eq!(outcomes, vec![Ok(()); 8]);
    assert!(client.times_opened() > 1);
}

#[tokio::test]
async fn a_dropped_future_keeps_its_buffer_until_the_operation_completed() {
    let mut peer = PeerProcess::start(MIB, None);
    let client = open();
    let known = client.connect(&peer.address).unwrap();
    let buffer = Buffer::new(&client, MIB);
    let bytes = pattern(8, MIB);
    buffer.memory.copy_in(0, &bytes).unwrap();
    client.write(&known, buffer.span(0..64), peer.writable(0..64), test_deadline()).await.unwrap();
    peer.stop();
    let guard = Arc::new(());
    let span = buffer.whole().guarded_by(guard.clone());
    let weak = Arc::downgrade(&buffer.memory);
    {
        let write = client.write(&known, span, peer.writable(0..MIB), test_deadline());
        tokio::pin!(write);
        tokio::select! {
            biased;
            outcome = &mut write => panic!("a write to a stopped peer ended: {outcome:?}"),
            () = wait_until("it is in flight", || client.in_flight() == 1) => {}
        }
    }
    drop(buffer);
    assert_eq!(client.in_flight(), 1, "dropping the future cancels nothing");
    assert_eq!(Arc::strong_count(&guard), 2);
    assert!(weak.upgrade().is_some());
    peer.resume();
    wait_until("it completes", || Arc::strong_count(&guard) == 1 && client.in_flight() == 0).await;
    assert!(weak.upgrade().is_none(), "the memory is freed after completion");
    let back = Buffer::new(&client, MIB);
    client.read(&known, back.whole(), peer.readable(0..MIB), test_deadline()).await.unwrap();
    assert!(back.memory.copy_to_vec(0, MIB).unwrap() == bytes, "all of it had arrived");
    assert!(peer.request("peek 0 1").ends_with(" 1"));
}

#[tokio::test]
async fn an_abandoned_operation_ends_at_its_deadline() {
    let peer = PeerProcess::start(MIB, None);
    let client = open();
    let known = client.connect(&peer.address).unwrap();
    let buffer = Buffer::new(&client, MIB);
    client.write(&known, buffer.span(0..64), peer.writable(0..64), test_deadline()).await.unwrap();
    peer.stop();
    let guard = Arc::new(());
    {
        let deadline = Instant::now() + Duration::from_millis(300);
        let write = client.write(&known, buffer.whole().guarded_by(guard.clone()), peer.writable(0..MIB), deadline);
        tokio::pin!(write);
        tokio::select! {
            biased;
            outcome = &mut write => panic!("a write to a stopped peer ended: {outcome:?}"),
            () = wait_until("it is in flight", || client.in_flight() == 1) => {}
        }
    }
    wait_until("the endpoint closes", || client.is_closed()).await;
    wait_until("its buffer is free", || Arc::strong_count(&guard) == 1).await;
}

#[tokio::test]
async fn an_operation_that_cannot_connect_is_not_started() {
    let client = open();
    let gone = open();
    let peer = client.connect(&gone.address()).unwrap();
    gone.close();
    let buffer = Buffer::new(&client, 64);
    let span = quarry_fabric::RemoteSpan { address: 0, key: 1, len: 64 };
    let started = Instant::now();
    let outcome = client.write(&peer, buffer.whole(), span, started + Duration::from_millis(300)).await;
    assert_eq!(outcome, Err(OperationError::NotStarted));
    assert!(started.elapsed() >= Duration::from_millis(300));
    assert!(!client.is_closed());
    assert_eq!(client.in_flight(), 0);
}

//! Only closing the endpoint stops a write in flight.

use crate::support::{KIB, MIB, PeerProcess, Target, fresh_key, open, wait_for};
use quarry_fabric::{Access, Endpoint, Memory};
use std::sync::Arc;

const PAGE: usize = 4 * KIB;
const BYTES: usize = 64 * MIB;

/// The number of leading pages whose last byte is `byte`.
fn landed(memory: &Memory, byte: u8) -> usize {
    (0..BYTES / PAGE).take_while(|page| memory.copy_to_vec(page * PAGE + PAGE - 1, 1).unwrap() == [byte]).count()
}

/// Waits until no more pages arrive, and returns their number.
fn settled(memory: &Memory, byte: u8) -> usize {
    let mut before = landed(memory, byte);
    let mut same = 0;
    wait_for("no more pages arrive", || {
        let now = landed(memory, byte);
        same = if now == before { same + 1 } else { 0 };
        before = now;
        // A hundred unchanged scans take far longer than the kernel needs to deliver buffered bytes.
        std::thread::park_timeout(std::time::Duration::from_millis(2));
        (same >= 100).then_some(now)
    })
}

struct HalfWay {
    writer: PeerProcess,
    target: Target,
    byte: u8,
}

/// Stops a writer process in the middle of a large write. Retries if the write finishes first.
fn stopped_half_way() -> HalfWay {
    let target = Target::new(BYTES);
    let mut writer = PeerProcess::start(PAGE, None);
    for byte in 1..=100 {
        let span = target.writable.remote_span(0..BYTES).unwrap();
        writer.begin_write(&target.endpoint.address(), span, byte);
        wait_for("the first bytes land", || (target.memory.copy_to_vec(MIB, 1).unwrap() == [byte]).then_some(()));
        writer.stop();
        let pages = settled(&target.memory, byte);
        if pages < BYTES / PAGE {
            return HalfWay { writer, target, byte };
        }
        writer.resume();
        assert_eq!(writer.read_line(), "ended ok");
    }
    panic!("a hundred writes of 64 MiB were all faster than a signal");
}

#[test]
fn closing_a_registration_does_not_stop_a_write_that_has_begun() {
    let HalfWay { mut writer, target, byte } = stopped_half_way();
    let before = landed(&target.memory, byte);
    target.writable.close();
    writer.resume();
    assert_eq!(writer.read_line(), "ended ok");
    assert!(before < BYTES / PAGE);
    assert_eq!(
        landed(&target.memory, byte),
        BYTES / PAGE,
        "closing the registration stopped the write; fencing may no longer need to close the endpoint"
    );
}

#[test]
fn closing_the_endpoint_stops_a_write_that_has_begun() {
    let HalfWay { mut writer, target, byte } = stopped_half_way();
    // Another endpoint on the same memory has its own domain and must stay open.
    let other = open();
    let readable = other.register(&target.memory, 0..BYTES, Access::RemoteRead, Some(fresh_key())).unwrap();
    target.endpoint.close();
    let before = target.bytes();
    // Simulate a new owner that fills the rest of the memory.
    let rest = (landed(&target.memory, byte) + 1) * PAGE;
    target.memory.copy_in(rest, &vec![0xaa; BYTES - rest]).unwrap();
    writer.resume();
    let ended = writer.read_line();
    assert!(ended.starts_with("ended failed"), "{ended}");
    assert_eq!(settled(&target.memory, byte), rest / PAGE - 1);
    assert!(target.memory.copy_to_vec(rest, BYTES - rest).unwrap().iter().all(|byte| *byte == 0xaa));
    assert!(target.memory.copy_to_vec(0, rest).unwrap() == before[..rest]);
    assert!(!readable.is_closed() && !other.is_closed());
}

#[test]
fn an_endpoint_keeps_exposed_memory_alive_until_it_closes() {
    let HalfWay { mut writer, target, byte } = stopped_half_way();
    let Target { endpoint, memory, readable, writable } = target;
    drop((readable, writable));
    let weak = Arc::downgrade(&memory);
    drop(memory);
    // The write is still in flight, so the memory must not be unmapped or reused.
    assert!(weak.upgrade().is_some(), "the endpoint keeps writable memory alive");
    writer.resume();
    assert_eq!(writer.read_line(), "ended ok");
    assert_eq!(landed(&weak.upgrade().unwrap(), byte), BYTES / PAGE);
    endpoint.close();
    assert!(weak.upgrade().is_none(), "a closed endpoint holds nothing");
}

#[test]
fn no_bytes_land_after_an_endpoint_closes() {
    let mut writer = PeerProcess::start(PAGE, None);
    for byte in 1..=20 {
        let target = Target::new(BYTES);
        writer.begin_write(&target.endpoint.address(), target.writable.remote_span(0..BYTES).unwrap(), byte);
        wait_for("the first bytes land", || (target.memory.copy_to_vec(0, 1).unwrap() == [byte]).then_some(()));
        target.endpoint.close();
        let at_close = target.bytes();
        let ended = writer.read_line();
        assert!(ended.starts_with("ended failed") || ended == "ended ok", "{ended}");
        assert!(target.bytes() == at_close, "bytes landed after the endpoint was closed");
    }
}

#[test]
fn closing_an_endpoint_stops_the_writes_of_all_its_connections() {
    const STRIPE: usize = BYTES / 2;
    let mut writers = [(); 2].map(|()| PeerProcess::start(PAGE, None));
    for byte in 1..=100 {
        let target = Target::new(BYTES);
        for (writer, at) in writers.iter_mut().zip([0, STRIPE]) {
            writer.begin_write(&target.endpoint.address(), target.writable.remote_span(at..at + STRIPE).unwrap(), byte);
            wait_for("the first bytes land", || (target.memory.copy_to_vec(at, 1).unwrap() == [byte]).then_some(()));
            writer.stop();
        }
        target.endpoint.close();
        let at_close = target.bytes();
        for writer in &mut writers {
            writer.resume();
            assert!(writer.read_line().starts_with("ended"));
        }
        assert!(target.bytes() == at_close, "bytes landed after the endpoint was closed");
        // Retry unless both writes were in flight.
        if at_close[STRIPE - 1] != byte && at_close[BYTES - 1] != byte {
            return;
        }
    }
    panic!("a hundred pairs of writes were all faster than a signal");
}

#[test]
fn dropping_the_last_clone_closes_an_endpoint() {
    let endpoint = open();
    let port = endpoint.address().port();
    let clone = endpoint.clone();
    drop(endpoint);
    assert!(!clone.is_closed());
    drop(clone);
    // The child process of another test may hold the socket for a moment longer.
    let config = quarry_fabric::EndpointConfig { port, ..crate::support::config() };
    let again = wait_for("the port is free", || Endpoint::open(config.clone()).ok());
    assert_eq!(again.address().port(), port);
}

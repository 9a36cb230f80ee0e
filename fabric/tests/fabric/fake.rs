//! Checks that the fake fabric matches the real provider and injects the requested faults.
//!
//! The `same` module reruns the real provider's tests on the fake.

use crate::support::{Buffer, KIB, MIB, Target, config, open, pattern, test_deadline, wait_for, with_fake_network};
use bytes::Bytes;
use quarry_fabric::{Access, ClientEndpoint, Endpoint, EndpointConfig, Faults, LocalBuffer, Memory, OperationError};
use std::time::Duration;

/// Runs tests of the real provider on the fake.
macro_rules! same {
    ($($module:ident::$test:ident),+ $(,)?) => {
        mod same {
            $(
                #[test]
                fn $test() {
                    crate::support::with_fake_network(|_| crate::$module::$test());
                }
            )+
        }
    };
}

same! {
    basics::written_bytes_can_be_read_back,
    basics::a_completed_write_is_visible_at_once_in_the_targets_memory,
    basics::dropping_one_of_two_handles_keeps_the_peer_usable,
    basics::invalid_arguments_are_refused_before_sending,
    basics::a_port_in_use_and_an_unspecified_address_are_refused,
    basics::a_closed_endpoint_refuses_everything,
    basics::a_client_endpoint_opens_at_its_first_use_and_takes_any_memory,
    refusals::wrong_keys_are_refused_and_the_target_is_untouched,
    refusals::peers_cannot_access_a_local_registration,
    refusals::bytes_outside_of_the_registration_are_refused,
    refusals::closing_a_registration_invalidates_only_its_key,
    refusals::a_key_of_one_endpoint_is_refused_at_another,
    refusals::a_refused_write_of_one_client_does_not_disturb_another,
}

fn block_on(work: impl Future<Output = ()>) {
    tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap().block_on(work);
}

/// Mirrors the test of the same name in `fences`.
#[test]
fn closing_a_registration_does_not_stop_a_write_that_has_begun() {
    with_fake_network(|network| {
        block_on(async {
            let (target, client) = (Target::new(MIB), open());
            let address = target.endpoint.address();
            network.hold(&address);
            let peer = client.connect(&address).unwrap();
            let (buffer, span) = (Buffer::filled(&client, MIB, 7), target.writable.remote_span(0..MIB).unwrap());
            let write = client.write(&peer, buffer.whole(), span, test_deadline());
            let fence = async {
                wait_for("the write begins", || (network.transfers_in_flight(&address) == 1).then_some(()));
                target.writable.close();
                assert!(target.bytes().contains(&0), "the write is not whole yet");
                network.release(&address);
            };
            let (ended, ()) = tokio::join!(write, fence);
            assert_eq!(ended, Ok(()));
            assert_eq!(target.bytes(), vec![7; MIB]);
        });
    });
}

/// Mirrors the test of the same name in `fences`.
#[test]
fn closing_the_endpoint_stops_a_write_that_has_begun() {
    with_fake_network(|network| {
        block_on(async {
            let (target, client) = (Target::new(MIB), open());
            let address = target.endpoint.address();
            network.hold(&address);
            let peer = client.connect(&address).unwrap();
            let (buffer, span) = (Buffer::filled(&client, MIB, 7), target.writable.remote_span(0..MIB).unwrap());
            let write = client.write(&peer, buffer.whole(), span, test_deadline());
            let fence = async {
                wait_for("the write begins", || (network.transfers_in_flight(&address) == 1).then_some(()));
                target.endpoint.close();
                // The memory has a new owner.
                target.memory.copy_in(0, &vec![9; MIB]).unwrap();
                network.release(&address);
            };
            let (ended, ()) = tokio::join!(write, fence);
            assert!(matches!(ended, Err(OperationError::Failed { .. })), "{ended:?}");
            assert_eq!(target.bytes(), vec![9; MIB], "late bytes landed in memory that was given to another");
        });
    });
}

/// Mirrors the tests of unresponsive peers in `peers`.
#[test]
fn a_lost_operation_times_out_and_closes_its_endpoint() {
    with_fake_network(|network| {
        block_on(async {
            let (target, client) = (Target::new(4 * KIB), open());
            network.set(Faults { lost_per_mille: 1_000, ..Faults::default() });
            let peer = client.connect(&target.endpoint.address()).unwrap();
            let (buffer, span) = (Buffer::filled(&client, 64, 1), target.writable.remote_span(0..64).unwrap());
            let test_deadline = tokio::time::Instant::now() + Duration::from_millis(100);
            assert_eq!(client.write(&peer, buffer.whole(), span, test_deadline).await, Err(OperationError::Deadline));
            assert!(client.is_closed());
            assert_eq!(client.in_flight(), 0);
        });
    });
}

/// Mirrors the concurrency tests in `many`, with reordering added.
#[test]
fn reordered_writes_land_at_their_offsets() {
    with_fake_network(|network| {
        block_on(async {
            let (target, client) = (Target::new(MIB), open());
            network.set(Faults { delay_most: Duration::from_millis(5), step_bytes: 1_000, ..Faults::default() });
            let peer = client.connect(&target.endpoint.address()).unwrap();
            let bytes = pattern(4, MIB);
            let buffer = Buffer::new(&client, MIB);
            buffer.memory.copy_in(0, &bytes).unwrap();
            let writes = (0..MIB / (16 * KIB)).map(|part| {
                let range = part * 16 * KIB..(part + 1) * 16 * KIB;
                let span = target.writable.remote_span(range.clone()).unwrap();
                client.write(&peer, buffer.span(range), span, test_deadline())
            });
            assert!(futures::future::join_all(writes).await.into_iter().all(|ended| ended.is_ok()));
            assert_eq!(target.bytes(), bytes);
        });
    });
}

#[test]
fn fake_networks_are_isolated() {
    with_fake_network(|_| {
        block_on(async {
            let here = Target::new(4 * KIB);
            let elsewhere = with_fake_network(|_| Endpoint::open(config()).unwrap());
            let peer = elsewhere.connect(&here.endpoint.address()).unwrap();
            let buffer = Buffer::filled(&elsewhere, 64, 1);
            let span = here.writable.remote_span(0..64).unwrap();
            let test_deadline = tokio::time::Instant::now() + Duration::from_millis(50);
            let ended = elsewhere.write(&peer, buffer.whole(), span, test_deadline).await;
            assert!(ended.is_err(), "{ended:?}");
            assert_eq!(here.bytes(), vec![0; 4 * KIB]);
            drop(here.endpoint.register(&here.memory, 0..64, Access::RemoteRead, None).unwrap());
        });
    });
}

/// Mirrors `large_reads_of_a_slow_reader_do_not_wait_for_a_sweep` in `tests/wakeups.rs`.
#[test]
fn completions_that_need_two_polls_do_not_wait_for_a_sweep() {
    const TIMES: u64 = 64;
    with_fake_network(|network| {
        network.set(Faults { polls: 2, ..Faults::default() });
        block_on(async {
            let target = Target::new(4 * KIB);
            let client = Endpoint::open(EndpointConfig { spin: EndpointConfig::SPIN, ..config() }).unwrap();
            let peer = client.connect(&target.endpoint.address()).unwrap();
            let buffer = Buffer::new(&client, 4 * KIB);
            for _ in 0..TIMES {
                let span = target.readable.remote_span(0..4 * KIB).unwrap();
                client.read(&peer, buffer.whole(), span, test_deadline()).await.unwrap();
            }
            let late = client.found_by_sweep();
            assert!(late < TIMES / 4, "{late} of {TIMES} operations were found only by a sweep");
        });
    });
}

#[test]
fn a_dropped_write_in_place_releases_its_payload_at_once() {
    with_fake_network(|network| {
        block_on(async {
            let (target, client) = (Target::new(MIB), ClientEndpoint::new(config()));
            let (address, span) = (target.endpoint.address(), target.writable.remote_span(0..MIB).unwrap());
            let head = LocalBuffer::new(&Memory::allocate(64).unwrap(), 0..64);
            let payload = Bytes::from(vec![7; MIB - 64]);
            client.write_in_place(&address, head.clone(), &payload, span, test_deadline()).await.unwrap();
            network.hold(&address);
            let mut write = Box::pin(client.write_in_place(&address, head, &payload, span, test_deadline()));
            assert!(futures::poll!(&mut write).is_pending());
            assert!(client.in_flight() == 1 && !payload.is_unique());
            drop(write);
            assert!(client.in_flight() == 0 && payload.is_unique());
        });
    });
}

//! Verification of fetched frames. Every read passes through here.
//!
//! - *No wrong value*: the header must equal the expected one byte for byte, and the payload must have the signed CRC.
//! - *Leases hold*: the lease is checked last, so it covers both the read and the verification.

use crate::{checksum::Sum, config::host::Clock, read::resolve::cache::ValueLocation};
use quarry_wire::{
    frame::{FrameHeader, FrameKind, HEADER_BYTES_MAX},
    ids::{NamespaceId, NodeId},
    key::Key,
};
use std::time::Duration;

/// Why reading a copy failed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum CopyError {
    /// The lease expired before the data was verified.
    LeaseExpired,
    /// The deadline passed while the holder was sending.
    TooSlow,
    /// The holder was unreachable or rejected the read.
    Unreachable { node: NodeId, last: String },
    /// This process or its host cannot use the fabric.
    Local(Box<quarry_fabric::FabricError>),
    /// The data does not match the descriptor.
    Corrupt { node: NodeId, what: String },
    /// The read window stayed full until the deadline.
    WindowFull,
    /// The durable value has no verified copy in memory.
    NotResident,
    /// The holder's journal has no intact page of the value.
    Missing { node: NodeId },
    /// No holder of the durable value is available.
    Waiting { holders: Vec<NodeId> },
}

/// The expected value, and the holder whose copy was read.
pub(crate) struct Expected<'a> {
    pub(crate) namespace: NamespaceId,
    pub(crate) key: &'a Key,
    pub(crate) found: &'a ValueLocation,
    pub(crate) node: NodeId,
    /// The end of the last lease that names this copy.
    pub(crate) lease_end: Duration,
}

impl Expected<'_> {
    /// Verifies the header, the payload and the lease. The data must be in memory that no other party can write.
    pub(crate) fn check(&self, head: &[u8], payload: Sum, clock: &dyn Clock) -> Result<(), CopyError> {
        let outcome = self.compare(head, payload);
        // After the lease the slot may have been reused, so the data is invalid even if it matches.
        if clock.boot() >= self.lease_end {
            return Err(CopyError::LeaseExpired);
        }
        outcome.map_err(|what| CopyError::Corrupt { node: self.node, what })
    }

    fn compare(&self, head: &[u8], payload: Sum) -> Result<(), String> {
        let expected = FrameHeader {
            namespace: self.namespace,
            key: self.key.clone(),
            version: self.found.version,
            kind: FrameKind::Value,
            payload_bytes: self.found.payload_bytes,
            payload_crc: self.found.payload_crc,
        };
        let mut written = [0; HEADER_BYTES_MAX];
        expected.write_to(&mut written);
        if *head != written[..expected.bytes()] {
            let found = FrameHeader::read_from(head).map_err(|error| error.to_string())?;
            return Err(format!(
                "expected key {} in version {} ({} bytes), the frame holds key {} in version {} ({} bytes)",
                expected.key, expected.version, expected.payload_bytes, found.key, found.version, found.payload_bytes
            ));
        }
        check_sum(payload, expected.payload_bytes, expected.payload_crc)
    }
}

/// Verifies that `payload` has the signed length and checksum.
pub(crate) fn check_payload(payload: &[u8], signed_bytes: u64, signed_crc: u32) -> Result<(), String> {
    check_sum(Sum::of(payload), signed_bytes, signed_crc)
}

fn check_sum(Sum { bytes, crc }: Sum, signed_bytes: u64, signed_crc: u32) -> Result<(), String> {
    if (bytes, crc) != (signed_bytes, signed_crc) {
        return Err(format!(
            "the CRC-32C of {bytes} bytes is {crc:#010x}, but the holder signed {signed_crc:#010x} of \
             {signed_bytes} bytes"
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_wire::{
        ids::WriterId,
        version::{HybridClock, Version},
    };
    use std::sync::atomic::{AtomicU64, Ordering};

    const NODE: NodeId = NodeId(5);

    /// A clock that advances by one second on each reading.
    #[derive(Debug, Default)]
    struct TickingClock(AtomicU64);
    impl Clock for TickingClock {
        fn wall_ms(&self) -> u64 {
            0
        }
        fn boot(&self) -> Duration {
            Duration::from_secs(self.0.fetch_add(1, Ordering::Relaxed))
        }
    }

    struct Frame {
        key: Key,
        found: ValueLocation,
        head: Vec<u8>,
        payload: Vec<u8>,
    }

    impl Frame {
        fn new() -> Self {
            let payload: Vec<u8> = (0..200u8).collect();
            let version = Version { clock: HybridClock(9), writer: WriterId([1; 16]) };
            let found = ValueLocation {
                version,
                payload_bytes: 200,
                payload_crc: crc32c::crc32c(&payload),
                copies: Vec::new(),
                sent: Duration::ZERO,
                lease_end: Duration::from_secs(1_000_000),
                revocations: 0,
            };
            let key = Key::new("some key").unwrap();
            let header = FrameHeader {
                namespace: NamespaceId(4),
                key: key.clone(),
                version,
                kind: FrameKind::Value,
                payload_bytes: 200,
                payload_crc: found.payload_crc,
            };
            let mut head = vec![0; header.bytes()];
            header.write_to(&mut head);
            Self { key, found, head, payload }
        }
        fn check(&self) -> Result<(), CopyError> {
            self.check_in(NamespaceId(4))
        }
        fn check_in(&self, namespace: NamespaceId) -> Result<(), CopyError> {
            let expected =
                Expected { namespace, key: &self.key, found: &self.found, node: NODE, lease_end: self.found.lease_end };
            expected.check(&self.head, Sum::of(&self.payload), &TickingClock::default())
        }
    }

    fn is_corrupt(outcome: &Result<(), CopyError>) -> bool {
        matches!(outcome, Err(CopyError::Corrupt { node: NODE, .. }))
    }

    #[test]
    fn every_flipped_bit_of_a_frame_is_refused() {
        let mut frame = Frame::new();
        assert_eq!(frame.check(), Ok(()));
        for bit in 0..frame.head.len() * 8 {
            frame.head[bit / 8] ^= 1 << (bit % 8);
            assert!(is_corrupt(&frame.check()), "header bit {bit}");
            frame.head[bit / 8] ^= 1 << (bit % 8);
        }
        for bit in 0..frame.payload.len() * 8 {
            frame.payload[bit / 8] ^= 1 << (bit % 8);
            assert!(is_corrupt(&frame.check()), "payload bit {bit}");
            frame.payload[bit / 8] ^= 1 << (bit % 8);
        }
        assert_eq!(frame.check(), Ok(()));
    }

    #[test]
    fn a_whole_frame_of_another_namespace_key_version_or_length_is_refused() {
        let frame = Frame::new();
        assert!(is_corrupt(&frame.check_in(NamespaceId(5))));
        assert!(is_corrupt(&Frame { key: Key::new("same len").unwrap(), ..Frame::new() }.check()));
        let mut other = Frame::new();
        other.found.version.clock.0 += 1;
        assert!(is_corrupt(&other.check()));
        let mut short = Frame::new();
        short.payload.pop();
        assert!(is_corrupt(&short.check()));
        let mut cut = Frame::new();
        cut.head.pop();
        assert!(is_corrupt(&cut.check()));
    }

    #[test]
    fn a_frame_is_rejected_at_the_instant_its_lease_expires() {
        let mut frame = Frame::new();
        // The first clock reading is 0, exactly the end of the lease.
        frame.found.lease_end = Duration::ZERO;
        assert_eq!(frame.check(), Err(CopyError::LeaseExpired));
        frame.payload[0] ^= 1;
        assert_eq!(frame.check(), Err(CopyError::LeaseExpired), "a mismatch after expiry is not corruption");
        frame.payload[0] ^= 1;
        frame.found.lease_end = Duration::from_nanos(1);
        assert_eq!(frame.check(), Ok(()));
    }
}

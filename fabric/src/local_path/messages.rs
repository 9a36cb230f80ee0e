//! The messages on a channel. Numbers are little-endian. Replies may overtake each other.
//!
//! ```text
//! request = id u64 ‖ key u64 ‖ (map | write) ‖ the endpoint's address
//! map     = 0
//! write   = 1 ‖ address u64 ‖ count u8 ‖ count × (offset u64 ‖ bytes u64)     with a descriptor for each range
//! reply   = id u64 ‖ (refused | written | mapped)
//! refused = 0
//! written = 1
//! mapped  = 2 ‖ file u64 ‖ base u64 ‖ offset u64 ‖ bytes u64                  with the descriptor of the file
//! ```

use super::channel::DESCRIPTORS_MAX;
use crate::{FabricAddress, address::ADDRESS_BYTES_MAX};
use bytes::{Buf as _, BufMut as _};
use std::ops::Range;

pub(super) const MESSAGE_BYTES_MAX: usize = 3 * 8 + 2 + DESCRIPTORS_MAX * 16 + ADDRESS_BYTES_MAX;

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Request {
    pub(super) id: u64,
    pub(super) endpoint: FabricAddress,
    pub(super) key: u64,
    pub(super) action: Action,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Action {
    /// Asks for the file behind a readable window.
    Map,
    /// Fills the window from `address` on with ranges of the client's files.
    Write { address: u64, sources: Vec<Range<usize>> },
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Reply {
    pub(super) id: u64,
    pub(super) outcome: Outcome,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Outcome {
    /// The server does nothing more for the request. A part of a write may have landed.
    Refused,
    Written,
    Mapped(Place),
}

/// Where a window lies in a file of the server.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Place {
    /// Tells the server's files apart.
    pub(super) file: u64,
    /// The remote address of the window's first byte.
    pub(super) base: u64,
    pub(super) range: Range<usize>,
}

impl Request {
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut message = Vec::with_capacity(MESSAGE_BYTES_MAX);
        message.put_u64_le(self.id);
        message.put_u64_le(self.key);
        match &self.action {
            Action::Map => message.put_u8(0),
            Action::Write { address, sources } => {
                message.put_u8(1);
                message.put_u64_le(*address);
                message.put_u8(u8::try_from(sources.len()).expect("a write has few sources"));
                sources.iter().for_each(|range| put_range(&mut message, range));
            }
        }
        message.extend(self.endpoint.as_bytes());
        message
    }

    pub(super) fn decode(mut message: &[u8]) -> Option<Self> {
        let (id, key) = (message.try_get_u64_le().ok()?, message.try_get_u64_le().ok()?);
        let action = match message.try_get_u8().ok()? {
            0 => Action::Map,
            1 => {
                let (address, count) = (message.try_get_u64_le().ok()?, message.try_get_u8().ok()?);
                Action::Write { address, sources: (0..count).map(|_| get_range(&mut message)).collect::<Option<_>>()? }
            }
            _ => return None,
        };
        Some(Self { id, endpoint: FabricAddress::from_bytes(message).ok()?, key, action })
    }
}

impl Reply {
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut message = Vec::with_capacity(MESSAGE_BYTES_MAX);
        message.put_u64_le(self.id);
        match &self.outcome {
            Outcome::Refused => message.put_u8(0),
            Outcome::Written => message.put_u8(1),
            Outcome::Mapped(Place { file, base, range }) => {
                message.put_u8(2);
                message.put_u64_le(*file);
                message.put_u64_le(*base);
                put_range(&mut message, range);
            }
        }
        message
    }

    pub(super) fn decode(mut message: &[u8]) -> Option<Self> {
        let id = message.try_get_u64_le().ok()?;
        let outcome = match message.try_get_u8().ok()? {
            0 => Outcome::Refused,
            1 => Outcome::Written,
            2 => {
                let (file, base) = (message.try_get_u64_le().ok()?, message.try_get_u64_le().ok()?);
                Outcome::Mapped(Place { file, base, range: get_range(&mut message)? })
            }
            _ => return None,
        };
        Some(Self { id, outcome })
    }
}

fn put_range(message: &mut Vec<u8>, range: &Range<usize>) {
    message.put_u64_le(range.start as u64);
    message.put_u64_le(range.len() as u64);
}

fn get_range(message: &mut &[u8]) -> Option<Range<usize>> {
    let mut number = || usize::try_from(message.try_get_u64_le().ok()?).ok();
    let start = number()?;
    Some(start..start.checked_add(number()?)?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::net::Ipv4Addr;

    proptest! {
        #[test]
        fn messages_come_back_as_they_were_sent(id: u64, key: u64, address: u64, start: u32, bytes: u32) {
            let range = start as usize..start as usize + bytes as usize;
            for action in [Action::Map, Action::Write { address, sources: vec![range.clone(); DESCRIPTORS_MAX] }] {
                let request = Request { id, endpoint: FabricAddress::of_socket(Ipv4Addr::LOCALHOST, 7), key, action };
                prop_assert_eq!(Request::decode(&request.encode()), Some(request));
            }
            for outcome in [Outcome::Refused, Outcome::Written, Outcome::Mapped(Place { file: key, base: address, range })] {
                let reply = Reply { id, outcome };
                prop_assert_eq!(Reply::decode(&reply.encode()), Some(reply));
            }
        }
    }
}

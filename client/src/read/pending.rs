//! The state of one key during a get.

use crate::{
    buffers::Buffer,
    error::GetError,
    read::{
        cache::{Resolved, ValueLocation},
        check::CopyError,
    },
};
use bytes::Bytes;
use quarry_wire::{key::Key, version::Version};
use std::{sync::Arc, time::Duration};

/// Times that the shards are asked about one key in one call, those not counted after which only others had their turn.
pub(super) const RESOLVES_MAX: u32 = 2;

/// A value that is wanted.
#[derive(Debug)]
pub(super) struct PendingGet {
    pub(super) key: Key,
    /// Where its payload is to go, if not to memory of its own.
    pub(super) into: Option<Buffer>,
    pub(super) state: State,
    /// What the last copy that was tried met.
    pub(super) last: Option<CopyError>,
    /// Times that the shards were asked about it.
    pub(super) asked: u32,
    /// Its lease was over before it was read.
    pub(super) is_late: bool,
}

#[derive(Debug)]
pub(super) enum State {
    /// The shard is to be asked. The descriptor that led to nothing good, if there was one.
    Unknown {
        spent: Option<Arc<ValueLocation>>,
    },
    /// To be read from a copy that was not tried yet; those that were are marked by a bit each.
    Found {
        found: Arc<ValueLocation>,
        tried: u32,
    },
    Done(Result<Option<VerifiedValue>, GetError>),
}

/// A value that passed every check.
#[derive(Debug)]
pub(super) struct VerifiedValue {
    pub(super) version: Version,
    pub(super) len: usize,
    /// Its bytes, unless they went to a buffer.
    pub(super) bytes: Bytes,
}

impl PendingGet {
    pub(super) const fn new(key: Key, into: Option<Buffer>) -> Self {
        Self { key, into, state: State::Unknown { spent: None }, last: None, asked: 0, is_late: false }
    }

    /// Whose place is known; what is not there, or is not believed, is done.
    pub(super) fn known(key: Key, into: Option<Buffer>, found: Resolved) -> Self {
        let state = match found {
            Ok(Some(found)) => State::Found { found, tried: 0 },
            Ok(None) => State::Done(Ok(None)),
            Err(error) => State::Done(Err(error)),
        };
        Self { state, ..Self::new(key, into) }
    }

    /// Whether the shards are to be asked about it.
    pub(super) const fn is_to_be_asked(&self) -> bool {
        matches!(self.state, State::Unknown { .. }) && self.asked < RESOLVES_MAX
    }

    /// Whether its lease is over.
    pub(super) fn is_over(&self, now: Duration) -> bool {
        matches!(&self.state, State::Found { found, .. } if now >= found.lease_end)
    }

    /// The copy that was read last is the value.
    pub(super) fn landed(&mut self, bytes: Bytes, len: usize) {
        let State::Found { found, .. } = &self.state else { return };
        self.state = State::Done(Ok(Some(VerifiedValue { version: found.version, len, bytes })));
    }

    /// The copy that was tried last did not yield the value.
    pub(super) fn failed(&mut self, error: CopyError) {
        // Other copies have the same lease and the same deadline.
        let over = matches!(error, CopyError::LeaseOver | CopyError::NoRoom);
        self.is_late = matches!(error, CopyError::LeaseOver);
        self.last = Some(error);
        if over {
            self.spend();
        }
    }

    /// No copy that its descriptor names can be tried; why the last one failed is told rather than `why`.
    pub(super) fn missed(&mut self, why: CopyError) {
        self.is_late = matches!(why, CopyError::LeaseOver);
        self.last.get_or_insert(why);
        self.spend();
    }

    fn spend(&mut self) {
        if let State::Found { found, .. } = &self.state {
            self.state = State::Unknown { spent: Some(Arc::clone(found)) };
        }
    }

    pub(super) fn outcome(self) -> Result<Option<VerifiedValue>, GetError> {
        match self.state {
            State::Done(outcome) => outcome,
            State::Unknown { .. } | State::Found { .. } => Err(given_up(self.last)),
        }
    }
}

pub(super) fn given_up(error: Option<CopyError>) -> GetError {
    let late = |last: &str| GetError::Deadline { last: last.to_owned() };
    match error {
        Some(CopyError::Corrupt { node, what }) => GetError::Corrupt { node, what },
        Some(CopyError::Unreachable { node, last }) => GetError::Unreachable { node, last },
        Some(CopyError::LeaseOver) => late("the lease ended before the bytes were checked"),
        Some(CopyError::NoRoom) => late("waiting for room in the window"),
        None => late("resolving the key"),
    }
}

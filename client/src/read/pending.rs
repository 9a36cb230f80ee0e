//! The state of one key during a get.
//!
//! `reader.rs` creates a [`PendingGet`] for each key. Resolves, fetches and journal reads advance it until it has a
//! result.

use crate::{
    error::{CallError, GetError},
    read::{
        check::CopyError,
        resolve::cache::{Resolved, ValueLocation},
        scatter::Scatter,
    },
};
use bytes::Bytes;
use quarry_wire::{key::Key, version::Version};
use std::{sync::Arc, time::Duration};

/// The resolves that a get starts with. `steps.rs` may allow more.
pub(crate) const RESOLVES_MAX: u32 = 2;

/// A get in progress.
#[derive(Debug)]
pub(crate) struct PendingGet {
    pub(crate) key: Key,
    /// The caller's buffers for the payload, if any.
    pub(crate) into: Option<Scatter>,
    pub(crate) state: State,
    /// The error of the last copy tried.
    pub(crate) last: Option<CopyError>,
    /// How often the key may still be resolved.
    pub(crate) resolves_left: u32,
    /// Whether the lease expired before the read completed.
    pub(crate) lease_expired: bool,
    /// The only acceptable version, for a read through a pin.
    pub(crate) pinned: Option<Version>,
    /// The last result of resolving the key during a fetch. It extends the lease of the copies that it names.
    renewal: Option<Arc<ValueLocation>>,
}

#[derive(Debug)]
pub(crate) enum State {
    /// The key needs a resolve. `stale` is the previous descriptor, if reading through it failed.
    Unresolved {
        stale: Option<Arc<ValueLocation>>,
    },
    /// The location is known. `tried` is a bit mask of the copies already tried.
    Found {
        found: Arc<ValueLocation>,
        tried: u32,
    },
    Done(Result<Option<VerifiedValue>, GetError>),
}

/// A value that passed every check.
#[derive(Debug)]
pub(crate) struct VerifiedValue {
    pub(crate) version: Version,
    pub(crate) len: usize,
    pub(crate) crc: u32,
    /// The payload; empty if it was read into the caller's buffer.
    pub(crate) bytes: Bytes,
}

impl PendingGet {
    pub(crate) const fn new(key: Key, into: Option<Scatter>) -> Self {
        Self {
            key,
            into,
            state: State::Unresolved { stale: None },
            last: None,
            resolves_left: RESOLVES_MAX,
            lease_expired: false,
            pinned: None,
            renewal: None,
        }
    }

    /// A get for a pinned key. A missing key or an error completes it immediately.
    pub(crate) fn resolved(key: Key, into: Option<Scatter>, found: Resolved) -> Self {
        let pinned = found.as_ref().ok().and_then(Option::as_ref).map(|found| found.version);
        let state = match found {
            Ok(Some(found)) => State::Found { found, tried: 0 },
            Ok(None) => State::Done(Ok(None)),
            Err(error) => State::Done(Err(error)),
        };
        Self { state, pinned, ..Self::new(key, into) }
    }

    pub(crate) const fn is_done(&self) -> bool {
        matches!(self.state, State::Done(_))
    }

    pub(crate) const fn needs_resolve(&self) -> bool {
        matches!(self.state, State::Unresolved { .. }) && self.resolves_left > 0
    }

    /// Allows at least `count` further resolves.
    pub(crate) fn allow_resolves(&mut self, count: u32) {
        self.resolves_left = self.resolves_left.max(count);
    }

    /// The location whose copies have all failed, unless its lease has expired.
    pub(crate) fn failed_under_lease(&self) -> Option<&Arc<ValueLocation>> {
        match &self.state {
            State::Unresolved { stale } if !self.lease_expired => stale.as_ref(),
            _ => None,
        }
    }

    /// The end of the last lease on `copy`. Zero unless the get is located.
    pub(crate) fn lease_end(&self, copy: usize) -> Duration {
        let State::Found { found, .. } = &self.state else { return Duration::ZERO };
        let renewal = self.renewal.as_ref().filter(|it| it.names(found.version, &found.copies[copy]));
        found.lease_end.max(renewal.map_or(Duration::ZERO, |it| it.lease_end))
    }

    /// Whether the get is located and all its leases have ended. A pin gets no new lease.
    pub(crate) fn needs_renewal(&self, now: Duration) -> bool {
        let has_ended = |it: &Arc<ValueLocation>| now >= it.lease_end;
        let is_unleased = matches!(&self.state, State::Found { found, .. } if has_ended(found));
        is_unleased && self.pinned.is_none() && self.renewal.as_ref().is_none_or(has_ended)
    }

    /// Records the result of a renewal. If it names none of the known copies, the key must be resolved again. A failed
    /// one changes nothing, so that a later one can save the bytes that are on their way.
    pub(crate) fn renew(&mut self, resolved: Resolved) {
        let (State::Found { found, .. }, Ok(resolved)) = (&self.state, resolved) else { return };
        self.renewal = resolved.filter(|it| it.shares_a_copy(found));
        if self.renewal.is_none() {
            self.record_failure(CopyError::LeaseExpired);
        }
    }

    /// Completes the get with a verified payload.
    pub(crate) fn complete(&mut self, bytes: Bytes, len: usize) {
        let State::Found { found, .. } = &self.state else { return };
        self.state =
            State::Done(Ok(Some(VerifiedValue { version: found.version, len, crc: found.payload_crc, bytes })));
    }

    /// Gives back the caller's buffers after a direct read, and fills in a value that a hedge has read meanwhile.
    pub(crate) fn return_buffers(&mut self, mut buffers: Scatter) {
        if let State::Done(Ok(Some(value))) = &mut self.state {
            buffers.fill(&std::mem::take(&mut value.bytes));
        }
        self.into = Some(buffers);
    }

    /// Ends the get with `error`. A get that times out while it polls for a holder reports the wait instead.
    pub(crate) fn fail(&mut self, error: GetError) {
        let timed_out = matches!(error, GetError::Deadline { .. } | GetError::Call(CallError::Unreachable { .. }));
        let was_waiting = matches!(self.last, Some(CopyError::Waiting { .. }));
        self.state = State::Done(Err(if timed_out && was_waiting { final_error(self.last.take()) } else { error }));
    }

    /// Records that reading a copy failed.
    pub(crate) fn record_failure(&mut self, error: CopyError) {
        // Another copy would not help: all share the lease and the deadline.
        let affects_all_copies = matches!(error, CopyError::LeaseExpired | CopyError::TooSlow | CopyError::WindowFull);
        self.lease_expired = matches!(error, CopyError::LeaseExpired);
        // A wait for the holders explains why they are unreachable.
        if !matches!((&self.last, &error), (Some(CopyError::Waiting { .. }), CopyError::Unreachable { .. })) {
            self.last = Some(error);
        }
        if affects_all_copies {
            self.discard_location();
        }
    }

    /// Removes a planned but unread copy from the tried ones, so that the next plan can choose it.
    pub(crate) const fn postpone(&mut self, copy: usize) {
        if let State::Found { tried, .. } = &mut self.state {
            *tried &= !(1 << copy);
        }
    }

    /// Records that no copy is left to try. An earlier error takes precedence over `why`.
    pub(crate) fn exhaust_copies(&mut self, why: CopyError) {
        self.lease_expired = matches!(why, CopyError::LeaseExpired);
        self.last.get_or_insert(why);
        self.discard_location();
    }

    fn discard_location(&mut self) {
        if let State::Found { found, .. } = &self.state {
            self.state = State::Unresolved { stale: Some(Arc::clone(found)) };
        }
    }

    pub(crate) fn outcome(self) -> Result<Option<VerifiedValue>, GetError> {
        match self.state {
            State::Done(outcome) => outcome,
            State::Unresolved { .. } | State::Found { .. } => Err(final_error(self.last)),
        }
    }
}

/// Checks that a payload of `needed` bytes fits the caller's buffers, if there are any.
pub(crate) fn check_fit(into: Option<&Scatter>, needed: u64) -> Result<(), GetError> {
    match into.map(|buffers| buffers.len() as u64) {
        Some(found) if found < needed => Err(GetError::BufferTooSmall { needed, found }),
        _ => Ok(()),
    }
}

pub(crate) fn final_error(error: Option<CopyError>) -> GetError {
    let timed_out = |last: &str| GetError::Deadline { last: last.to_owned() };
    match error {
        Some(CopyError::Corrupt { node, what }) => GetError::Corrupt { node, what },
        Some(CopyError::Unreachable { node, last }) => GetError::Unreachable { node, last },
        Some(CopyError::Local(error)) => GetError::Fabric(*error),
        Some(CopyError::LeaseExpired) => timed_out("the lease ended before the bytes were checked"),
        Some(CopyError::TooSlow) => timed_out("the bytes were still arriving: the links are too slow for this timeout"),
        Some(CopyError::WindowFull) => timed_out("waiting for space in the window"),
        Some(CopyError::NotResident) => GetError::NotResident,
        Some(CopyError::Missing { node }) => {
            GetError::Unreachable { node, last: "its journal has no intact copy".to_owned() }
        }
        Some(CopyError::Waiting { holders }) => GetError::Waiting { holders },
        None => timed_out("resolving the key"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::read::resolve::{cache::CopyLocation, signatures::BatchSignature};
    use quarry_wire::{
        ids::{Generation, GrantId, Incarnation, NodeId, Ordinal, RegionId, RegionIndex, ShardId},
        version::HybridClock,
    };

    /// A value with a copy under each pair of a node and a grant.
    fn location(clock: u64, copies: &[(u64, u64)], lease_end: u64) -> Arc<ValueLocation> {
        let copy = |&(node, number): &(u64, u64)| CopyLocation {
            region: RegionId { node: NodeId(node), index: RegionIndex(0) },
            incarnation: Incarnation::default(),
            offset: 0,
            grant: GrantId { shard: ShardId(1), sequence: Ordinal { generation: Generation(1), number } },
            spread: 0,
            signature: BatchSignature::Known,
            proof: None,
        };
        Arc::new(ValueLocation {
            version: Version { clock: HybridClock(clock), ..Version::default() },
            payload_bytes: 0,
            payload_crc: 0,
            copies: copies.iter().map(copy).collect(),
            sent: Duration::ZERO,
            lease_end: Duration::from_secs(lease_end),
            revocations: 0,
        })
    }

    #[test]
    fn a_failed_renewal_can_be_repeated() {
        let mut get = PendingGet::new(Key::new("key").unwrap(), None);
        get.state = State::Found { found: location(1, &[(1, 7)], 5), tried: 0 };
        get.renew(Err(final_error(None)));
        assert!(get.needs_renewal(Duration::from_secs(5)));
        get.renew(Ok(Some(location(1, &[(1, 7)], 9))));
        assert_eq!(get.lease_end(0).as_secs(), 9);
    }

    #[test]
    fn a_renewal_extends_the_lease_only_of_the_copies_that_it_names() {
        let lease_ends = |renewal: Option<Arc<ValueLocation>>| {
            let mut get = PendingGet::new(Key::new("key").unwrap(), None);
            get.state = State::Found { found: location(1, &[(1, 7), (2, 7)], 5), tried: 0 };
            assert_eq!([4, 5].map(|now| get.needs_renewal(Duration::from_secs(now))), [false, true]);
            get.renew(Ok(renewal));
            assert!(!get.needs_renewal(Duration::from_secs(6)));
            [0, 1].map(|copy| get.lease_end(copy).as_secs())
        };
        assert_eq!(lease_ends(Some(location(1, &[(2, 7), (1, 7)], 10))), [10, 10]);
        assert_eq!(lease_ends(Some(location(1, &[(2, 7), (1, 8)], 10))), [5, 10], "a slot under another grant");
        assert_eq!(lease_ends(Some(location(2, &[(1, 7), (2, 7)], 10))), [0, 0], "another version");
        assert_eq!(lease_ends(None), [0, 0]);
    }
}

//! Deduplication of commands that must not execute twice.
//!
//! A request ID holds an applied stamp of its group and 64 random bits. The outcome is kept until the stamp is older
//! than the retention period; after that the request is refused as stale. A duplicate is thus either answered from the
//! table or refused, and no request takes effect twice (*Idempotent commits*, *Linearizable*).

use crate::ordered::Map;
use quarry_wire::units::LogTime;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de::DeserializeOwned};
use std::{fmt, marker::PhantomData, sync::Arc, time::Duration};

/// Identifies a request by an applied stamp of the target group and 64 random bits chosen by the client.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize)]
pub struct RequestId {
    /// Log time of an entry that the group has applied, taken from its last reply.
    pub at: LogTime,
    /// Random bits.
    pub random: u64,
}

impl fmt::Display for RequestId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "request-{}-{:016x}", self.at, self.random)
    }
}

/// Why a request ID was rejected.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error, Serialize, Deserialize)]
pub enum RequestRefusal {
    /// The stamp is at or below the floor. If the request was sent before, it may have executed and its outcome is
    /// lost.
    #[error(
        "the request is stamped {found}, at or below the floor {floor}: if it was sent before, its outcome is no longer known"
    )]
    Stale {
        /// Highest stamp that is refused.
        floor: LogTime,
        /// The request's stamp.
        found: LogTime,
    },
    /// The stamp is ahead of the group's log time. The request did not execute, but a duplicate may execute later.
    #[error("the request is stamped {found}, but this group has only reached {at}: use the stamp of its last reply")]
    Ahead {
        /// Log time of this entry.
        at: LogTime,
        /// The request's stamp.
        found: LogTime,
    },
    /// A request of another kind used the same ID.
    #[error("the request ID was used by another kind of request: generate a new ID")]
    Taken,
}

/// Outcomes by request.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(bound = "O: Clone + Serialize + DeserializeOwned")]
pub(crate) struct Requests<O> {
    outcomes: Map<RequestId, Packed<O>>,
}

impl<O> Default for Requests<O> {
    fn default() -> Self {
        Self { outcomes: Map::new() }
    }
}

impl<O: Clone + Serialize + DeserializeOwned> Requests<O> {
    /// The outcome recorded for `id`; `None` if it may be executed now.
    pub(crate) fn lookup(&self, now: LogTime, kept: Duration, id: RequestId) -> Result<Option<O>, RequestRefusal> {
        if let Some(outcome) = self.outcomes.get(&id) {
            return Ok(Some(outcome.unpack()));
        }
        if id.at > now {
            return Err(RequestRefusal::Ahead { at: now, found: id.at });
        }
        if id.at.after(kept) <= now {
            let floor = LogTime(now.0.saturating_sub(quarry_wire::units::millis(kept)));
            return Err(RequestRefusal::Stale { floor, found: id.at });
        }
        Ok(None)
    }

    /// Returns the length of the kept encoding.
    pub(crate) fn record(&mut self, id: RequestId, outcome: &O) -> usize {
        let packed = Packed::new(outcome);
        let length = packed.bytes.len();
        self.outcomes.insert(id, packed);
        length
    }

    /// Drops the outcomes that are stale at `now`.
    pub(crate) fn forget(&mut self, now: LogTime, kept: Duration) {
        while self.next_deadline(kept).is_some_and(|due| due <= now) {
            self.outcomes.pop_first();
        }
    }

    /// When the oldest outcome expires.
    pub(crate) fn next_deadline(&self, kept: Duration) -> Option<LogTime> {
        self.outcomes.first_key_value().map(|(id, _)| id.at.after(kept))
    }

    pub(crate) fn ids(&self) -> impl Iterator<Item = &RequestId> {
        self.outcomes.keys()
    }
}

/// An outcome in its encoding, which is several times smaller. Only a retry needs it again. Serializes like the outcome.
#[derive(Clone, PartialEq, Eq, Debug)]
struct Packed<O> {
    bytes: Arc<[u8]>,
    outcome: PhantomData<O>,
}

impl<O: Serialize + DeserializeOwned> Packed<O> {
    fn new(outcome: &O) -> Self {
        let bytes = postcard::to_allocvec(outcome).expect("postcard can serialize every outcome");
        Self { bytes: bytes.into(), outcome: PhantomData }
    }

    fn unpack(&self) -> O {
        postcard::from_bytes(&self.bytes).expect("this process has encoded the outcome")
    }
}

impl<O: Serialize + DeserializeOwned> Serialize for Packed<O> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.unpack().serialize(serializer)
    }
}

impl<'de, O: Serialize + DeserializeOwned> Deserialize<'de> for Packed<O> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        O::deserialize(deserializer).map(|outcome| Self::new(&outcome))
    }
}

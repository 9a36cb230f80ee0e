//! Read leases and the lease horizon that bounds them.
//!
//! The replicated horizon runs a few seconds ahead of log time, so a lease needs no log entry. A lease request raises
//! the horizon in the background before that margin runs out. Keeps *Leases hold*: a lease ends no later than the
//! horizon, on the clock of a node that led after the call arrived.
//!
//! The leader also records each lease by slab (`shard/slab_leases.rs`). While writers wait for memory, leases are
//! short.

use crate::{
    calls::refusals,
    replica::hosted::{Hosted, PROPOSAL_TIMEOUT},
    shard::HostedShard,
};
use quarry_meta_state::{Shard, shard::ShardCommand};
use quarry_proto::{confirmation::Confirmation, refusal::Refusal};
use quarry_wire::{
    ids::Ordinal,
    limits::{HORIZON_AHEAD, LEASE_MAX},
    units::LogTime,
};
use std::{sync::Arc, time::Duration};
use tokio::{
    sync::Mutex,
    time::{Instant, timeout_at},
};

/// The lease while writers wait. It lets slabs go cold sooner.
const LEASE_SHORT: Duration = Duration::from_secs(1);
/// A short lease is extended so that it covers the read of its largest value at this speed.
const SLOW_READ_BYTES_PER_MS: u64 = 16 << 10;
/// A raise starts at least this long before a lease would have to wait for it.
const RAISE_LEAD: Duration = Duration::from_secs(2);
// Otherwise each read would start a raise.
const _: () = assert!(LEASE_MAX.as_secs() + RAISE_LEAD.as_secs() < HORIZON_AHEAD.as_secs());

/// The memory that a reply lets its reader access.
#[derive(Default)]
pub(crate) struct Leased {
    pub(crate) slabs: Vec<Ordinal>,
    /// Payload bytes of the largest value.
    pub(crate) largest: u64,
}

/// Reads the shard as its leader, and leases the memory that `read` names for at most `wanted`.
///
/// Waits while that memory is about to be evicted, and then reads again.
pub(crate) async fn read_leased<R>(
    shard: &HostedShard,
    wanted: Duration,
    confirmation: Confirmation,
    deadline: Instant,
    read: impl Fn(&Shard, LogTime) -> (R, Leased),
) -> Result<(R, Duration), Refusal> {
    let read_and_lease = |state: &Shard, now: LogTime| {
        let (reply, leased) = read(state, now);
        let lease = longest_lease(shard, state, now, wanted, &leased);
        if !lease.is_zero() && shard.leases.lease(state, &leased.slabs, now, lease).is_err() {
            // One of the slabs is a victim whose eviction is being proposed.
            return None;
        }
        Some((reply, lease))
    };
    loop {
        if !wanted.is_zero() {
            shard.cover_lease(wanted, deadline).await?;
        }
        let unblocked = shard.leases.unblocked();
        if let Some(leased) = shard.hosted.read_confirmed(confirmation, deadline, read_and_lease).await? {
            return Ok(leased);
        }
        // The timeout lets the next read notice that the leadership has ended.
        if timeout_at(deadline.min(Instant::now() + refusals::RETRY), unblocked).await.is_err()
            && deadline <= Instant::now()
        {
            return Err(refusals::not_ready("the values are being evicted", refusals::RETRY));
        }
    }
}

/// Leases memory that the confirmed leader has just read from `state`. Returns `None` if a lease that is long enough for
/// a read would have to wait, for the horizon or for an eviction.
pub(crate) fn lease_at_once(
    shard: &HostedShard,
    state: &Shard,
    now: LogTime,
    wanted: Duration,
    leased: &Leased,
) -> Option<Duration> {
    let lease = longest_lease(shard, state, now, wanted, leased);
    (lease >= wanted.min(LEASE_SHORT) && shard.leases.lease(state, &leased.slabs, now, lease).is_ok()).then_some(lease)
}

fn longest_lease(shard: &HostedShard, state: &Shard, now: LogTime, wanted: Duration, leased: &Leased) -> Duration {
    let most = if shard.eviction.writers_wait() { short_lease(leased.largest) } else { LEASE_MAX };
    lease(wanted.min(most), state.horizon(), now)
}

fn short_lease(payload_bytes: u64) -> Duration {
    LEASE_SHORT.max(Duration::from_millis(payload_bytes / SLOW_READ_BYTES_PER_MS))
}

impl HostedShard {
    /// Raises the lease horizon if necessary, so that it covers a lease of `wanted`.
    pub(crate) async fn cover_lease(&self, wanted: Duration, deadline: Instant) -> Result<(), Refusal> {
        self.horizon.ensure_covers(&self.hosted, wanted, deadline).await
    }

    /// Like [`Self::cover_lease`], but does not wait.
    pub(crate) fn cover_later_leases(&self, wanted: Duration) -> Result<(), Refusal> {
        self.horizon.raise_ahead(&self.hosted, wanted)
    }
}

/// Raises the horizon of one shard, one raise at a time.
#[derive(Default)]
pub(crate) struct Horizon(Arc<Mutex<()>>);

impl Horizon {
    /// Raises the horizon if necessary to cover a lease of `requested`, capped at [`LEASE_MAX`].
    async fn ensure_covers(
        &self,
        shard: &Arc<Hosted<Shard>>,
        requested: Duration,
        deadline: Instant,
    ) -> Result<(), Refusal> {
        let requested = requested.min(LEASE_MAX);
        if margin(shard)? >= requested {
            return self.raise_ahead(shard, requested);
        }
        let Ok(_guard) = timeout_at(deadline, self.0.lock()).await else {
            return Err(refusals::not_ready("the lease horizon was not raised in time", refusals::RETRY));
        };
        if margin(shard)? < requested {
            raise(shard, deadline).await?;
        }
        Ok(())
    }

    /// Raises the horizon in the background, if later leases of `requested` would soon have to wait for it.
    fn raise_ahead(&self, shard: &Arc<Hosted<Shard>>, requested: Duration) -> Result<(), Refusal> {
        if margin(shard)? < (requested.min(LEASE_MAX) + RAISE_LEAD).max(HORIZON_AHEAD / 2)
            && let Ok(guard) = Arc::clone(&self.0).try_lock_owned()
        {
            let shard = Arc::clone(shard);
            tokio::spawn(async move {
                if let Err(refusal) = raise(&shard, Instant::now() + PROPOSAL_TIMEOUT).await {
                    tracing::debug!(group = %shard.id(), %refusal, "lease horizon not raised");
                }
                drop(guard);
            });
        }
        Ok(())
    }
}

/// How far the horizon lies ahead.
fn margin(shard: &Hosted<Shard>) -> Result<Duration, Refusal> {
    Ok(shard.read(Shard::horizon).since(shard.log_now()?))
}

async fn raise(shard: &Hosted<Shard>, deadline: Instant) -> Result<(), Refusal> {
    let horizon = Some(shard.log_now()?.after(HORIZON_AHEAD));
    shard.propose(ShardCommand::Tick { horizon }, deadline).await.map(drop)
}

/// The duration of a lease that starts at log time `now`.
pub(crate) fn lease(requested: Duration, horizon: LogTime, now: LogTime) -> Duration {
    requested.min(LEASE_MAX).min(horizon.since(now))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_short_lease_covers_a_slow_read_of_a_large_value() {
        assert_eq!([0, 16_384_000, 64 << 20].map(|bytes| short_lease(bytes).as_millis()), [1_000, 1_000, 4_096]);
    }

    #[test]
    fn a_lease_never_passes_the_horizon() {
        let second = Duration::from_secs(1);
        assert_eq!(lease(second, LogTime(10_000), LogTime(2_000)), second);
        assert_eq!(lease(60 * second, LogTime(10_000), LogTime(2_000)), LEASE_MAX);
        assert_eq!(lease(60 * second, LogTime(10_000), LogTime(9_999)), Duration::from_millis(1));
        assert_eq!(lease(60 * second, LogTime(10_000), LogTime(10_001)), Duration::ZERO);
    }
}

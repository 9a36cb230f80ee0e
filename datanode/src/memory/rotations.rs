//! Requests and schedule for read key rotations. `regions` performs the rotations.
//!
//! Requests that arrive before a key is generated share that key. A request during a rotation waits for the next one,
//! so the reply never names the key that the caller wanted to replace.

use parking_lot::Mutex;
use quarry_wire::ids::{Incarnation, RegionEpoch};
use std::time::Duration;
use tokio::sync::oneshot;

/// The trigger of a rotation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Cause {
    /// An explicit request.
    Command,
    /// The rotation interval elapsed.
    Schedule,
}

/// An epoch that started after the request and whose record the directory has stored.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Rotated {
    pub(crate) incarnation: Incarnation,
    pub(crate) epoch: RegionEpoch,
}

/// The pending rotation requests of one region.
#[derive(Default)]
pub(crate) struct Rotations(Mutex<Vec<oneshot::Sender<Rotated>>>);

impl Rotations {
    /// Requests a rotation. Dropping the receiver does not cancel it.
    pub(crate) fn request(&self) -> oneshot::Receiver<Rotated> {
        let (sender, done) = oneshot::channel();
        self.0.lock().push(sender);
        done
    }

    pub(crate) fn is_requested(&self) -> bool {
        !self.0.lock().is_empty()
    }

    /// Takes the pending requests, which the next key satisfies.
    pub(crate) fn take(&self) -> Vec<oneshot::Sender<Rotated>> {
        std::mem::take(&mut self.0.lock())
    }
}

/// Returns `every` with up to 10% jitter, so that a cluster's nodes do not rotate in step.
pub(crate) fn lifetime(every: Duration, random: u64) -> Duration {
    let tenth = every / 10;
    let part = u32::try_from(random % 1_000).expect("below 1000");
    every - tenth + tenth * 2 / 1_000 * part
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_lifetimes_have_ten_percent_jitter() {
        let every = Duration::from_secs(1_000);
        assert_eq!(lifetime(every, 0), Duration::from_secs(900));
        assert_eq!(lifetime(every, 500), every);
        assert_eq!(lifetime(every, 999), Duration::from_millis(1_099_800));
        assert_eq!(lifetime(every, 1_000), lifetime(every, 0));
    }

    #[test]
    fn a_request_during_a_rotation_waits_for_the_next_key() {
        let rotations = Rotations::default();
        let mut first = rotations.request();
        let mut second = rotations.request();
        let waiters = rotations.take();
        let mut late = rotations.request();
        let rotated =
            Rotated { incarnation: Incarnation::new(quarry_wire::ids::Generation(1), 1), epoch: RegionEpoch(2) };
        for waiter in waiters {
            waiter.send(rotated).unwrap();
        }
        assert_eq!((first.try_recv(), second.try_recv()), (Ok(rotated), Ok(rotated)));
        assert!(late.try_recv().is_err());
        assert!(rotations.is_requested());
    }
}

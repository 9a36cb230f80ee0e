//! Decides which due objects of one namespace get an attempt.
//!
//! During an outage one object at a time probes the origin, with backoff. Besides that, an object gets one attempt per
//! request of a caller, so that its state shows the cause.
//!
//! The shard's uploader calls it. An object is *held* while it waits out a delay that only this queue knows, which
//! saves a log entry for each repeated failure. That is unrelated to the hold that is its TTL.

use super::error::{OriginError, RETRY};
use crate::shard::objects::REQUESTED_MAX;
use quarry_meta_state::shard::objects::ObjectId;
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};
use tokio::time::Instant;

/// Maximum delays in memory. Every selection skips their objects, so further delays are replicated instead.
const HELD_MAX: usize = 1024;
/// A delay that ended this long ago may belong to an object that is gone.
const HELD_KEPT: Duration = Duration::from_secs(600);
/// Probes rotate among this many objects, because one object may fail for reasons of its own.
const PROBED_MAX: usize = 32;

/// An attempt to start.
#[derive(PartialEq, Eq, Debug)]
pub(super) struct Start {
    pub(super) id: ObjectId,
    /// Earlier failures that the log does not record.
    pub(super) retries: u32,
    /// Whether the queue can keep a delay for this object.
    pub(super) may_hold: bool,
}

/// How an attempt ended. A `hold` is a delay that the log does not record.
pub(super) enum Outcome {
    Done,
    /// The record has changed, or a proposal failed.
    Dropped {
        hold: Duration,
    },
    /// A marker waits for other objects. This counts as one retry, however often it repeats.
    Waiting {
        hold: Duration,
    },
    Failed {
        failure: OriginError,
        hold: Option<Duration>,
    },
}

/// The unreplicated state of one namespace's uploads, or of its checks of the origin.
#[derive(Default)]
pub(super) struct Queue {
    running: usize,
    requested: BTreeSet<ObjectId>,
    held: BTreeMap<ObjectId, Held>,
    outage: Option<Outage>,
}

#[derive(Clone, Copy)]
struct Held {
    until: Instant,
    retries: u32,
}

struct Outage {
    probe_at: Instant,
    probes: u32,
}

impl Queue {
    /// Gives `id` one attempt, regardless of any delay.
    pub(super) fn request(&mut self, id: ObjectId) {
        if self.requested.len() < REQUESTED_MAX {
            self.requested.insert(id);
        }
    }

    /// Selects attempts until `limit` are running. `due` lists the due objects in order.
    pub(super) fn select<'a>(
        &mut self,
        now: Instant,
        due: impl Iterator<Item = &'a ObjectId>,
        is_running: impl Fn(&ObjectId) -> bool,
        limit: usize,
    ) -> Vec<Start> {
        let room = limit.saturating_sub(self.running);
        if room == 0 {
            return Vec::new();
        }
        let held_until = |id: &ObjectId| self.held.get(id).map(|held| held.until);
        let due = due.filter(|id| !is_running(id));
        let mut chosen: Vec<ObjectId> = match &mut self.outage {
            None => due.filter(|id| held_until(id).is_none_or(|until| until <= now)).take(room).cloned().collect(),
            Some(outage) if outage.probe_at <= now => {
                let probe = due.take(PROBED_MAX).min_by_key(|id| held_until(id));
                if probe.is_some() {
                    outage.probes = outage.probes.saturating_add(1);
                    outage.probe_at = now + RETRY.delay(outage.probes);
                }
                probe.into_iter().cloned().collect()
            }
            Some(_) => Vec::new(),
        };
        for id in &chosen {
            self.requested.remove(id);
        }
        let left = room - chosen.len();
        chosen.extend(self.requested.extract_if(.., |id| !is_running(id)).take(left));
        self.running += chosen.len();
        let start = |id| {
            let retries = self.held.get(&id).map_or(0, |held| held.retries);
            Start { id, retries, may_hold: retries > 0 || self.held.len() < HELD_MAX }
        };
        chosen.into_iter().map(start).collect()
    }

    /// Records the end of an attempt. Returns its failure if that begins an outage.
    pub(super) fn finish(&mut self, now: Instant, start: Start, outcome: Outcome) -> Option<OriginError> {
        self.running -= 1;
        let retries = if matches!(outcome, Outcome::Waiting { .. }) { start.retries.max(1) } else { start.retries + 1 };
        let (hold, failure) = match outcome {
            Outcome::Done => {
                self.outage = None;
                (None, None)
            }
            Outcome::Dropped { hold } | Outcome::Waiting { hold } => (Some(hold), None),
            Outcome::Failed { failure, hold } => (hold, Some(failure)),
        };
        if self.held.len() >= HELD_MAX {
            self.held.retain(|_, held| now < held.until + HELD_KEPT);
        }
        match hold {
            Some(hold) => self.held.insert(start.id, Held { until: now + hold, retries }),
            None => self.held.remove(&start.id),
        };
        let failure = failure.filter(|failure| failure.cause.is_outage() && self.outage.is_none())?;
        self.outage = Some(Outage { probe_at: now + RETRY.delay(0), probes: 0 });
        Some(failure)
    }

    /// Whether no attempt is running or requested.
    pub(super) fn is_idle(&self) -> bool {
        self.running == 0 && self.requested.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::objects::error::Cause;
    use quarry_wire::{ids::NamespaceId, object::ObjectKey, version::Version};

    fn objects(count: usize) -> Vec<ObjectId> {
        let key = |number| ObjectKey::new(format!("{number:04}")).unwrap();
        (0..count).map(|it| ObjectId { namespace: NamespaceId(1), key: key(it), version: Version::default() }).collect()
    }

    fn failed(cause: Cause, start: &Start) -> Outcome {
        Outcome::Failed { failure: OriginError::new(cause, ""), hold: Some(cause.delay(start.retries)) }
    }

    #[test]
    fn an_outage_costs_one_probe_per_pause_and_ends_with_the_first_success() {
        let (mut queue, due, began) = (Queue::default(), objects(1000), Instant::now());
        let mut attempts = Vec::new();
        for now in (0..6000).map(|step| began + step * Duration::from_millis(100)) {
            for start in queue.select(now, due.iter(), |_| false, 64) {
                let outcome = failed(Cause::Unreachable, &start);
                attempts.push(start.id.clone());
                assert_eq!(queue.finish(now, start, outcome).is_some(), attempts.len() == 1);
            }
        }
        let probes = &attempts[64..];
        assert!((37..=45).contains(&probes.len()), "{} probes in ten minutes", probes.len());
        assert_eq!(probes.iter().collect::<BTreeSet<_>>().len(), PROBED_MAX);

        let now = began + Duration::from_secs(700);
        let [probe] = queue.select(now, due.iter(), |_| false, 64).try_into().unwrap();
        queue.finish(now, probe, Outcome::Done);
        assert_eq!(queue.select(now, due.iter(), |_| false, 64).len(), 64);
        assert_eq!(queue.select(now, due.iter(), |_| false, 64), []);
    }

    #[test]
    fn a_request_gets_one_attempt_during_an_outage_but_never_beside_a_running_one() {
        let (mut queue, due, now) = (Queue::default(), objects(3), Instant::now());
        let [start] = queue.select(now, due.iter(), |_| false, 1).try_into().unwrap();
        let outcome = failed(Cause::Unreachable, &start);
        queue.finish(now, start, outcome);
        queue.request(due[0].clone());
        assert_eq!(queue.select(now, due.iter(), |id| *id == due[0], 64), []);
        let expected = Start { id: due[0].clone(), retries: 1, may_hold: true };
        assert_eq!(queue.select(now, due.iter(), |_| false, 64), [expected]);
        assert_eq!(queue.select(now, due.iter(), |_| false, 64), []);
    }

    #[test]
    fn an_object_that_fails_alone_delays_no_other() {
        let (mut queue, due, now) = (Queue::default(), objects(2), Instant::now());
        let [start] = queue.select(now, due.iter(), |_| false, 1).try_into().unwrap();
        let outcome = failed(Cause::PageLost, &start);
        assert_eq!(queue.finish(now, start, outcome), None);
        let [next] = queue.select(now, due.iter(), |_| false, 64).try_into().unwrap();
        assert_eq!(next.id, due[1]);
    }
}

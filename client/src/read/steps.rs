//! Decides the next step of a batch of gets, without I/O or a clock. `reader.rs` performs the steps.
//!
//! | source | after all copies in memory have failed |
//! | --- | --- |
//! | `cache` values | look for new read keys, then resolve again |
//! | durable values | read the journals, then resolve again, until the deadline |
//! | pinned values | look for new read keys or refresh the view once, then read the journals if there are any |
//!
//! A `cache` value is resolved at most twice, unless a region's read key has changed, a node was silent and only
//! time without progress counts, or the value has moved while the rest of the batch made progress. In the last case a
//! durable value is also resolved again before any journal is read. Renewals of a lease do not count, and pinned values
//! are never resolved.
//!
//! A get is *located* while it has a descriptor with copies left to try. [`Steps`] is the state machine that turns the
//! result of each step into the next one.

use super::pending::{PendingGet, RESOLVES_MAX, State};
use crate::error::GetError;
use std::sync::Arc;

/// Where the values of a batch come from.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Source {
    /// Memory only.
    Cache,
    /// Memory or journals. Unless `waits_for_holders`, the batch ends after one round of journal reads.
    Durable { waits_for_holders: bool },
    /// The copies that a pin holds.
    Pinned { has_journals: bool },
}

/// What the read loop does next.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Step {
    /// Resolve the gets that need it.
    Resolve,
    /// Read the located gets from memory.
    Fetch,
    /// Look for newer records of the regions in which the last fetch failed.
    LookUpRecords,
    RefreshView,
    /// Run this round of journal reads, counted from 0.
    ReadJournals {
        round: u32,
    },
    /// Stop. Unfinished gets report their last error.
    Done,
}

/// The result of the previous step.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Event {
    Began,
    Resolved,
    /// `made_progress` is true if the fetch finished a get.
    Fetched {
        made_progress: bool,
    },
    RecordsLookedUp {
        allows_retry: bool,
    },
    ViewRefreshed {
        succeeded: bool,
    },
    /// `may_repeat` is true if there is time for another round.
    JournalsRead {
        may_repeat: bool,
    },
}

/// The retry state of one batch.
#[derive(Debug)]
pub(crate) struct Steps {
    source: Source,
    journal_rounds: u32,
    has_retried_pins: bool,
}

impl Steps {
    pub(crate) const fn new(source: Source) -> Self {
        Self { source, journal_rounds: 0, has_retried_pins: false }
    }

    /// Chooses the step that follows `event`, and prepares `gets` for it.
    pub(crate) fn next(&mut self, event: Event, gets: &mut [PendingGet], past_deadline: bool) -> Step {
        if gets.iter().all(PendingGet::is_done) {
            return Step::Done;
        }
        match self.source {
            Source::Cache => next_for_cache(event, gets, past_deadline),
            Source::Durable { waits_for_holders } => {
                self.next_for_durable(event, gets, waits_for_holders, past_deadline)
            }
            Source::Pinned { has_journals } => self.next_for_pinned(event, gets, has_journals, past_deadline),
        }
    }

    fn next_for_durable(
        &mut self,
        event: Event,
        gets: &mut [PendingGet],
        waits_for_holders: bool,
        past_deadline: bool,
    ) -> Step {
        match event {
            // A scan has spent the time on the journals. A resolve would fail at once, and blame the shard.
            Event::Began if past_deadline && gets.iter().all(|get| get.last.is_some()) => return Step::Done,
            Event::Began => {}
            Event::Resolved if any_is_located(gets) => return Step::Fetch,
            Event::Fetched { made_progress: true }
                if !past_deadline && gets.iter().all(|get| get.is_done() || get.lease_expired) =>
            {
                gets.iter_mut().for_each(|get| get.allow_resolves(1));
            }
            Event::JournalsRead { may_repeat: true } if waits_for_holders => {
                gets.iter_mut().for_each(|get| get.allow_resolves(RESOLVES_MAX));
            }
            Event::JournalsRead { .. } => return Step::Done,
            // No record lookup is needed: the journal serves the get, and the shard's replies carry new read keys.
            _ => return self.read_journals(),
        }
        if gets.iter().any(PendingGet::needs_resolve) { Step::Resolve } else { Step::Fetch }
    }

    fn next_for_pinned(
        &mut self,
        event: Event,
        gets: &mut [PendingGet],
        has_journals: bool,
        past_deadline: bool,
    ) -> Step {
        match event {
            Event::Began => Step::Fetch,
            Event::Fetched { .. } if gets.iter().any(|get| get.failed_under_lease().is_some()) => Step::LookUpRecords,
            Event::RecordsLookedUp { allows_retry: false } if !self.has_retried_pins => Step::RefreshView,
            Event::RecordsLookedUp { allows_retry: true } | Event::ViewRefreshed { succeeded: true } => {
                self.has_retried_pins = true;
                for get in gets {
                    if let Some(found) = get.failed_under_lease() {
                        get.state = State::Found { found: Arc::clone(found), tried: 0 };
                    }
                }
                Step::Fetch
            }
            Event::JournalsRead { may_repeat: true } => self.read_journals(),
            Event::JournalsRead { may_repeat: false } => Step::Done,
            // No copy in memory is left to try.
            _ => {
                if !past_deadline {
                    for get in gets.iter_mut().filter(|get| get.lease_expired && !get.is_done()) {
                        get.state = State::Done(Err(GetError::PinOver));
                    }
                }
                if has_journals { self.read_journals() } else { Step::Done }
            }
        }
    }

    const fn read_journals(&mut self) -> Step {
        let round = self.journal_rounds;
        self.journal_rounds += 1;
        Step::ReadJournals { round }
    }
}

fn next_for_cache(event: Event, gets: &mut [PendingGet], past_deadline: bool) -> Step {
    match event {
        Event::Fetched { made_progress } => {
            if made_progress {
                // These values moved while their gets were queued behind the others.
                gets.iter_mut().filter(|get| get.lease_expired).for_each(|get| get.allow_resolves(RESOLVES_MAX));
            }
            return Step::LookUpRecords;
        }
        // A read key rotation is not a failure: allow another attempt under a new lease.
        Event::RecordsLookedUp { allows_retry: true } => gets.iter_mut().for_each(|get| get.allow_resolves(1)),
        _ => {}
    }
    if event != Event::Resolved && !past_deadline && gets.iter().any(PendingGet::needs_resolve) {
        Step::Resolve
    } else if any_is_located(gets) {
        Step::Fetch
    } else {
        Step::Done
    }
}

fn any_is_located(gets: &[PendingGet]) -> bool {
    gets.iter().any(|get| matches!(get.state, State::Found { .. }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::read::{check::CopyError, resolve::cache::ValueLocation};
    use bytes::Bytes;
    use quarry_wire::{key::Key, version::Version};
    use std::time::Duration;

    const DURABLE: Source = Source::Durable { waits_for_holders: true };
    const NO_NEW_KEY: Event = Event::RecordsLookedUp { allows_retry: false };
    const NEW_KEY: Event = Event::RecordsLookedUp { allows_retry: true };
    const TIME_LEFT: Event = Event::JournalsRead { may_repeat: true };

    /// Applies the results of steps to a batch, as the driver would.
    struct Batch {
        steps: Steps,
        gets: Vec<PendingGet>,
        past_deadline: bool,
    }

    impl Batch {
        fn unresolved(source: Source, count: usize) -> Self {
            let gets = (0..count).map(|_| PendingGet::new(Key::new("key").unwrap(), None)).collect();
            Self { steps: Steps::new(source), gets, past_deadline: false }
        }

        fn located(source: Source) -> Self {
            let mut batch = Self::unresolved(source, 1);
            batch.gets[0].state = located();
            batch
        }

        fn after(&mut self, event: Event) -> Step {
            self.steps.next(event, &mut self.gets, self.past_deadline)
        }

        fn resolve(&mut self) -> Step {
            for get in self.gets.iter_mut().filter(|get| get.needs_resolve()) {
                get.resolves_left -= 1;
                get.state = located();
            }
            self.after(Event::Resolved)
        }

        /// Fails all copies of the first get.
        fn fail_fetch(&mut self, why: CopyError) -> Step {
            self.gets[0].exhaust_copies(why);
            self.after(Event::Fetched { made_progress: false })
        }

        /// Takes a batch of `cache` values to its second and last fetch.
        fn at_last_fetch(count: usize) -> Self {
            let mut batch = Self::unresolved(Source::Cache, count);
            assert_eq!(batch.after(Event::Began), Step::Resolve);
            assert_eq!(batch.resolve(), Step::Fetch);
            assert_eq!(batch.fail_fetch(CopyError::NotResident), Step::LookUpRecords);
            assert_eq!(batch.after(NO_NEW_KEY), Step::Resolve);
            assert_eq!(batch.resolve(), Step::Fetch);
            batch
        }
    }

    fn located() -> State {
        let found = ValueLocation {
            version: Version::default(),
            payload_bytes: 0,
            payload_crc: 0,
            copies: Vec::new(),
            sent: Duration::ZERO,
            lease_end: Duration::MAX,
            revocations: 0,
        };
        State::Found { found: Arc::new(found), tried: 0 }
    }

    #[test]
    fn a_located_value_takes_one_fetch_and_no_other_step() {
        for source in [Source::Cache, DURABLE, Source::Pinned { has_journals: true }] {
            let mut batch = Batch::located(source);
            assert_eq!(batch.after(Event::Began), Step::Fetch);
            batch.gets[0].complete(Bytes::new(), 0);
            assert_eq!(batch.after(Event::Fetched { made_progress: true }), Step::Done);
        }
    }

    #[test]
    fn a_cache_value_is_resolved_twice_and_once_more_for_each_new_read_key() {
        let mut batch = Batch::at_last_fetch(1);
        for _ in 0..3 {
            assert_eq!(batch.fail_fetch(CopyError::NotResident), Step::LookUpRecords);
            assert_eq!(batch.after(NEW_KEY), Step::Resolve);
            assert_eq!(batch.resolve(), Step::Fetch);
        }
        assert_eq!(batch.fail_fetch(CopyError::NotResident), Step::LookUpRecords);
        assert_eq!(batch.after(NO_NEW_KEY), Step::Done);
    }

    #[test]
    fn an_expired_lease_is_renewed_only_while_the_batch_makes_progress() {
        for (made_progress, step) in [(true, Step::Resolve), (false, Step::Done)] {
            let mut batch = Batch::at_last_fetch(2);
            batch.gets[0].exhaust_copies(CopyError::LeaseExpired);
            batch.gets[1].complete(Bytes::new(), 0);
            assert_eq!(batch.after(Event::Fetched { made_progress }), Step::LookUpRecords);
            assert_eq!(batch.after(NO_NEW_KEY), step);
        }
    }

    #[test]
    fn a_cache_value_is_not_resolved_after_the_deadline() {
        let mut batch = Batch { past_deadline: true, ..Batch::unresolved(Source::Cache, 1) };
        assert_eq!(batch.after(Event::Began), Step::Done);
    }

    #[test]
    fn a_durable_value_alternates_between_memory_and_journals_while_there_is_time() {
        let mut batch = Batch::unresolved(DURABLE, 1);
        for (round, event) in (0..).zip([Event::Began, TIME_LEFT, TIME_LEFT, TIME_LEFT]) {
            assert_eq!(batch.after(event), Step::Resolve);
            assert_eq!(batch.resolve(), Step::Fetch);
            assert_eq!(batch.fail_fetch(CopyError::NotResident), Step::ReadJournals { round });
        }
        assert_eq!(batch.after(Event::JournalsRead { may_repeat: false }), Step::Done);
    }

    #[test]
    fn a_durable_batch_that_outlasts_its_lease_stays_with_memory_while_it_makes_progress() {
        for (made_progress, step) in [(true, Step::Resolve), (false, Step::ReadJournals { round: 0 })] {
            let mut batch = Batch::unresolved(DURABLE, 2);
            assert_eq!(batch.resolve(), Step::Fetch);
            batch.gets[0].exhaust_copies(CopyError::LeaseExpired);
            batch.gets[1].complete(Bytes::new(), 0);
            assert_eq!(batch.after(Event::Fetched { made_progress }), step);
        }
    }

    #[test]
    fn an_impatient_get_of_a_value_outside_memory_reads_the_journals_once() {
        let mut batch = Batch::unresolved(Source::Durable { waits_for_holders: false }, 1);
        assert_eq!(batch.after(Event::Began), Step::Resolve);
        assert_eq!(batch.after(Event::Resolved), Step::ReadJournals { round: 0 });
        assert_eq!(batch.after(TIME_LEFT), Step::Done);
    }

    #[test]
    fn a_pinned_value_is_retried_after_one_refresh_and_after_each_new_read_key() {
        for (has_journals, last) in [(false, Step::Done), (true, Step::ReadJournals { round: 0 })] {
            let mut batch = Batch::located(Source::Pinned { has_journals });
            assert_eq!(batch.fail_fetch(CopyError::NotResident), Step::LookUpRecords);
            assert_eq!(batch.after(NO_NEW_KEY), Step::RefreshView);
            for event in [Event::ViewRefreshed { succeeded: true }, NEW_KEY, NEW_KEY] {
                assert_eq!(batch.after(event), Step::Fetch);
                assert!(any_is_located(&batch.gets));
                assert_eq!(batch.fail_fetch(CopyError::NotResident), Step::LookUpRecords);
            }
            assert_eq!(batch.after(NO_NEW_KEY), last);
        }
    }

    #[test]
    fn a_pinned_value_stays_with_the_journals_after_a_failed_refresh() {
        let mut batch = Batch::located(Source::Pinned { has_journals: true });
        assert_eq!(batch.fail_fetch(CopyError::NotResident), Step::LookUpRecords);
        assert_eq!(batch.after(NO_NEW_KEY), Step::RefreshView);
        assert_eq!(batch.after(Event::ViewRefreshed { succeeded: false }), Step::ReadJournals { round: 0 });
        assert_eq!(batch.after(TIME_LEFT), Step::ReadJournals { round: 1 });
        assert_eq!(batch.after(Event::JournalsRead { may_repeat: false }), Step::Done);
    }

    #[test]
    fn an_expired_pin_is_reported_unless_the_deadline_has_passed() {
        for past_deadline in [false, true] {
            let mut batch = Batch { past_deadline, ..Batch::located(Source::Pinned { has_journals: false }) };
            assert_eq!(batch.fail_fetch(CopyError::LeaseExpired), Step::Done);
            assert_eq!(matches!(batch.gets.remove(0).outcome(), Err(GetError::PinOver)), !past_deadline);
        }
    }
}

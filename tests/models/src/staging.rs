//! *Leases hold* for a buffer of a data node's staging area.
//!
//! Two readers get tickets for the page in one buffer, read it and check their durations. Messages take any time, and a
//! release may be lost or arrive twice. The node fills the buffer with another page as soon as its rules allow. The
//! CRC is left out, so that it hides no reuse.

use crate::{Model, check, require};

const DURATION: u8 = 2;
const QUARANTINE: u8 = 1;
const TIME_MAX: u8 = 6;

const REUSED: &str = "a reader accepted bytes of a buffer that was reused";
const STUCK: &str = "a buffer is still held after the duration and the quarantine of all its tickets";

/// The protocol, or the protocol without one guard.
#[derive(Clone, Copy, PartialEq, Debug)]
enum Rules {
    AsBuilt,
    NoQuarantine,
    DurationCountsFromTheReply,
    DurationIsCheckedFirst,
    ReleasePrecedesTheRead,
    ReleaseNamesOnlyTheBuffer,
    OneEndedTicketSuffices,
    TicketsNeverExpire,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
enum Phase {
    #[default]
    Idle,
    Sent,
    Issued,
    Replied,
    Reading,
    Read {
        is_intact: bool,
    },
    Done,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
struct Reader {
    phase: Phase,
    /// The end of the duration on the reader's clock.
    valid_until: u8,
    /// How far its clock has fallen behind. The quarantine covers this.
    lag: u8,
    /// The node's record of the ticket: when it was issued.
    ticket: Option<u8>,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
struct State {
    now: u8,
    readers: [Reader; 2],
    is_reused: bool,
    violation: Option<&'static str>,
}

#[derive(Clone, Copy, Debug)]
enum Action {
    Tick,
    Lag(usize),
    Advance(usize),
    Release(usize),
    Reuse,
}

impl Rules {
    fn may_reuse(self, state: &State) -> bool {
        let life = DURATION + if self == Self::NoQuarantine { 0 } else { QUARANTINE };
        let has_ended =
            |it: &Reader| it.ticket.is_none_or(|issued| self != Self::TicketsNeverExpire && state.now >= issued + life);
        match self {
            Self::OneEndedTicketSuffices => state.readers.iter().any(has_ended),
            _ => state.readers.iter().all(has_ended),
        }
    }

    fn advance(self, state: &mut State, index: usize) -> Option<()> {
        let reader = &mut state.readers[index];
        let clock = state.now - reader.lag;
        reader.phase = match reader.phase {
            Phase::Idle => Phase::Sent,
            Phase::Sent => {
                require(!state.is_reused)?;
                // The node adds the time for which it has worked on the request, at most all the time since the send.
                reader.valid_until = clock + DURATION;
                reader.ticket = Some(state.now);
                Phase::Issued
            }
            Phase::Issued => {
                if self == Self::DurationCountsFromTheReply {
                    reader.valid_until = clock + DURATION;
                }
                Phase::Replied
            }
            Phase::Replied => {
                require(clock < reader.valid_until)?;
                Phase::Reading
            }
            Phase::Reading => Phase::Read { is_intact: !state.is_reused },
            Phase::Read { is_intact } => {
                let is_accepted = clock < reader.valid_until || self == Self::DurationIsCheckedFirst;
                state.violation = (is_accepted && !is_intact).then_some(REUSED);
                Phase::Done
            }
            Phase::Done => return None,
        };
        Some(())
    }
}

impl Model for Rules {
    type State = State;
    type Action = Action;

    fn initial(&self) -> State {
        State::default()
    }

    fn actions(&self) -> Vec<Action> {
        let of_readers = (0..2).flat_map(|it| [Action::Lag(it), Action::Advance(it), Action::Release(it)]);
        of_readers.chain([Action::Tick, Action::Reuse]).collect()
    }

    fn step(&self, before: &State, action: Action) -> Option<State> {
        let mut state = *before;
        match action {
            Action::Tick => {
                require(before.now < TIME_MAX)?;
                state.now += 1;
            }
            Action::Lag(index) => {
                require(before.readers[index].lag < QUARANTINE.min(before.now))?;
                state.readers[index].lag += 1;
            }
            Action::Advance(index) => self.advance(&mut state, index)?,
            Action::Release(index) => {
                let phase = before.readers[index].phase;
                require(phase == Phase::Done || (*self == Self::ReleasePrecedesTheRead && phase == Phase::Reading))?;
                if state.readers[index].ticket.take().is_none() && *self == Self::ReleaseNamesOnlyTheBuffer {
                    state.readers[1 - index].ticket = None;
                }
            }
            Action::Reuse => {
                require(self.may_reuse(before))?;
                state.is_reused = true;
            }
        }
        Some(state)
    }

    fn violation(&self, state: &State) -> Option<&'static str> {
        let is_over = |it: &Reader| it.ticket.is_none_or(|issued| state.now >= issued + DURATION + QUARANTINE);
        state.violation.or_else(|| (state.readers.iter().all(is_over) && !self.may_reuse(state)).then_some(STUCK))
    }
}

#[test]
fn a_staged_buffer_is_not_reused_under_a_reader_that_accepts_it() {
    let states = check(&Rules::AsBuilt).unwrap();
    assert!(states > 1_000, "only {states} states were reached");
}

#[test]
fn each_guard_of_a_ticket_is_needed() {
    for rules in [
        Rules::NoQuarantine,
        Rules::DurationCountsFromTheReply,
        Rules::DurationIsCheckedFirst,
        Rules::ReleasePrecedesTheRead,
        Rules::ReleaseNamesOnlyTheBuffer,
        Rules::OneEndedTicketSuffices,
    ] {
        assert_eq!(check(&rules).unwrap_err().violation, REUSED, "{rules:?}");
    }
    assert_eq!(check(&Rules::TicketsNeverExpire).unwrap_err().violation, STUCK);
}

//! Reads under a leader lease: a leader, its two followers and a client, whose clocks drift.
//!
//! One tick is one step of the fastest clock. The leader's clock may skip every other tick, and all ticks while its host
//! is suspended. The client's clock may skip one tick per lease. A follower may become the successor, replace the only
//! value and grant its slot again. Bounds: one change of leader, one heartbeat in flight, one lease horizon.
//!
//! The get of an object takes no leader lease: a follower confirms the leader after the get has begun. One such get is
//! in flight.

use crate::{Model, check, require};

/// How long a follower votes for no other leader after a heartbeat.
const PROMISE: u8 = 4;
/// The lease horizon and the quarantine, in log time.
const HORIZON: u8 = 5;
const QUARANTINE: u8 = 2;

const STALE: &str = "a client read a version that its own write had replaced";
const REUSED: &str = "a slot is granted while a reader's lease covers it";

/// The protocol, or the protocol without one guard.
#[derive(Clone, Copy, PartialEq)]
enum Guards {
    AsBuilt,
    LeaseAsLongAsPromise,
    LeaseFromReply,
    RestartVotesAtOnce,
    TransferKeepsLease,
    SuspendKeepsLease,
}

struct Lease {
    guards: Guards,
    /// Whether the reader itself replaces the value.
    is_own_write: bool,
    /// Whether reads wait for a majority instead of using the leader lease.
    is_fresh: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
struct State {
    leader: Leader,
    /// The rest of each follower's promise.
    promises: [u8; 2],
    /// The log time of the successor, once it is elected.
    successor: Option<u8>,
    slot: Slot,
    /// The rest of the reader's lease on the slot, and whether its clock has skipped a tick of it.
    reader: (u8, bool),
    has_read_stale: bool,
    get: Option<FreshGet>,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct FreshGet {
    /// On the reader's clock.
    age: u8,
    follows_replace: bool,
    is_confirmed: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
struct Leader {
    lease: u8,
    /// The lease that the heartbeat in flight would give, and whether a follower has accepted it.
    heartbeat: Option<(u8, bool)>,
    log_time: u8,
    skipped_last_tick: bool,
    is_suspended: bool,
    has_transferred: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
enum Slot {
    #[default]
    Committed,
    Quarantined,
    Granted,
}

#[derive(Clone, Copy, Debug)]
enum Action {
    Tick { leader_skips: bool, reader_skips: bool },
    Send,
    Accept(usize),
    Reply,
    Restart(usize),
    Suspend,
    Resume,
    Elect,
    Transfer,
    Replace,
    Grant,
    Resolve,
    Begin,
    Confirm,
    Answer,
}

impl Lease {
    fn length(&self) -> u8 {
        if self.guards == Guards::LeaseAsLongAsPromise { PROMISE } else { PROMISE / 2 }
    }
}

impl State {
    fn tick(&mut self, leader_skips: bool, reader_skips: bool) -> Option<()> {
        let leader = &mut self.leader;
        require(if leader.is_suspended { leader_skips } else { !(leader_skips && leader.skipped_last_tick) })?;
        require(!(reader_skips && self.reader.1))?;
        leader.skipped_last_tick = leader_skips;
        if !leader_skips {
            leader.lease = leader.lease.saturating_sub(1);
            leader.heartbeat = leader.heartbeat.map(|(lease, is_accepted)| (lease.saturating_sub(1), is_accepted));
            leader.log_time = HORIZON.min(leader.log_time + 1);
        }
        self.reader = (self.reader.0.saturating_sub((!reader_skips).into()), self.reader.1 || reader_skips);
        if let Some(get) = &mut self.get {
            get.age = HORIZON.min(get.age + u8::from(!reader_skips));
        }
        self.promises = self.promises.map(|promise| promise.saturating_sub(1));
        self.successor = self.successor.map(|time| (HORIZON + QUARANTINE).min(time + 1));
        Some(())
    }
}

impl Model for Lease {
    type State = State;
    type Action = Action;

    fn initial(&self) -> State {
        State::default()
    }

    fn actions(&self) -> Vec<Action> {
        use Action::{Accept, Elect, Grant, Replace, Reply, Resolve, Restart, Resume, Send, Suspend, Tick, Transfer};
        let tick = |leader_skips| [false, true].map(|reader_skips| Tick { leader_skips, reader_skips });
        let steps = [Suspend, Resume, Elect, Transfer, Replace, Grant];
        let followers = (0..2).flat_map(|follower| [Accept(follower), Restart(follower)]);
        // Without heartbeats, no follower's promise delays an election.
        let reads = if self.is_fresh {
            vec![Action::Begin, Action::Confirm, Action::Answer]
        } else {
            followers.chain([Send, Reply, Resolve]).collect()
        };
        [false, true].into_iter().flat_map(tick).chain(steps).chain(reads).collect()
    }

    fn step(&self, state: &State, action: Action) -> Option<State> {
        let mut next = *state;
        let (leader, is_elected) = (&mut next.leader, state.successor.is_some());
        let needs_leader = matches!(action, Action::Send | Action::Reply | Action::Transfer | Action::Resolve);
        require(!(needs_leader && leader.is_suspended))?;
        match action {
            Action::Tick { leader_skips, reader_skips } => next.tick(leader_skips, reader_skips)?,
            Action::Send => leader.heartbeat = Some((self.length(), false)),
            Action::Accept(follower) => {
                require(!is_elected)?;
                leader.heartbeat.as_mut()?.1 = true;
                next.promises[follower] = PROMISE;
            }
            Action::Reply => {
                let (lease, _) = leader.heartbeat.take().filter(|(_, is_accepted)| *is_accepted)?;
                leader.lease = if self.guards == Guards::LeaseFromReply { self.length() } else { lease };
            }
            Action::Restart(follower) => {
                next.promises[follower] = if self.guards == Guards::RestartVotesAtOnce { 0 } else { PROMISE };
            }
            Action::Suspend => leader.is_suspended = true,
            Action::Resume => {
                require(std::mem::take(&mut leader.is_suspended))?;
                if self.guards != Guards::SuspendKeepsLease {
                    (leader.lease, leader.heartbeat) = (0, None);
                }
            }
            // In the worst case, the successor's clock starts from a stamp of this instant.
            Action::Elect => {
                require(!is_elected && state.promises == [0; 2])?;
                next.successor = Some(leader.log_time);
            }
            Action::Transfer => {
                require(!is_elected)?;
                leader.has_transferred = self.guards != Guards::TransferKeepsLease;
                next.successor = Some(leader.log_time);
            }
            Action::Replace => {
                require(is_elected && state.slot == Slot::Committed)?;
                next.slot = Slot::Quarantined;
            }
            Action::Grant => {
                require(state.slot == Slot::Quarantined && state.successor == Some(HORIZON + QUARANTINE))?;
                next.slot = Slot::Granted;
            }
            Action::Resolve => {
                require(leader.lease > 0 && !leader.has_transferred)?;
                next.reader = (HORIZON - leader.log_time, false);
                next.has_read_stale |= self.is_own_write && state.slot != Slot::Committed;
            }
            Action::Begin => {
                require(state.get.is_none())?;
                next.get =
                    Some(FreshGet { age: 0, follows_replace: state.slot != Slot::Committed, is_confirmed: false });
                next.reader = (0, false);
            }
            Action::Confirm => {
                require(!is_elected && !leader.is_suspended)?;
                next.get.as_mut()?.is_confirmed = true;
            }
            Action::Answer => {
                let get = next.get.take().filter(|get| get.is_confirmed && !leader.is_suspended)?;
                next.reader.0 = (HORIZON - leader.log_time).saturating_sub(get.age);
                next.has_read_stale |= get.follows_replace;
            }
        }
        Some(next)
    }

    fn violation(&self, state: &State) -> Option<&'static str> {
        let is_reused = state.slot == Slot::Granted && state.reader.0 > 0;
        if is_reused { Some(REUSED) } else { state.has_read_stale.then_some(STALE) }
    }
}

#[test]
fn with_drifting_clocks_a_client_reads_its_own_write_and_leases_hold() {
    let states = check(&Lease { guards: Guards::AsBuilt, is_own_write: true, is_fresh: false }).unwrap();
    assert!(states > 10_000, "only {states} states were reached");
}

#[test]
fn without_any_one_guard_a_deposed_leader_hides_a_clients_own_write() {
    use Guards::{LeaseAsLongAsPromise, LeaseFromReply, RestartVotesAtOnce, SuspendKeepsLease, TransferKeepsLease};
    for guards in [LeaseAsLongAsPromise, LeaseFromReply, RestartVotesAtOnce, TransferKeepsLease, SuspendKeepsLease] {
        assert_eq!(check(&Lease { guards, is_own_write: true, is_fresh: false }).unwrap_err().violation, STALE);
    }
}

#[test]
fn a_deposed_leader_whose_clock_lags_by_the_quarantine_leases_granted_memory() {
    let model = Lease { guards: Guards::LeaseAsLongAsPromise, is_own_write: false, is_fresh: false };
    assert_eq!(check(&model).unwrap_err().violation, REUSED);
}

#[test]
fn a_leader_that_misses_its_suspension_leases_granted_memory() {
    let model = Lease { guards: Guards::SuspendKeepsLease, is_own_write: false, is_fresh: false };
    assert_eq!(check(&model).unwrap_err().violation, REUSED);
}

/// The pause of a virtual machine is a suspension that the leader cannot see.
#[test]
fn across_an_unseen_pause_only_a_majority_keeps_a_get_fresh_and_its_lease_safe() {
    let model = |is_fresh| Lease { guards: Guards::SuspendKeepsLease, is_own_write: true, is_fresh };
    assert_eq!(check(&model(false)).unwrap_err().violation, STALE);
    let states = check(&model(true)).unwrap();
    assert!(states > 1_000, "only {states} states were reached");
}

//! *No needless death*: the end of one data node's incarnation, while its links to three meta nodes fail one by one.
//!
//! Time passes in ticks, and an intact link carries a heartbeat in each. Meta node 0 leads. In an *outage* no data node
//! is heard at all, and this one may return a tick after the others. The node may also stop in order and restart, while
//! its notice is still on the way.

use crate::{Model, check, require};

const METAS: usize = 3;
/// The ticks of silence after which a meta node votes for a death.
const TIMEOUT: u8 = 2;
/// The same during and just after an outage.
const OUTAGE_TIMEOUT: u8 = 5;

const VOIDED: &str = "the memory of a running node was voided although the leader or a majority could hear it";
const VOIDED_BY_OUTAGE: &str = "a short outage of all data nodes voided memory";

/// The protocol, or the protocol without one guard.
#[derive(Clone, Copy, PartialEq)]
enum Rules {
    AsBuilt,
    LeaderDecidesAlone,
    PeersDecideAlone,
    NoReplyIsAVote,
    VotesAreKept,
    NoOutageTimeout,
    OutageEndsWithFirstHeartbeat,
    NoticeNamesNoIncarnation,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
struct State {
    /// The links from the node that are cut.
    is_cut: [bool; METAS],
    is_outage: bool,
    /// Whether the outage has ended for the other data nodes only.
    is_last_to_return: bool,
    /// The ticks since each meta node heard the node.
    silence: [u8; METAS],
    /// The ticks since the leader heard any other data node.
    others_silence: u8,
    /// The ticks for which the leader still applies [`OUTAGE_TIMEOUT`].
    caution: u8,
    /// The silence that each peer has reported.
    replies: [Option<u8>; METAS - 1],
    /// Whether cut links alone kept the last heartbeat from the leader and from a majority.
    was_cut_off: bool,
    has_restarted: bool,
    is_notice_under_way: bool,
    is_dead: bool,
    violation: Option<&'static str>,
}

#[derive(Clone, Copy, Debug)]
enum Action {
    Tick,
    /// Cuts or mends the link to a meta node.
    Toggle(usize),
    BeginOutage,
    EndOutage {
        is_last: bool,
    },
    Reply(usize),
    Declare,
    StopAndRestart,
    DeliverNotice,
}

impl Rules {
    fn tick(self, state: &mut State) {
        let after = |silence: u8, is_lost: bool| if is_lost { OUTAGE_TIMEOUT.min(silence + 1) } else { 0 };
        for (silence, is_cut) in state.silence.iter_mut().zip(state.is_cut) {
            *silence = after(*silence, is_cut || state.is_outage || state.is_last_to_return);
        }
        state.others_silence = after(state.others_silence, state.is_outage);
        state.was_cut_off = state.is_cut[0] && state.is_cut[1..].contains(&true);
        state.is_last_to_return = false;
        let hears_none = state.silence[0] > 0 && state.others_silence > 0;
        state.caution = match self {
            Self::NoOutageTimeout => 0,
            Self::OutageEndsWithFirstHeartbeat => hears_none.into(),
            _ if hears_none => TIMEOUT,
            _ => state.caution.saturating_sub(1),
        };
        if self != Self::VotesAreKept {
            state.replies = [None; METAS - 1];
        }
    }

    fn may_declare(self, state: &State) -> bool {
        let timeout = if state.caution > 0 { OUTAGE_TIMEOUT } else { TIMEOUT };
        let agrees = |reply: &Option<u8>| reply.map_or(self == Self::NoReplyIsAVote, |silence| silence >= timeout);
        let peers = state.replies.iter().filter(|reply| agrees(reply)).count();
        let own = state.silence[0] >= timeout;
        match self {
            Self::LeaderDecidesAlone => own,
            Self::PeersDecideAlone => 2 * (peers + usize::from(own)) > METAS,
            _ => own && 2 * (peers + 1) > METAS,
        }
    }
}

impl Model for Rules {
    type State = State;
    type Action = Action;

    fn initial(&self) -> State {
        State::default()
    }

    fn actions(&self) -> Vec<Action> {
        let mut actions = vec![Action::Tick, Action::BeginOutage, Action::Declare];
        actions.extend([false, true].map(|is_last| Action::EndOutage { is_last }));
        actions.extend((0..METAS).map(Action::Toggle).chain((1..METAS).map(Action::Reply)));
        actions.extend([Action::StopAndRestart, Action::DeliverNotice]);
        actions
    }

    fn step(&self, before: &State, action: Action) -> Option<State> {
        let mut state = *before;
        require(!before.is_dead)?;
        match action {
            Action::Tick => self.tick(&mut state),
            Action::Toggle(meta) => state.is_cut[meta] ^= true,
            Action::BeginOutage => state.is_outage = true,
            Action::EndOutage { is_last } => {
                require(before.is_outage && before.others_silence > 0)?;
                (state.is_outage, state.is_last_to_return) = (false, is_last);
            }
            Action::Reply(meta) => state.replies[meta - 1] = Some(before.silence[meta]),
            Action::Declare => {
                require(self.may_declare(before))?;
                let is_long = |silence: &u8| *silence == OUTAGE_TIMEOUT;
                let is_long_gone = is_long(&before.silence[0]) && before.silence[1..].iter().any(is_long);
                let why = if before.silence.contains(&0) { VOIDED } else { VOIDED_BY_OUTAGE };
                let violation = (!before.was_cut_off && !is_long_gone).then_some(why);
                state = State { is_dead: true, violation, ..State::default() };
            }
            Action::StopAndRestart => {
                require(!before.has_restarted && !before.is_outage && !before.is_cut[0])?;
                // The leader counts the registration as a heartbeat.
                (state.has_restarted, state.is_notice_under_way, state.silence[0]) = (true, true, 0);
            }
            Action::DeliverNotice => {
                require(before.is_notice_under_way)?;
                state.is_notice_under_way = false;
                state.violation = (*self == Self::NoticeNamesNoIncarnation).then_some(VOIDED);
            }
        }
        Some(state)
    }

    fn violation(&self, state: &State) -> Option<&'static str> {
        state.violation
    }
}

#[test]
fn a_node_dies_only_if_it_is_cut_off_from_the_leader_and_a_majority() {
    let states = check(&Rules::AsBuilt).unwrap();
    assert!(states > 10_000, "only {states} states were reached");
}

#[test]
fn a_death_needs_the_leaders_timeout_and_fresh_votes_of_a_majority() {
    for rules in [Rules::LeaderDecidesAlone, Rules::PeersDecideAlone, Rules::NoReplyIsAVote, Rules::VotesAreKept] {
        assert_eq!(check(&rules).unwrap_err().violation, VOIDED);
    }
}

#[test]
fn an_outage_needs_a_longer_timeout_that_outlasts_it() {
    for rules in [Rules::NoOutageTimeout, Rules::OutageEndsWithFirstHeartbeat] {
        assert_eq!(check(&rules).unwrap_err().violation, VOIDED_BY_OUTAGE);
    }
}

#[test]
fn a_late_notice_of_a_stop_must_not_end_the_next_incarnation() {
    assert_eq!(check(&Rules::NoticeNamesNoIncarnation).unwrap_err().violation, VOIDED);
}

//! Shares room among the open puts of all clients. No I/O.
//!
//! An object is uploaded only once it is whole, so puts that each hold part of the room would wait for each other. A
//! put of known length therefore starts only when the rest of all running puts fits beside it. If puts stall anyway,
//! the youngest gives way, and one of unknown length before any other.
//!
//! Only the directory leader keeps this state, and puts restate it regularly. It is advisory: grants enforce the
//! limits, so a wrong decision costs time or fails a put, but harms no object.

use super::budget::{Budget, Constraint};
use quarry_meta_state::shard::objects::ObjectId;
use quarry_proto::v1::reserve_room_request::Phase;
use quarry_wire::{ids::ShardId, object::PAGE_PAYLOAD_BYTES};
use std::{collections::BTreeMap, time::Duration};
use tokio::time::Instant;

/// A put that is silent for this long is overdue. With [`GRACE`] it is less than a client's default timeout, so that a
/// dead writer does not fail its own retry.
const TTL: Duration = Duration::from_secs(5);
/// An overdue put is kept for this long after it is noticed, because this node may be the one that was paused.
const GRACE: Duration = Duration::from_secs(2);
/// Progress counts as current for this long.
const RECENT: Duration = Duration::from_secs(2);

/// What a put reports, and the terms of its session.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Put {
    pub(crate) shard: ShardId,
    pub(crate) copies: u8,
    pub(crate) awaits_upload: bool,
    /// 0 if it is unknown.
    pub(crate) length: u64,
    pub(crate) stored_bytes: u64,
    pub(crate) phase: Phase,
}

/// The room for one put, and the work that may free more.
#[derive(Clone, Debug, Default)]
pub(crate) struct Outlook {
    pub(crate) budgets: Vec<Budget>,
    /// Whether the journals were queried after the puts' last reports. Otherwise they may lack the pages reported.
    pub(crate) is_fresh: bool,
    /// Whether an upload is making progress.
    pub(crate) is_uploading: bool,
    /// How often an object has become uploaded.
    pub(crate) uploads: u64,
    /// Whether a journal still has pages to forget.
    pub(crate) is_forgetting: bool,
}

/// What a put should do.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Verdict {
    Proceed,
    /// The put's timeout starts anew if the work that it waits for `is_advancing`.
    Wait {
        limit: Constraint,
        is_advancing: bool,
    },
    GiveWay(Constraint),
}

/// The puts that have reported recently.
#[derive(Default)]
pub(crate) struct Reservations {
    puts: BTreeMap<ObjectId, Entry>,
    /// When the puts that have ended were last removed.
    swept_at: Option<Instant>,
    uploads: u64,
    uploaded_at: Option<Instant>,
}

struct Entry {
    put: Put,
    expires_at: Instant,
    is_overdue: bool,
    /// When the put last reported more stored bytes.
    advanced_at: Option<Instant>,
    gives_way: Option<Constraint>,
}

impl Reservations {
    /// Records a report. Returns the verdict unless that needs [`Self::decide`]. `is_open` tells if a session exists.
    pub(crate) fn report(
        &mut self,
        now: Instant,
        id: &ObjectId,
        mut put: Put,
        is_open: impl Fn(ShardId, &ObjectId) -> bool,
    ) -> Option<Verdict> {
        let old = self.puts.remove(id);
        // A sweep visits every put. Only a decision needs one each time.
        if put.phase != Phase::Writing || old.is_none() && self.swept_at.is_none_or(|at| now >= at + RECENT) {
            self.swept_at = Some(now);
            self.puts.retain(|id, entry| is_open(entry.put.shard, id) && entry.is_alive(now));
        }
        if put.phase == Phase::Waiting && old.as_ref().is_some_and(|old| old.put.phase != Phase::Waiting) {
            // The reply that admitted it was lost.
            put.phase = Phase::Writing;
        }
        let (stored_bytes, advanced_at, gives_way) =
            old.map_or((0, None, None), |old| (old.put.stored_bytes, old.advanced_at, old.gives_way));
        let advanced_at = if put.stored_bytes > stored_bytes { Some(now) } else { advanced_at };
        self.puts.insert(id.clone(), Entry { put, expires_at: now + TTL, is_overdue: false, advanced_at, gives_way });
        match gives_way {
            Some(limit) => Some(Verdict::GiveWay(limit)),
            None if put.phase == Phase::Writing => Some(Verdict::Proceed),
            None => None,
        }
    }

    /// Decides about a put that has reported that it waits or is stalled.
    pub(crate) fn decide(&mut self, now: Instant, id: &ObjectId, outlook: &Outlook) -> Verdict {
        if outlook.is_uploading || outlook.uploads != self.uploads {
            (self.uploads, self.uploaded_at) = (outlook.uploads, Some(now));
        }
        let Some(put) = self.puts.get(id).map(|entry| entry.put) else { return Verdict::Proceed };
        let is_short = |budget: &&Budget| match put.phase {
            Phase::Waiting => !self.admits(id, put, budget, outlook.is_fresh),
            _ => !budget.holds([(1, budget.least)], 0),
        };
        let Some(budget) = outlook.budgets.iter().find(is_short) else {
            if let Some(entry) = self.puts.get_mut(id) {
                entry.put.phase = Phase::Writing;
            }
            return Verdict::Proceed;
        };
        let limit = budget.limit;
        let is_recent = |at: Option<Instant>| at.is_some_and(|at| now < at + RECENT);
        let mut is_advancing = is_recent(self.uploaded_at)
            || self.rivals(id, put, limit).any(|(_, it)| is_recent(it.advanced_at) || it.gives_way.is_some());
        let is_stuck = put.phase == Phase::Stalled
            && outlook.is_fresh
            && !is_advancing
            && !(outlook.is_forgetting && limit == Constraint::Journals)
            && !budget.holds([(1, budget.least)], budget.reclaimable_bytes);
        if is_stuck && let Some(victim) = self.victim(id, put, limit).and_then(|id| self.puts.get_mut(&id)) {
            victim.gives_way = Some(limit);
            is_advancing = true;
        }
        Verdict::Wait { limit, is_advancing }
    }

    /// Whether `put` fits beside the running puts and those that have waited longer. A put without rivals always
    /// starts: it blocks no other, and its grants wait for uploads or report the shortage.
    fn admits(&self, id: &ObjectId, put: Put, budget: &Budget, is_fresh: bool) -> bool {
        let rivals = self.rivals(id, put, budget.limit);
        let ahead = rivals.filter(|(other, it)| it.put.phase != Phase::Waiting || other.version < id.version);
        let mut ahead = ahead.map(|(_, it)| it.put).filter(|it| it.length > 0 || it.stored_bytes > 0).peekable();
        let demand = |it: Put| {
            let stored_bytes = if is_fresh { it.stored_bytes } else { 0 };
            (it.length.saturating_sub(stored_bytes).div_ceil(PAGE_PAYLOAD_BYTES), it.copies)
        };
        ahead.peek().is_none() || budget.holds(ahead.chain([put]).map(demand), budget.reclaimable_bytes)
    }

    /// The last in rank of the puts that hold room, if it ranks behind `put`.
    fn victim(&self, id: &ObjectId, put: Put, limit: Constraint) -> Option<ObjectId> {
        let rank = |id: &ObjectId, put: Put| (put.length == 0, id.version);
        let holders = self.rivals(id, put, limit).filter(|(_, it)| it.put.stored_bytes > 0);
        let (victim, entry) = holders.max_by_key(|(id, it)| rank(id, it.put))?;
        if rank(victim, entry.put) > rank(id, put) { Some(victim.clone()) } else { None }
    }

    /// The other puts that count against the same limit.
    fn rivals(&self, id: &ObjectId, put: Put, limit: Constraint) -> impl Iterator<Item = (&ObjectId, &Entry)> {
        self.puts.iter().filter(move |(other, it)| {
            *other != id
                && match limit {
                    Constraint::Journals => true,
                    Constraint::Unuploaded => it.put.awaits_upload,
                    Constraint::Quota => (other.namespace, it.put.shard) == (id.namespace, put.shard),
                }
        })
    }
}

impl Entry {
    fn is_alive(&mut self, now: Instant) -> bool {
        if now >= self.expires_at && !self.is_overdue {
            (self.is_overdue, self.expires_at) = (true, now + GRACE);
        }
        now < self.expires_at
    }
}

#[cfg(test)]
mod tests {
    use super::{
        super::budget::{PAGE_COST, Place},
        *,
    };
    use Phase::{Stalled, Waiting, Writing};
    use Verdict::{GiveWay, Proceed};
    use quarry_wire::{
        ids::NamespaceId,
        object::ObjectKey,
        version::{HybridClock, Version},
    };

    const LIMIT: Constraint = Constraint::Unuploaded;
    const WAIT: Verdict = Verdict::Wait { limit: LIMIT, is_advancing: false };
    const WAIT_ON: Verdict = Verdict::Wait { limit: LIMIT, is_advancing: true };

    /// One journal, and puts that are numbered by age.
    struct Rig {
        reservations: Reservations,
        now: Instant,
        free_pages: u64,
        is_uploading: bool,
        ended: Vec<u64>,
    }

    impl Rig {
        fn new(free_pages: u64) -> Self {
            let (reservations, now) = (Reservations::default(), Instant::now());
            Self { reservations, now, free_pages, is_uploading: false, ended: Vec::new() }
        }

        fn ask(&mut self, number: u64, phase: Phase, stored: u64, pages: u64) -> Verdict {
            let version = Version { clock: HybridClock(number), ..Version::default() };
            let id = ObjectId { namespace: NamespaceId(1), key: ObjectKey::new("a").unwrap(), version };
            let (length, stored_bytes) = (pages * PAGE_PAYLOAD_BYTES, stored * PAGE_PAYLOAD_BYTES);
            let put = Put { shard: ShardId(1), copies: 1, awaits_upload: true, length, stored_bytes, phase };
            let places = vec![Place { size_bytes: u64::MAX, free_bytes: self.free_pages * PAGE_COST }];
            let budgets = vec![Budget { limit: LIMIT, places, least: 1, reclaimable_bytes: 0 }];
            let outlook = Outlook { budgets, is_fresh: true, is_uploading: self.is_uploading, ..Outlook::default() };
            let known = self.reservations.report(self.now, &id, put, |_, id| !self.ended.contains(&id.version.clock.0));
            known.unwrap_or_else(|| self.reservations.decide(self.now, &id, &outlook))
        }
    }

    #[test]
    fn puts_of_known_length_start_in_order_when_they_fit_beside_the_others() {
        let mut rig = Rig::new(10);
        assert_eq!([rig.ask(1, Waiting, 0, 6), rig.ask(2, Waiting, 0, 4)], [Proceed; 2]);
        assert_eq!([rig.ask(3, Waiting, 0, 6), rig.ask(1, Waiting, 0, 6)], [WAIT, Proceed]);
        (rig.free_pages, rig.ended) = (7, vec![2]);
        assert_eq!([rig.ask(1, Writing, 3, 6), rig.ask(3, Waiting, 0, 6)], [Proceed, WAIT_ON]);
        assert_eq!(rig.ask(4, Waiting, 0, 2), WAIT_ON, "it fits, but would starve the older put");
        (rig.free_pages, rig.ended) = (4, vec![1, 2]);
        assert_eq!([rig.ask(4, Waiting, 0, 2), rig.ask(3, Waiting, 0, 6)], [WAIT, Proceed]);
    }

    #[test]
    fn the_reservation_of_a_silent_put_ends_after_a_grace() {
        let mut rig = Rig::new(10);
        assert_eq!(rig.ask(1, Waiting, 0, 6), Proceed);
        rig.now += 100 * TTL;
        assert_eq!(rig.ask(2, Waiting, 0, 6), WAIT);
        rig.now += GRACE;
        assert_eq!(rig.ask(2, Waiting, 0, 6), Proceed);
    }

    #[test]
    fn only_the_youngest_put_gives_way_and_only_if_no_other_work_frees_room() {
        let mut rig = Rig::new(0);
        assert_eq!([1, 2, 3].map(|number| rig.ask(number, Writing, 3, 0)), [Proceed; 3]);
        assert_eq!(rig.ask(1, Stalled, 3, 0), WAIT_ON, "the others have just stored pages");
        (rig.now, rig.is_uploading) = (rig.now + RECENT, true);
        assert_eq!([1, 2, 3].map(|number| rig.ask(number, Stalled, 3, 0)), [WAIT_ON; 3]);
        (rig.now, rig.is_uploading) = (rig.now + RECENT, false);
        assert_eq!([3, 1, 2].map(|number| rig.ask(number, Stalled, 3, 0)), [WAIT, WAIT_ON, WAIT_ON]);
        assert_eq!([2, 3].map(|number| rig.ask(number, Writing, 3, 0)), [Proceed, GiveWay(LIMIT)]);
    }

    #[test]
    fn a_put_of_unknown_length_gives_way_to_a_younger_reservation() {
        let mut rig = Rig::new(0);
        assert_eq!([rig.ask(1, Writing, 5, 0), rig.ask(2, Writing, 5, 6)], [Proceed; 2]);
        rig.now += RECENT;
        assert_eq!([rig.ask(1, Stalled, 5, 0), rig.ask(2, Stalled, 5, 6)], [WAIT, WAIT_ON]);
        assert_eq!(rig.ask(1, Stalled, 5, 0), GiveWay(LIMIT));
    }

    #[test]
    fn a_put_that_stalls_despite_free_room_displaces_no_other() {
        let mut rig = Rig::new(1);
        assert_eq!(rig.ask(2, Writing, 5, 0), Proceed);
        rig.now += RECENT;
        assert_eq!([rig.ask(1, Stalled, 5, 0), rig.ask(2, Writing, 5, 0)], [Proceed; 2]);
    }
}

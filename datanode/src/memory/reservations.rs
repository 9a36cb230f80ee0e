//! The journal space that armed grants have reserved.
//!
//! A writer that falls silent may be dead, so its space goes to the others long before its grant expires. If it returns,
//! its pages draw from the free space.

use super::claims::NodeTime;
use crate::journal::Reservation;
use quarry_wire::ids::GrantId;
use std::{collections::BTreeMap, time::Duration};

/// How long a reservation lasts while its writer neither journals a page nor arms the grant again.
const SILENCE_MAX: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(super) struct Reservations(BTreeMap<GrantId, Entry>);

struct Entry {
    reservation: Reservation,
    /// What was left of it at `active_at`.
    remaining_bytes: u64,
    active_at: NodeTime,
}

impl Reservations {
    pub(super) fn insert(&mut self, at: NodeTime, grant: GrantId, reservation: Reservation) {
        self.0.insert(grant, Entry { remaining_bytes: reservation.remaining_bytes(), reservation, active_at: at });
    }

    pub(super) fn get(&self, grant: GrantId) -> Option<Reservation> {
        self.0.get(&grant).map(|entry| entry.reservation.clone())
    }

    pub(super) fn renew(&mut self, at: NodeTime, grant: GrantId) {
        if let Some(entry) = self.0.get_mut(&grant) {
            entry.active_at = at;
        }
    }

    pub(super) fn retain(&mut self, is_open: impl Fn(GrantId) -> bool) {
        self.0.retain(|grant, _| is_open(*grant));
    }

    /// An append that is under way keeps its reservation until it ends.
    pub(super) fn release_silent(&mut self, at: NodeTime) {
        for entry in self.0.values_mut().filter(|it| it.reservation.remaining_bytes() != it.remaining_bytes) {
            entry.remaining_bytes = entry.reservation.remaining_bytes();
            entry.active_at = at;
        }
        self.0.retain(|_, entry| at.since(entry.active_at) < SILENCE_MAX);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::journal::Ledger;
    use quarry_wire::ids::Ordinal;

    #[test]
    fn only_the_space_of_a_silent_writer_is_released() {
        let (ledger, mut reservations) = (Ledger::default(), Reservations::default());
        let at = |seconds| NodeTime(Duration::from_secs(seconds));
        let grant = |number| GrantId { sequence: Ordinal { number, ..Ordinal::default() }, ..GrantId::default() };
        for number in [1, 10, 100] {
            reservations.insert(at(0), grant(number), ledger.reserve(2 * number));
        }
        reservations.renew(at(4), grant(10));
        reservations.get(grant(100)).unwrap().release(100);
        let reserved_after = |seconds| {
            reservations.release_silent(at(seconds));
            ledger.bytes()
        };
        assert_eq!([4, 5, 9].map(reserved_after), [122, 120, 0]);
    }
}

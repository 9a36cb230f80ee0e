//! Decides which journals may receive a durable slab, and how large it may be.
//!
//! The decision is advisory: a data node reserves the space when the grant is armed, and can still refuse.

use crate::{calls::refusals, datanodes::liveness::JournalReport};
use quarry_meta_state::directory::Policy;
use quarry_proto::{
    refusal::Refusal,
    v1::{self, journal_status::State},
};
use quarry_wire::{
    ids::NodeId,
    units::{SlotCount, millis},
};
use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

/// Prefix of `NoSpace::resource` if too few journals accept a slab.
pub(super) const JOURNALS: &str = "journals of data nodes";
/// Prefix of `NoSpace::resource` if too few journals have room in their share for pages that await an upload.
pub(super) const UNUPLOADED: &str = "journal share of unuploaded objects";
/// A slab takes at most 1/N of a journal's free space, so that concurrent writers can fill the journal completely.
const ROOM_PARTS: u64 = 8;
/// Maximum nodes described in a refusal, which must fit in a gRPC trailer.
const DESCRIBED_MAX: usize = 4;

/// The permitted holders and size of a slab.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Admission {
    pub(crate) nodes: BTreeSet<NodeId>,
    pub(crate) slots: SlotCount,
}

/// The journals of the responsive, serving data nodes, assessed for one slot size.
pub(crate) struct Candidates {
    pub(super) reports: BTreeMap<NodeId, JournalReport>,
    /// Journal bytes per slot.
    pub(super) cost: u64,
}

impl Candidates {
    /// The journals with room for a slot.
    pub(super) fn accepting(&self) -> impl Iterator<Item = (NodeId, &v1::JournalStatus)> {
        let writable = self.reports.iter().filter_map(|(node, report)| Some((*node, report.writable()?)));
        writable.filter(|(_, status)| status.free_bytes >= self.cost)
    }

    /// The other journals.
    pub(super) fn refusing(&self) -> impl Iterator<Item = (NodeId, &JournalReport)> {
        let reports = self.reports.iter().map(|(node, report)| (*node, report));
        reports.filter(|(_, report)| report.writable().is_none_or(|status| status.free_bytes < self.cost))
    }

    /// Admits the best `count` journals outside `avoid` and all that are as good, for at most `wanted` slots. Slow
    /// journals rank last, and nearly full ones before them.
    pub(crate) fn best(&self, count: usize, wanted: SlotCount, avoid: &BTreeSet<NodeId>) -> Admission {
        let rank = |(node, status): (NodeId, &v1::JournalStatus)| {
            let share = u32::try_from(status.free_bytes / ROOM_PARTS / self.cost.max(1)).unwrap_or(u32::MAX);
            ((status.state() == State::Slow, Reverse(share.max(1).min(wanted.0))), node)
        };
        let mut ranked: Vec<_> = self.accepting().filter(|(node, _)| !avoid.contains(node)).map(rank).collect();
        ranked.sort_unstable();
        if let Some(&(worst, _)) = ranked.get(count.saturating_sub(1)) {
            ranked.retain(|(rank, _)| *rank <= worst);
        }
        let slots = ranked.iter().map(|((_, Reverse(slots)), _)| SlotCount(*slots)).min().unwrap_or(wanted);
        Admission { nodes: ranked.into_iter().map(|(_, node)| node).collect(), slots }
    }

    /// Lowers each journal's free space to what `unuploaded` leaves of `percent` of its capacity.
    ///
    /// # Errors
    /// [`Refusal`] if too few journals then accept a slot. It is terminal unless uploads `may_free` the share.
    pub(super) fn limit_unuploaded(
        &mut self,
        policy: Policy,
        percent: u8,
        unuploaded: &BTreeMap<NodeId, u64>,
        may_free: bool,
    ) -> Result<(), Refusal> {
        let mut reasons = Vec::new();
        for (node, report) in &mut self.reports {
            let JournalReport::Status(status) = report else { continue };
            let share = unuploaded_share(status, percent);
            let used = unuploaded[node];
            let room = share.saturating_sub(used);
            // Open grants may hold values or stay unused, so they shrink a slab but do not refuse it.
            let unreserved = room.saturating_sub(status.reserved_bytes).max(room.min(self.cost));
            status.free_bytes = status.free_bytes.min(unreserved);
            if room < self.cost && reasons.len() < DESCRIBED_MAX {
                reasons.push(format!("{node} holds {used} of {share} bytes"));
            }
        }
        if !self.is_short(policy) {
            return Ok(());
        }
        let advice =
            if may_free { "wait for other puts and uploads" } else { "persist the objects that await an upload" };
        let reasons = reasons.join(", ");
        Err(Refusal::NoSpace(v1::NoSpace {
            resource: format!("{UNUPLOADED} ({reasons}; {advice}, or raise journal.size or objects.unuploaded_share)"),
            retry_after_ms: if may_free { millis(refusals::RETRY) } else { 0 },
            needed_bytes: self.cost,
            free_bytes: self.refusing().filter_map(|(_, it)| Some(it.writable()?.free_bytes)).max().unwrap_or(0),
            terminal: !may_free,
        }))
    }

    /// Whether journals prevent a commit. If the nodes themselves are too few, the planner reports that instead.
    pub(super) fn is_short(&self, policy: Policy) -> bool {
        let least = usize::from(policy.least.max(1));
        self.accepting().count() < least && least <= self.reports.len()
    }

    /// The refusal for a shortage. The `uncertain` nodes may soon have more room than they reported.
    pub(super) fn refusal(&self, policy: Policy, uncertain: &BTreeSet<NodeId>) -> Refusal {
        let least = usize::from(policy.least.max(1));
        let accepting = self.accepting().count();
        let pending = self.refusing().filter(|(_, report)| **report == JournalReport::Pending).count();
        if accepting + pending >= least {
            return refusals::not_ready("the data nodes have not reported their journals yet", refusals::RETRY);
        }
        let may_accept = |(node, report): &(NodeId, &JournalReport)| {
            report.writable().is_some_and(|status| {
                status.free_bytes.saturating_add(status.reserved_bytes) >= self.cost
                    || uncertain.contains(node) && status.capacity_bytes >= self.cost
            })
        };
        let terminal = accepting + pending + self.refusing().filter(may_accept).count() < least;
        let reasons: Vec<String> = self.refusing().take(DESCRIBED_MAX).map(|(node, it)| reason(node, it)).collect();
        Refusal::NoSpace(v1::NoSpace {
            resource: format!("{JOURNALS} ({least} must accept the value, {accepting} can: {})", reasons.join("; ")),
            retry_after_ms: if terminal { 0 } else { millis(refusals::RETRY) },
            needed_bytes: self.cost,
            free_bytes: self.refusing().filter_map(|(_, it)| Some(it.writable()?.free_bytes)).max().unwrap_or(0),
            terminal,
        })
    }
}

/// The bytes of a journal that may await an upload.
pub(crate) fn unuploaded_share(status: &v1::JournalStatus, percent: u8) -> u64 {
    status.capacity_bytes / 100 * u64::from(percent)
}

fn reason(node: NodeId, report: &JournalReport) -> String {
    match report {
        JournalReport::Pending => format!("{node} has not reported its journal yet"),
        JournalReport::Status(status) if status.state() == State::Failed => {
            format!("the journal of {node} has failed, check its disk and restart it: {:.200}", status.fault)
        }
        JournalReport::Status(status) if status.is_volatile => {
            format!(
                "the journal of {node} is in memory or in a container's own layer, move node.data_dir to a disk or volume"
            )
        }
        JournalReport::Status(_) => {
            format!("the journal of {node} is full, raise journal.size, free its file system or add data nodes")
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_wire::grant::Class;

    fn journal(state: State, free_bytes: u64, reserved_bytes: u64) -> JournalReport {
        let (state, fault, capacity_bytes) = (state.into(), "EIO".to_owned(), 1 << 20);
        JournalReport::Status(v1::JournalStatus {
            state,
            fault,
            capacity_bytes,
            free_bytes,
            reserved_bytes,
            ..Default::default()
        })
    }

    fn free(bytes: u64) -> JournalReport {
        journal(State::Writable, bytes, 0)
    }

    fn candidates<const N: usize>(reports: [JournalReport; N]) -> Candidates {
        Candidates { reports: (1..).map(NodeId).zip(reports).collect(), cost: 100 }
    }

    fn nodes(ids: &[u64]) -> BTreeSet<NodeId> {
        ids.iter().copied().map(NodeId).collect()
    }

    #[test]
    fn slow_and_nearly_full_journals_are_used_only_if_the_others_are_too_few() {
        let (slow, failed) = (journal(State::Slow, 90_000, 0), journal(State::Failed, 90_000, 0));
        let all = candidates([free(90_000), free(80_000), free(1_600), slow, failed, free(99), JournalReport::Pending]);
        let best = |count, avoid| all.best(count, SlotCount(64), &nodes(avoid));
        let admission = |ids, slots| Admission { nodes: nodes(ids), slots: SlotCount(slots) };
        assert_eq!(best(1, &[]), admission(&[1, 2], 64));
        assert_eq!(best(3, &[]), admission(&[1, 2, 3], 2));
        assert_eq!(best(2, &[2, 3]), admission(&[1, 4], 64));
        assert_eq!(best(usize::MAX, &[]), admission(&[1, 2, 3, 4], 2));
    }

    #[test]
    fn the_last_slot_of_a_journal_is_granted() {
        let last = candidates([free(100), free(100), free(0)]);
        assert!(!last.is_short(Policy::new(Class::Durable, 2)));
        assert_eq!(last.best(2, SlotCount(64), &nodes(&[])).slots, SlotCount(1));
    }

    #[test]
    fn the_share_of_unuploaded_pages_refuses_a_grant_only_if_too_few_other_journals_have_room() {
        let (policy, full) = (Policy::new(Class::Durable, 2), 1 << 19);
        let limited = |used: [u64; 3], may_free| {
            let mut all = candidates([free(90_000), free(90_000), free(90_000)]);
            all.limit_unuploaded(policy, 50, &(1..).map(NodeId).zip(used).collect(), may_free)?;
            Ok(all.best(usize::MAX, SlotCount(64), &nodes(&[])).nodes)
        };
        assert_eq!(limited([full, 0, 0], false), Ok(nodes(&[2, 3])));
        for may_free in [true, false] {
            let refusal: Refusal = limited([full, full, 0], may_free).unwrap_err();
            assert_eq!(refusal.resource(), UNUPLOADED);
            assert!(matches!(refusal, Refusal::NoSpace(it) if it.terminal != may_free));
        }
    }

    #[test]
    fn a_shortage_is_terminal_only_if_no_reservation_or_order_can_end_it() {
        let policy = Policy::new(Class::Durable, 2);
        let refusal = |second, uncertain| candidates([free(500), second]).refusal(policy, &nodes(uncertain));
        for (second, uncertain, terminal, text) in [
            (free(99), &[1][..], true, "is full"),
            (free(99), &[2], false, "is full"),
            (journal(State::Writable, 0, 100), &[], false, "is full"),
            (journal(State::Failed, 500, 100), &[2], true, "EIO"),
        ] {
            let refusal = refusal(second, uncertain);
            assert_eq!(refusal.resource(), JOURNALS);
            assert!(
                matches!(&refusal, Refusal::NoSpace(it) if it.terminal == terminal && it.resource.contains(text)),
                "{refusal}"
            );
        }
        assert!(matches!(refusal(JournalReport::Pending, &[]), Refusal::NotReady(_)));
    }
}

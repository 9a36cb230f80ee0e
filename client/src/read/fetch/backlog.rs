//! The bytes of large values that each node has yet to send to this client, over all its calls.
//!
//! A plan starts from these, so the batches of one transfer together keep all links equally busy, and a node that lags gets
//! less of the next one. Only values with several copies count, because a plan has no choice for the others.

use parking_lot::Mutex;
use quarry_wire::ids::NodeId;
use std::collections::BTreeMap;

pub(crate) type Loads = BTreeMap<NodeId, u64>;

#[derive(Debug, Default)]
pub(crate) struct Backlog(Mutex<Loads>);

/// The part of one plan, until it is dropped.
pub(crate) struct Booking<'a> {
    backlog: &'a Backlog,
    left: Mutex<Loads>,
}

impl Backlog {
    pub(crate) fn of(&self, node: NodeId) -> u64 {
        self.0.lock().get(&node).copied().unwrap_or(0)
    }

    pub(crate) fn book(&self, loads: Loads) -> Booking<'_> {
        for (node, bytes) in &loads {
            *self.0.lock().entry(*node).or_default() += bytes;
        }
        Booking { backlog: self, left: Mutex::new(loads) }
    }

    fn subtract(&self, node: NodeId, bytes: u64) {
        self.0.lock().retain(|known, left| {
            *left -= if *known == node { bytes } else { 0 };
            *left > 0
        });
    }
}

impl Booking<'_> {
    /// Records that a read of `bytes` from `node` has ended.
    pub(crate) fn end(&self, node: NodeId, bytes: u64) {
        if let Some(left) = self.left.lock().get_mut(&node) {
            let bytes = bytes.min(*left);
            *left -= bytes;
            self.backlog.subtract(node, bytes);
        }
    }
}

impl Drop for Booking<'_> {
    fn drop(&mut self) {
        self.left.get_mut().iter().for_each(|(node, bytes)| self.backlog.subtract(*node, *bytes));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_plan_counts_until_its_reads_end_or_it_is_dropped() {
        let (backlog, node) = (Backlog::default(), NodeId(1));
        let [first, second] = [30, 4].map(|bytes| backlog.book(Loads::from([(node, bytes)])));
        first.end(node, 10);
        second.end(node, 10);
        assert_eq!(backlog.of(node), 20);
        drop(first);
        assert_eq!(backlog.of(node), 0);
    }
}

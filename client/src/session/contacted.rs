//! Tracks which meta nodes replied during a leader search, for use in error messages.

use crate::session::retry::Fault;
use std::collections::{BTreeMap, BTreeSet};

/// The meta nodes that one call contacted, by the result of their last attempt.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct ContactedNodes {
    replied: BTreeSet<String>,
    /// Each with the error of that attempt, which tells a dead node from a hanging one or a problem of this host.
    unresponsive: BTreeMap<String, String>,
}

impl ContactedNodes {
    /// Records a failed attempt at `address`.
    pub(crate) fn record(&mut self, address: &str, fault: &Fault) {
        match fault {
            Fault::Refused(_) | Fault::Untrusted(_) => {
                self.unresponsive.remove(address);
                self.replied.insert(address.to_owned());
            }
            Fault::Transport(_) | Fault::TimedOut => {
                self.replied.remove(address);
                self.unresponsive.insert(address.to_owned(), fault.to_string());
            }
        }
    }

    /// Formats the unresponsive nodes for an error message.
    pub(crate) fn unreachable(&self) -> String {
        let nodes = self.unresponsive.keys().cloned().collect::<Vec<_>>().join(", ");
        if self.unresponsive.len() == 1 { format!("meta node {nodes}") } else { format!("the meta nodes {nodes}") }
    }

    /// Summarizes the search, or returns `None` if every contacted node replied. Only the current members, `metas`,
    /// count towards the majority.
    pub(crate) fn summary(&self, group: u32, metas: &[String]) -> Option<String> {
        if self.unresponsive.is_empty() {
            return None;
        }
        let replied: Vec<_> = self.replied.iter().map(String::as_str).collect();
        let reached = if replied.is_empty() { "none".to_owned() } else { replied.join(", ") };
        let not_reached: Vec<_> = self.unresponsive.iter().map(|(address, why)| format!("{address} ({why})")).collect();
        let nodes = format!("reached {reached}, not reached {}", not_reached.join(", "));
        let unresponsive = metas.iter().filter(|meta| self.unresponsive.contains_key(*meta)).count();
        let metas = metas.len();
        Some(if 2 * (metas - unresponsive) > metas {
            format!("meta nodes for group {group}: {nodes}")
        } else {
            format!("no majority of the {metas} meta nodes answers for group {group}: {nodes}")
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_proto::{refusal::Refusal, v1::NotLeader};

    fn no_leader() -> Fault {
        Fault::Refused(Box::new(Refusal::NotLeader(NotLeader::default())))
    }

    #[test]
    fn the_summary_lists_nodes_and_reports_a_lost_majority() {
        let mut contacted = ContactedNodes::default();
        let metas = ["h:1", "h:2", "h:3"].map(str::to_owned);
        contacted.record("h:1", &no_leader());
        assert_eq!(contacted.summary(1, &metas), None);
        contacted.record("gone:1", &Fault::TimedOut);
        contacted.record("gone:2", &Fault::TimedOut);
        let summary = contacted.summary(1, &metas).unwrap();
        assert!(summary.starts_with("meta nodes for group 1"), "former members do not count: {summary}");
        contacted.unresponsive.clear();
        contacted.record("h:2", &Fault::TimedOut);
        let summary = "meta nodes for group 1: reached h:1, not reached h:2 (no answer in time)";
        assert_eq!(contacted.summary(1, &metas).unwrap(), summary);
        contacted.record("h:3", &Fault::Transport("refused".to_owned()));
        let summary = "no majority of the 3 meta nodes answers for group 1: \
                       reached h:1, not reached h:2 (no answer in time), h:3 (refused)";
        assert_eq!(contacted.summary(1, &metas).unwrap(), summary);
        contacted.record("h:1", &Fault::TimedOut);
        assert!(
            contacted.summary(1, &metas).unwrap().contains("reached none, not reached h:1 (no answer in time), h:2")
        );
    }

    #[test]
    fn every_node_that_does_not_answer_is_named() {
        let mut contacted = ContactedNodes::default();
        contacted.record("h:2", &Fault::TimedOut);
        assert_eq!(contacted.unreachable(), "meta node h:2");
        contacted.record("h:1", &Fault::Transport("refused".to_owned()));
        contacted.record("h:3", &no_leader());
        assert_eq!(contacted.unreachable(), "the meta nodes h:1, h:2");
    }

    #[test]
    fn only_the_last_attempt_per_node_counts() {
        let mut contacted = ContactedNodes::default();
        contacted.record("h:1", &Fault::TimedOut);
        contacted.record("h:1", &no_leader());
        assert_eq!(contacted.summary(0, &["h:1".to_owned()]), None);
    }
}

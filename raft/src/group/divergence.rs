//! Detects a leader whose log contradicts what this node has committed.
//!
//! Raft rules that out, unless a majority's folders were replaced by older copies. openraft assumes that it cannot
//! happen, and would panic or mix the two histories.

use crate::types::{LogId, term_of};

/// The first of a leader's entries that cannot be in one log with `committed`.
///
/// `committed` is this node's last committed entry, and `term` is its term at the same moment. A leader of an earlier
/// term is not checked: it may rightly lack that entry, and openraft refuses it anyway.
pub(crate) fn contradiction(
    (term, committed): (u64, LogId),
    leader_term: u64,
    entries: impl IntoIterator<Item = LogId>,
) -> Option<LogId> {
    // Within one log, terms never fall as the index rises.
    let contradicts = |entry: &LogId| {
        (entry.index() <= committed.index() && term_of(entry) > term_of(&committed))
            || (entry.index() >= committed.index() && term_of(entry) < term_of(&committed))
    };
    if leader_term < term { None } else { entries.into_iter().find(contradicts) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::log_id;

    #[test]
    fn only_a_current_leader_with_an_impossible_entry_contradicts() {
        let found = |leader_term, (term, index)| {
            contradiction((5, log_id(3, 10)), leader_term, [log_id(term, index)]).is_some()
        };
        for entry in [(2, 9), (3, 9), (3, 10), (3, 11), (4, 11)] {
            assert!(!found(5, entry), "{entry:?}");
        }
        for entry in [(4, 9), (4, 10), (2, 10), (2, 11)] {
            assert!(found(5, entry) && found(6, entry) && !found(4, entry), "{entry:?}");
        }
    }
}

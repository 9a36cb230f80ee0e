//! Whether the cluster withholds read keys from limited clients, which it does from state version 13 on.
//!
//! Meta nodes report it from their replicas of the directory, which may lag. A directory never leaves a version, but a
//! restore begins a generation in the version of its backup.

use quarry_wire::ids::Generation;

/// The most advanced report of any meta node.
#[derive(Default)]
pub(crate) struct Withholding {
    /// `None` before the first report.
    newest: Option<Report>,
}

/// Ordered by generation first, so that a lagging replica changes nothing.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Report {
    generation: Generation,
    withholds_keys: bool,
}

impl Withholding {
    /// True before the first report too.
    pub(crate) fn is_on(&self) -> bool {
        self.newest.is_none_or(|report| report.withholds_keys)
    }

    /// Records a report. Returns whether withholding begins with it, so that limited clients may have the present keys.
    pub(crate) fn see(&mut self, generation: Generation, withholds_keys: bool) -> bool {
        let was_on = self.is_on();
        self.newest = self.newest.max(Some(Report { generation, withholds_keys }));
        !was_on && self.is_on()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_that_starts_in_an_upgraded_cluster_withholds_keys_throughout() {
        let mut withholding = Withholding::default();
        assert!(withholding.is_on());
        assert!(!withholding.see(Generation(1), true));
        assert!(withholding.is_on());
    }

    #[test]
    fn withholding_begins_once_in_a_generation_whatever_lagging_replicas_report() {
        let mut withholding = Withholding::default();
        let mut see = |generation, withholds| (withholding.see(Generation(generation), withholds), withholding.is_on());
        assert_eq!(see(1, false), (false, false));
        assert_eq!(see(1, true), (true, true));
        assert_eq!(see(1, false), (false, true));
        assert_eq!(see(1, true), (false, true));
        assert_eq!(see(2, false), (false, false), "a backup from before the upgrade was restored");
        assert_eq!(see(1, true), (false, false));
        assert_eq!(see(2, true), (true, true));
    }
}

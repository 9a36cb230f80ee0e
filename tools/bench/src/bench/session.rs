//! The state of one run of `quarry bench`. Each suite reads its options here, and adds its results.

use super::{bench_cluster::ClusterEnv, measure::Timing, report::Row, suites::object::ObjectArgs};
use quarry_tools_common::stderr;

/// The options of a run and the rows collected so far.
#[derive(Debug)]
pub(super) struct Session {
    pub(super) env: ClusterEnv,
    pub(super) timing: Timing,
    /// Whether to use small sizes.
    pub(super) tiny: bool,
    pub(super) filter: Option<String>,
    pub(super) object: ObjectArgs,
    /// All case names seen, for the error when the filter matches none.
    pub(super) known_cases: Vec<String>,
    pub(super) rows: Vec<Row>,
}

impl Session {
    /// Whether `case` matches the filter.
    pub(super) fn wants(&mut self, case: &str) -> bool {
        self.known_cases.push(case.to_owned());
        self.filter.as_ref().is_none_or(|filter| case.contains(filter.as_str()))
    }

    /// Whether any of `cases` matches the filter. Used to avoid starting an unneeded cluster.
    pub(super) fn wants_any(&mut self, cases: &[String]) -> bool {
        let mut any = false;
        for case in cases {
            any |= self.wants(case);
        }
        any
    }

    /// Records a row and prints it to stderr as progress.
    pub(super) fn push(&mut self, row: Row) {
        stderr::line(row.summary());
        self.rows.push(row);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::Launcher;
    use std::{path::PathBuf, time::Duration};

    #[test]
    fn the_filter_matches_substrings_and_records_all_cases() {
        let launcher =
            Launcher { build_id: "test", election_timeout_max: Duration::ZERO, create: |_, _| unreachable!() };
        let mut session = Session {
            env: ClusterEnv { dir: PathBuf::new(), launcher },
            timing: Timing { duration: Duration::from_secs(1) },
            tiny: true,
            filter: Some("get".to_owned()),
            object: ObjectArgs::default(),
            known_cases: Vec::new(),
            rows: Vec::new(),
        };
        assert!(session.wants("get/4KiB") && !session.wants("put/4KiB"));
        assert!(session.wants_any(&["get/1MiB".to_owned(), "put/1MiB".to_owned()]));
        assert_eq!(session.known_cases, ["get/4KiB", "put/4KiB", "get/1MiB", "put/1MiB"]);
    }
}

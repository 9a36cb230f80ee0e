//! Counts the bytes of one group's applied entries, in runs, so that a purge can be planned without reading the log.
//!
//! A restart forgets the few entries before the snapshot. The first purge removes them with the others.

use std::collections::VecDeque;

/// A run ends once it has this many bytes.
const RUN_BYTES: u64 = 64 << 10;

/// The runs of one log, oldest first.
#[derive(Default)]
pub(crate) struct LogSizes(VecDeque<Run>);

/// Consecutive entries.
struct Run {
    last_index: u64,
    bytes: u64,
}

impl LogSizes {
    pub(crate) fn record(&mut self, index: u64, bytes: u64) {
        match self.0.back_mut() {
            Some(run) if run.bytes < RUN_BYTES => *run = Run { last_index: index, bytes: run.bytes + bytes },
            _ => self.0.push_back(Run { last_index: index, bytes }),
        }
    }

    pub(super) fn forget_upto(&mut self, purged: u64) {
        let gone = self.0.partition_point(|run| run.last_index <= purged);
        self.0.drain(..gone);
    }

    pub(super) fn bytes(&self) -> u64 {
        self.0.iter().map(|run| run.bytes).sum()
    }

    /// The last index to purge, so that about `kept_bytes` stay before `snapshot`. `None` if there are no more.
    pub(super) fn purge_target(&self, snapshot: u64, kept_bytes: u64) -> Option<u64> {
        let covered = self.0.partition_point(|run| run.last_index <= snapshot);
        let mut bytes = 0;
        for run in self.0.range(..covered).rev() {
            bytes += run.bytes;
            if bytes > kept_bytes {
                return Some(run.last_index);
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_purge_keeps_the_given_bytes_before_the_snapshot() {
        let mut sizes = LogSizes::default();
        for index in 1..=20 {
            sizes.record(index, RUN_BYTES / 2);
        }
        assert_eq!(sizes.purge_target(11, 0), Some(10));
        assert_eq!(sizes.purge_target(11, 2 * RUN_BYTES), Some(6));

        sizes.forget_upto(6);
        assert_eq!(sizes.purge_target(11, 2 * RUN_BYTES), None);
        assert_eq!(sizes.bytes(), 7 * RUN_BYTES);
    }
}

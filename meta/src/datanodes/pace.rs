//! The usual pace of the data nodes' journals. Heartbeats return it, and each node judges its own disk against it.

use parking_lot::Mutex;
use quarry_proto::v1::JournalPace;
use std::time::Duration;
use tokio::time::Instant;

/// All heartbeats within this time share one pass over the nodes.
const REUSED_FOR: Duration = Duration::from_millis(250);

/// The last result, and its time.
#[derive(Default)]
pub(super) struct UsualPace(Mutex<Option<(Instant, JournalPace)>>);

impl UsualPace {
    pub(super) fn get(&self, now: Instant, paces: impl FnOnce() -> Vec<JournalPace>) -> JournalPace {
        let mut last = self.0.lock();
        last.take_if(|(at, _)| now >= *at + REUSED_FOR);
        last.get_or_insert_with(|| (now, usual(&paces()))).1
    }
}

fn usual(paces: &[JournalPace]) -> JournalPace {
    JournalPace {
        small_write_us: median(paces.iter().map(|pace| pace.small_write_us)),
        mib_us: median(paces.iter().map(|pace| pace.mib_us)),
    }
}

/// The lower median of the known times. It is unknown if there is only one, which would excuse itself.
fn median(times_us: impl Iterator<Item = u64>) -> u64 {
    let mut known: Vec<u64> = times_us.filter(|us| *us > 0).collect();
    known.sort_unstable();
    if known.len() < 2 { 0 } else { known[(known.len() - 1) / 2] }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn up_to_half_of_the_measured_disks_can_lag_behind_the_usual_pace() {
        let usual = |times_us: &[u64]| median(times_us.iter().copied());
        assert_eq!(usual(&[900, 5, 1_000, 4]), 5);
        assert_eq!(usual(&[900, 5, 1_000]), 900);
        assert_eq!(usual(&[0, 0, 0, 900, 1_000]), 900, "a disk that has not written is not fast");
        assert_eq!([usual(&[]), usual(&[0, 900])], [0, 0]);
    }
}

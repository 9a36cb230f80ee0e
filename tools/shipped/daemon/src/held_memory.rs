//! Lets a data node wait for the memory of its predecessor.
//!
//! A client on the local path keeps a dead node's regions allocated until it drops its mapping. It does so at once,
//! unless it is frozen. A node that populated its own regions meanwhile would be killed for lack of memory.

use crate::service_manager::notify;
use quarry_tools_common::{
    exit::Failure,
    machine::{Memory, size},
};
use sd_notify::NotifyState;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
const WARNING_INTERVAL: Duration = Duration::from_secs(30);
const WAIT_MAX: Duration = Duration::from_mins(5);
const ADVICE: &str = "a frozen client may still map the regions of this node's last run, so resume or end it \
                      (grep -l memfd:quarry /proc/*/maps)";

/// Returns once regions of `region_bytes` fit the `memory`, or would not fit even without the shared memory of others.
pub(crate) async fn wait_for(region_bytes: u64, memory: impl Fn() -> Option<Memory>) -> Result<(), Failure> {
    let began = Instant::now();
    let mut warn_at = began;
    while let Some(memory) = memory().filter(|memory| memory.is_held_by_others(region_bytes)) {
        let (regions, available) = (size(region_bytes), size(memory.available_bytes));
        if began.elapsed() >= WAIT_MAX {
            return Err(Failure::error(format!(
                "the regions need {regions}, but the shared memory of other processes leaves only {available}: {ADVICE}"
            )));
        }
        if Instant::now() >= warn_at {
            warn_at = Instant::now() + WARNING_INTERVAL;
            notify(&[NotifyState::Status("waits: other processes keep shared memory that its regions need")]);
            tracing::warn!(regions, available, "waiting for other processes to free shared memory: {ADVICE}");
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn memory(available_bytes: u64) -> Memory {
        Memory { total_bytes: 10, available_bytes, available_without_shared_bytes: 9 }
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_gives_up_after_five_minutes() {
        let began = Instant::now();
        let failure = wait_for(8, || Some(memory(1))).await.unwrap_err();
        assert!(failure.to_string().contains(ADVICE));
        assert_eq!(began.elapsed(), WAIT_MAX);
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_waits_only_while_shared_memory_is_what_it_lacks() {
        for (region_bytes, expected_looks) in [(1, 1), (8, 3), (10, 1)] {
            let looks = std::cell::Cell::new(0);
            let look = || Some(memory(if looks.replace(looks.get() + 1) < 2 { 1 } else { 9 }));
            wait_for(region_bytes, look).await.unwrap();
            assert_eq!(looks.get(), expected_looks, "regions of {region_bytes}");
        }
    }
}

//! Keeps the cost of endpoints in bounds in a large cluster: closes the idle ones, and makes room for the others.

use super::Endpoints;
use crate::session::Session;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::{sync::Arc, time::Duration};
use tokio::{task::spawn_blocking, time::sleep};

/// An endpoint closes after one to two such periods without a transfer.
const IDLE_PERIOD: Duration = Duration::from_secs(60);
/// The file descriptors of an endpoint with one connection.
const FILES_PER_ENDPOINT: u64 = 8;

/// Runs until the session closes.
pub(crate) async fn close_idle(session: Arc<Session>, endpoints: Arc<Endpoints>) {
    loop {
        tokio::select! {
            () = session.closing() => return,
            () = sleep(IDLE_PERIOD) => {}
        }
        endpoints.local.close_unused();
        let all = endpoints.matching(|_, _| true);
        // A card takes milliseconds for each.
        drop(spawn_blocking(move || all.iter().for_each(|endpoint| endpoint.close_if_unused())));
    }
}

/// Raises the soft limit of open files once `endpoints` would take more than half of it.
pub(super) fn make_room_for(endpoints: usize) {
    let limit = getrlimit(Resource::Nofile);
    if let Some(files) = raised(limit, endpoints)
        && let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: Some(files), ..limit })
    {
        tracing::warn!(%error, files, "the limit of open files could not be raised");
    }
}

/// Twice the soft limit, within the hard one. `None` if the soft limit suffices or cannot rise.
fn raised(limit: Rlimit, endpoints: usize) -> Option<u64> {
    let soft = limit.current.filter(|soft| endpoints as u64 * FILES_PER_ENDPOINT > soft / 2)?;
    Some(soft.saturating_mul(2).min(limit.maximum.unwrap_or(u64::MAX))).filter(|raised| *raised > soft)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_many_endpoints_raise_the_soft_limit_and_never_past_the_hard_one() {
        let limit = |current, maximum| Rlimit { current, maximum };
        assert_eq!(raised(limit(Some(1024), None), 64), None);
        assert_eq!(raised(limit(Some(1024), None), 65), Some(2048));
        assert_eq!(raised(limit(Some(1024), Some(1500)), 65), Some(1500));
        assert_eq!(raised(limit(Some(1024), Some(1024)), 65), None);
        assert_eq!(raised(limit(None, None), 1024), None);
    }
}

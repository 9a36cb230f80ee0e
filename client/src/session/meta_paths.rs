//! Tracks which meta nodes do not answer this client. Only the report for health depends on it: calls must try a
//! group's leader in any case.
//!
//! An attempt without an answer makes its node a *suspect*, which `reports.rs` probes. The path has *failed* once
//! attempts have gone unanswered for [`SILENCE_MAX`]. Any answer clears the node.

use parking_lot::Mutex;
use std::{collections::BTreeMap, time::Duration};
use tokio::{sync::Notify, time::Instant};

/// Longer than a lost packet or a busy node delays an answer.
const SILENCE_MAX: Duration = Duration::from_secs(3);

#[derive(Debug, Default)]
pub(super) struct MetaPaths {
    /// The suspects, by address.
    silences: Mutex<BTreeMap<String, Silence>>,
    suspected: Notify,
}

/// When the first and the last attempt ended, of those that have had no answer in a row.
#[derive(Debug)]
struct Silence {
    first: Instant,
    last: Instant,
}

impl MetaPaths {
    pub(super) const fn begin_attempt<'a>(&'a self, address: &'a str) -> Attempt<'a> {
        Attempt { paths: self, address, is_answered: false }
    }

    pub(super) fn suspects(&self) -> Vec<String> {
        self.silences.lock().keys().cloned().collect()
    }

    /// Only one task may wait.
    pub(super) async fn until_any_suspect(&self) {
        while self.suspects().is_empty() {
            self.suspected.notified().await;
        }
    }

    pub(super) fn is_failed(&self, address: &str) -> bool {
        self.silences.lock().get(address).is_some_and(|silence| silence.last - silence.first >= SILENCE_MAX)
    }

    pub(super) fn clear(&self, address: &str) {
        self.silences.lock().remove(address);
    }

    fn suspect(&self, address: &str) {
        let now = Instant::now();
        self.silences.lock().entry(address.to_owned()).or_insert(Silence { first: now, last: now }).last = now;
        self.suspected.notify_one();
    }
}

/// Records its outcome when it is dropped, because a caller with a short budget cancels an attempt before its timeout.
pub(super) struct Attempt<'a> {
    paths: &'a MetaPaths,
    address: &'a str,
    is_answered: bool,
}

impl Attempt<'_> {
    pub(super) fn answered(mut self) {
        self.is_answered = true;
    }
}

impl Drop for Attempt<'_> {
    fn drop(&mut self) {
        if self.is_answered {
            self.paths.clear(self.address);
        } else {
            self.paths.suspect(self.address);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::sleep;

    #[tokio::test(start_paused = true)]
    async fn a_path_fails_only_by_lasting_silence_and_one_answer_clears_it() {
        let paths = MetaPaths::default();
        drop(paths.begin_attempt("a"));
        drop(paths.begin_attempt("a"));
        sleep(SILENCE_MAX).await;
        assert!(!paths.is_failed("a"), "time without an attempt proves nothing");

        drop(paths.begin_attempt("a"));
        paths.begin_attempt("b").answered();
        assert!(paths.is_failed("a"));

        paths.begin_attempt("a").answered();
        assert!(paths.suspects().is_empty());
    }
}

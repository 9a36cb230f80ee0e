//! Waits for the shards to move their `cache` values off a draining data node.
//!
//! The shards drain the node on their own, so the command can be interrupted and repeated.

use crate::{report::print_if_new, survey::Survey};
use quarry_admin::CallError;
use quarry_proto::v1::DrainProgressReply as Progress;
use quarry_tools_common::{
    exit::{Code, Failure},
    machine::size,
    output::plural,
};
use quarry_wire::backoff::Backoff;
use std::{fmt, time::Duration};
use tokio::time::{Instant, sleep};

const POLL: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(1));
/// How long a drain may stay blocked without progress.
const BLOCKED_MAX: Duration = Duration::from_secs(5);
/// The same if a failing node blocks it. Long enough for that node to restart or be declared dead.
const FAILING_MAX: Duration = Duration::from_secs(45);

/// When the wait ends.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Until {
    /// The node can stop without the loss of a value, a pin, a lease or a grant.
    Unused,
    /// Every value that can move now has moved.
    Moved,
}

/// What a drain has done in all shards.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Totals {
    pub(crate) moved: u64,
    pub(crate) moved_bytes: u64,
    pub(crate) dropped: u64,
    pub(crate) evicted: u64,
    /// The values that are still on the node.
    pub(crate) staying: u64,
    /// A leader has changed, so its last steps may be missing.
    pub(crate) is_partial: bool,
    /// The node has no memory, so nothing can move.
    pub(crate) is_down: bool,
}

impl Totals {
    const fn add(&mut self, progress: &Progress) {
        self.moved += progress.moved;
        self.moved_bytes += progress.moved_bytes;
        self.dropped += progress.dropped;
        self.evicted += progress.evicted;
    }
}

impl fmt::Display for Totals {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} moved ({}), {} dropped",
            plural(self.moved, "cache value"),
            size(self.moved_bytes),
            self.dropped
        )?;
        if self.evicted > 0 {
            write!(f, ", {} evicted elsewhere", self.evicted)?;
        }
        if self.is_partial {
            write!(f, " (at least, because a leader changed)")?;
        }
        Ok(())
    }
}

/// The progress of each shard. Returns `None` if a leader runs a build that moves no values in a drain.
pub(crate) async fn look(survey: &Survey, node: u64) -> Result<Option<Vec<Progress>>, CallError> {
    let mut shards = Vec::new();
    for shard in 1..=survey.shards() {
        let Some(progress) = survey.durability.drain_progress(shard, node).await? else { return Ok(None) };
        shards.push(progress);
    }
    Ok(Some(shards))
}

/// Waits for the drain of `node`, at most for `limit`. Reports progress on stderr.
pub(crate) async fn wait(survey: &Survey, node: u64, until: Until, limit: Duration) -> Result<Totals, Failure> {
    let began = Instant::now();
    let mut watch = Watch::new(until);
    let mut shown = String::new();
    let mut pause = Duration::ZERO;
    loop {
        let asked_at = began.elapsed();
        let (verdict, report) = match look(survey, node).await {
            Ok(Some(shards)) => (watch.observe(asked_at, began.elapsed(), shards), watch.describe()),
            Ok(None) => {
                let why = "the leader of a shard runs an older build, which moves no values".to_owned();
                (watch.obstacle(asked_at, Some(FAILING_MAX)), why)
            }
            Err(error) if error.is_transient() => (Verdict::Wait, format!("retrying: {error}")),
            Err(error) => return Err(error.into()),
        };
        match verdict {
            Verdict::Done => return Ok(watch.totals()),
            Verdict::Blocked => {
                let hint = format!(
                    "remove the cause, then repeat the command; to keep the node in service, run raft-admin node drain {node} --undo"
                );
                return Err(Failure::error(format!("node {node} cannot be drained: {report}")).hint(hint));
            }
            Verdict::Lost(values) => {
                let lost = plural(values, "last copy");
                return Err(Failure::error(format!("node {node} stopped during its drain and lost up to {lost}")));
            }
            Verdict::Wait if began.elapsed() >= limit => {
                let message =
                    format!("node {node} is not drained after {}: {report}", humantime::format_duration(limit));
                return Err(Failure::new(Code::Unavailable, message)
                    .hint("the drain continues; repeat the command to wait for it"));
            }
            Verdict::Wait => print_if_new(&mut shown, format!("node {node}: {report}")),
        }
        pause = watch
            .leases_end
            .map_or_else(|| POLL.after(pause), |end| end.saturating_sub(began.elapsed()).max(POLL.first));
        sleep(pause.min(limit.saturating_sub(began.elapsed()))).await;
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Verdict {
    Done,
    Wait,
    Blocked,
    /// The node has lost its memory while it held this many last copies.
    Lost(u64),
}

/// Judges a drain by the successive replies of the shards.
struct Watch {
    until: Until,
    shards: Vec<Progress>,
    /// The totals of earlier leaders.
    earlier: Totals,
    blocked_since: Option<Duration>,
    /// When the leases on the node end. Set while it needs nothing else.
    leases_end: Option<Duration>,
}

impl Watch {
    fn new(until: Until) -> Self {
        Self { until, shards: Vec::new(), earlier: Totals::default(), blocked_since: None, leases_end: None }
    }

    /// Takes the replies to a round of calls that lasted from `asked_at` to `at`.
    fn observe(&mut self, asked_at: Duration, at: Duration, shards: Vec<Progress>) -> Verdict {
        let before = self.totals();
        let mut lost = 0;
        for (old, new) in self.shards.iter().zip(&shards) {
            if old.incarnation != new.incarnation {
                lost += old.last;
            }
            if old.term != new.term {
                self.earlier.add(old);
                self.earlier.is_partial = true;
            }
        }
        self.shards = shards;
        if lost > 0 {
            return Verdict::Lost(lost);
        }
        if self.totals().staying < before.staying {
            self.blocked_since = None;
        }
        if self.unfinished().next().is_some() {
            self.leases_end = None;
            let patience = |it: &Progress| match (it.draining, it.blocked.is_empty()) {
                (true, true) => None,
                (true, false) if it.transient => Some(FAILING_MAX),
                _ => Some(BLOCKED_MAX),
            };
            // Other shards may still make progress.
            let patience: Option<Vec<Duration>> = self.unfinished().map(patience).collect();
            return self.obstacle(at, patience.and_then(|all| all.into_iter().max()));
        }
        // A later round confirms the end, because a grant that was planned before the drain may be logged after it.
        let lease = self.shards.iter().map(|it| it.lease_ms).max().unwrap_or(0);
        let leases_end = *self.leases_end.get_or_insert_with(|| at + Duration::from_millis(lease));
        if self.until == Until::Moved || asked_at > leases_end { Verdict::Done } else { Verdict::Wait }
    }

    /// Ends the wait once an obstacle has lasted for `patience`, which is `None` without one.
    fn obstacle(&mut self, at: Duration, patience: Option<Duration>) -> Verdict {
        self.blocked_since = patience.map(|_| self.blocked_since.unwrap_or(at));
        let is_over = self.blocked_since.zip(patience).is_some_and(|(since, patience)| at >= since + patience);
        if is_over { Verdict::Blocked } else { Verdict::Wait }
    }

    fn unfinished(&self) -> impl Iterator<Item = &Progress> {
        self.shards.iter().filter(|it| {
            let is_finished = match self.until {
                Until::Unused => (it.values == 0 || it.settled) && it.last + it.pinned + it.grants == 0,
                Until::Moved => it.values == 0 || it.settled && !it.transient,
            };
            !(it.draining && is_finished)
        })
    }

    fn totals(&self) -> Totals {
        let mut totals = self.earlier;
        for shard in &self.shards {
            totals.add(shard);
            totals.staying += shard.values;
            totals.is_down |= shard.incarnation.is_none();
        }
        totals
    }

    fn describe(&self) -> String {
        let sum = |of: fn(&Progress) -> u64| self.shards.iter().map(of).sum::<u64>();
        let totals = self.totals();
        let mut text = format!("{totals}, {} left ({})", totals.staying, size(sum(|it| it.bytes)));
        for (count, noun) in [(sum(|it| it.pinned), "pinned copy"), (sum(|it| it.grants), "open grant")] {
            if count > 0 {
                text += &format!("; waiting for {}", plural(count, noun));
            }
        }
        if self.shards.iter().any(|it| !it.draining) {
            text += "; the node is not draining";
        } else if let Some(shard) = self.unfinished().find(|it| !it.blocked.is_empty()) {
            text += &format!("; {}", shard.blocked);
        } else if self.leases_end.is_some() {
            text += "; waiting for leases";
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_proto::v1::Ordinal;

    fn draining() -> Progress {
        Progress { draining: true, term: 1, incarnation: Some(Ordinal::default()), ..Progress::default() }
    }

    fn observe(watch: &mut Watch, second: u64, progress: Progress) -> Verdict {
        watch.observe(Duration::from_secs(second), Duration::from_secs(second), vec![progress])
    }

    #[test]
    fn the_wait_ends_after_the_last_value_grant_pin_and_lease() {
        let mut watch = Watch::new(Until::Unused);
        for (second, progress, verdict) in [
            (0, Progress::default(), Verdict::Wait),
            (1, Progress { values: 2, last: 1, settled: true, ..draining() }, Verdict::Wait),
            (2, Progress { values: 1, ..draining() }, Verdict::Wait),
            (3, draining(), Verdict::Wait),
            (4, Progress { grants: 1, ..draining() }, Verdict::Wait),
            (60, Progress { pinned: 1, ..draining() }, Verdict::Wait),
            (61, Progress { lease_ms: 5_000, ..draining() }, Verdict::Wait),
            (66, Progress { lease_ms: 5_000, ..draining() }, Verdict::Wait),
            (67, Progress { lease_ms: 5_000, values: 1, settled: true, ..draining() }, Verdict::Done),
        ] {
            assert_eq!(observe(&mut watch, second, progress), verdict, "{second}");
        }
    }

    #[test]
    fn only_a_lasting_obstacle_without_progress_fails_the_wait() {
        let blocked = |last, transient| Progress {
            values: last,
            last,
            settled: true,
            blocked: "why".to_owned(),
            transient,
            ..draining()
        };
        let mut watch = Watch::new(Until::Unused);
        for (second, progress, verdict) in [
            (0, blocked(9, true), Verdict::Wait),
            (44, blocked(9, true), Verdict::Wait),
            (50, blocked(8, false), Verdict::Wait),
            (55, blocked(8, false), Verdict::Blocked),
        ] {
            assert_eq!(observe(&mut watch, second, progress), verdict, "{second}");
        }
        let mut watch = Watch::new(Until::Moved);
        assert_eq!(observe(&mut watch, 0, blocked(9, true)), Verdict::Wait);
        assert_eq!(observe(&mut watch, 1, blocked(9, false)), Verdict::Done);
    }

    #[test]
    fn totals_outlast_a_leader_and_lost_memory_is_no_success() {
        let mut watch = Watch::new(Until::Unused);
        observe(&mut watch, 0, Progress { values: 9, last: 9, moved: 5, dropped: 1, ..draining() });
        observe(&mut watch, 1, Progress { values: 7, last: 7, moved: 2, term: 2, ..draining() });
        assert_eq!(watch.totals(), Totals { moved: 7, dropped: 1, staying: 7, is_partial: true, ..Totals::default() });
        assert_eq!(observe(&mut watch, 2, Progress { incarnation: None, term: 2, ..draining() }), Verdict::Lost(7));
        assert!(watch.totals().is_down);
    }
}

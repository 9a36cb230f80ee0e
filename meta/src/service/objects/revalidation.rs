//! Notices that another program has replaced an uploaded object whose pages the journals still have.
//!
//! A stat starts a *check*, which is one HEAD, at most once per `revalidate_after` and object. If the origin has another
//! object, the leader evicts the pages, and clients then read the origin. After any other result the pages go on
//! serving, so an object that was removed from the origin keeps its last copy.
//!
//! The stat waits for its check, so that even the first read after a change sees it. While an origin is *down*, no stat
//! waits, and the result serves the later ones.

use super::ObjectsService;
use crate::{
    calls::refusals,
    objects::{Access, Origins},
    replica::hosted::Hosted,
    shard::HostedShard,
};
use futures::future::join_all;
use parking_lot::Mutex;
use quarry_meta_state::{
    Shard,
    shard::objects::{ObjectCommand, ObjectRecord},
};
use quarry_proto::{refusal::Refusal, v1};
use quarry_wire::{
    ids::NamespaceId,
    object::{ObjectKey, UploadState},
    version::Version,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    sync::Arc,
    time::Duration,
};
use tokio::{
    sync::watch,
    task::JoinSet,
    time::{Instant, timeout_at},
};

/// An origin is down after a check that takes longer, or fails. This fits into one attempt of a client.
const WAIT_MAX: Duration = Duration::from_secs(2);
const CHECK_TIMEOUT: Duration = Duration::from_secs(30);
/// The most running checks of an origin. A check outlives its call, so the limits on calls do not bound them.
const RUNNING_MAX: usize = 512;
/// The same while it is down.
const RUNNING_DOWN_MAX: usize = 16;
/// The schedule keeps at least this many ended checks, and at most twice as many. A forgotten one is repeated early.
const REMEMBERED: usize = 1 << 17;

/// The checks of all shards that this node leads.
#[derive(Default)]
pub(crate) struct Revalidations {
    schedule: Arc<Mutex<Schedule>>,
    tasks: Mutex<JoinSet<()>>,
}

impl ObjectsService {
    /// Checks those of `keys` that the origin has not confirmed within `period`. Refuses a call that cannot wait.
    pub(super) async fn revalidate(
        &self,
        shard: &HostedShard,
        namespace: NamespaceId,
        keys: &[ObjectKey],
        period: Duration,
        deadline: Instant,
    ) -> Result<(), Refusal> {
        let log_now = shard.hosted.log_now()?;
        let records: Vec<_> = shard.hosted.read(|state| {
            let records = keys.iter().filter_map(|key| state.object(namespace, key));
            let is_cached = |it: &ObjectRecord| it.state() == Some(UploadState::Uploaded) && it.has_pages();
            // The upload counts as the first check.
            records.filter(|it| is_cached(it) && log_now.since(it.since) >= period).cloned().collect()
        });

        let Revalidations { schedule, tasks } = &self.revalidations;
        let now = Instant::now();
        let mut awaited = Vec::new();
        let mut lacks_room = false;
        for record in records {
            let version = record.id.version;
            let begun = schedule.lock().begin(namespace, version, period, now);
            awaited.extend(schedule.lock().awaited(namespace, version, now));
            lacks_room |= begun.is_err();
            let Ok(Some(done)) = begun else { continue };
            let (origins, replica, schedule) =
                (Arc::clone(&self.origins), Arc::clone(&shard.hosted), Arc::clone(schedule));
            let mut tasks = tasks.lock();
            while tasks.try_join_next().is_some() {}
            tasks.spawn(async move {
                let took = check(&origins, &replica, &record).await;
                schedule.lock().end(namespace, version, took);
                drop(done);
            });
        }

        let wait = |mut check: Check| async move {
            if timeout_at(check.began + WAIT_MAX, check.done.changed()).await.is_err() {
                schedule.lock().down.insert(namespace);
            }
        };
        // The rest of the time is for the reply, which names the cause.
        let until = deadline - deadline.saturating_duration_since(now) / 8;
        let checked = timeout_at(until, join_all(awaited.into_iter().map(wait))).await;
        let why = "the origin has not yet confirmed that the object is current";
        if checked.is_err() || lacks_room { Err(refusals::not_ready(why, refusals::RETRY)) } else { Ok(()) }
    }
}

/// Evicts the pages of `record` if the origin has another object. Returns the duration of the HEAD, unless it failed.
async fn check(origins: &Origins, replica: &Hosted<Shard>, record: &ObjectRecord) -> Option<Duration> {
    let id = &record.id;
    let began = Instant::now();
    let (_, reply) = Box::pin(origins.head(id, Access::Read, began + CHECK_TIMEOUT)).await.ok()?;
    let took = began.elapsed();
    if reply.object.is_some_and(|found| is_replaced(record, found)) {
        let evict = ObjectCommand::Evict(vec![id.clone()]);
        // After a failure, the next check tries again.
        if replica.propose(evict.into(), Instant::now() + CHECK_TIMEOUT).await.is_ok() {
            tracing::info!(namespace = %id.namespace, key = %id.key, version = %id.version, "pages dropped: the object was written anew in the origin");
        }
    }
    Some(took)
}

/// Whether `found` may differ from what the upload of `record` created. A change of the ETag alone keeps the pages.
fn is_replaced(record: &ObjectRecord, found: v1::OriginObject) -> bool {
    let version = found.version.and_then(|version| Version::try_from(version).ok());
    record.manifest.as_ref().is_some_and(|own| {
        let is_other = (version, found.checksum, found.length) != (Some(record.id.version), own.checksum, own.length);
        found.etag != own.etag && (is_other || found.is_rewritten)
    })
}

/// Decides which checks begin, and which ones a stat waits for. No I/O.
#[derive(Default)]
struct Schedule {
    running: BTreeMap<NamespaceId, BTreeMap<Version, Check>>,
    /// When the ended checks began. A full `recent` replaces `older`.
    recent: BTreeMap<(NamespaceId, Version), Instant>,
    older: BTreeMap<(NamespaceId, Version), Instant>,
    down: BTreeSet<NamespaceId>,
}

#[derive(Clone)]
struct Check {
    began: Instant,
    /// Closes when the check ends.
    done: watch::Receiver<()>,
}

/// A check is due, but too many are running. The client repeats its call.
#[derive(Debug)]
struct NoRoom;

impl Schedule {
    /// Begins a check if one is due. The caller drops the result after [`Self::end`].
    fn begin(
        &mut self,
        namespace: NamespaceId,
        version: Version,
        period: Duration,
        now: Instant,
    ) -> Result<Option<watch::Sender<()>>, NoRoom> {
        let last = self.recent.get(&(namespace, version)).or_else(|| self.older.get(&(namespace, version)));
        if last.is_some_and(|began| now.saturating_duration_since(*began) < period) {
            return Ok(None);
        }
        let running = self.running.entry(namespace).or_default();
        if running.contains_key(&version) || self.down.contains(&namespace) && running.len() >= RUNNING_DOWN_MAX {
            return Ok(None);
        }
        if running.len() >= RUNNING_MAX {
            return Err(NoRoom);
        }
        let (sender, done) = watch::channel(());
        running.insert(version, Check { began: now, done });
        Ok(Some(sender))
    }

    /// The running check that a stat waits for.
    fn awaited(&self, namespace: NamespaceId, version: Version, now: Instant) -> Option<Check> {
        let check = self.running.get(&namespace)?.get(&version)?;
        if self.down.contains(&namespace) || now >= check.began + WAIT_MAX { None } else { Some(check.clone()) }
    }

    /// Ends a check whose HEAD `took` this long, or failed.
    fn end(&mut self, namespace: NamespaceId, version: Version, took: Option<Duration>) {
        let check = self.running.get_mut(&namespace).and_then(|running| running.remove(&version));
        self.running.retain(|_, running| !running.is_empty());
        if self.recent.len() >= REMEMBERED {
            self.older = mem::take(&mut self.recent);
        }
        self.recent.insert((namespace, version), check.expect("each check ends once").began);
        if took.is_some_and(|took| took <= WAIT_MAX) {
            self.down.remove(&namespace);
        } else {
            self.down.insert(namespace);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_wire::version::HybridClock;

    const NAMESPACE: NamespaceId = NamespaceId(1);
    const PERIOD: Duration = Duration::from_secs(5);

    #[test]
    fn an_object_is_checked_once_per_period_and_no_stat_waits_for_an_origin_that_is_down() {
        let (mut schedule, version, mut now) = (Schedule::default(), Version::default(), Instant::now());
        // Each check is awaited if the one before it was answered in time.
        for (is_awaited, took) in [(true, Some(2 * WAIT_MAX)), (false, None), (false, Some(WAIT_MAX)), (true, None)] {
            assert!(schedule.begin(NAMESPACE, version, PERIOD, now).unwrap().is_some());
            assert!(schedule.begin(NAMESPACE, version, Duration::ZERO, now).unwrap().is_none(), "one check is running");
            assert_eq!(schedule.awaited(NAMESPACE, version, now).is_some(), is_awaited);
            assert!(schedule.awaited(NAMESPACE, version, now + WAIT_MAX).is_none());
            schedule.end(NAMESPACE, version, took);
            assert!(schedule.begin(NAMESPACE, version, PERIOD, now + PERIOD / 2).unwrap().is_none());
            now += PERIOD;
        }
    }

    #[test]
    fn a_call_that_finds_no_room_is_repeated_unless_the_origin_is_down() {
        let (mut schedule, now) = (Schedule::default(), Instant::now());
        let version = |number: usize| Version { clock: HybridClock(number as u64), ..Version::default() };
        let begin = |schedule: &mut Schedule, number| schedule.begin(NAMESPACE, version(number), PERIOD, now);
        assert!((0..RUNNING_MAX).all(|number| matches!(begin(&mut schedule, number), Ok(Some(_)))));
        assert!(begin(&mut schedule, RUNNING_MAX).is_err());
        schedule.end(NAMESPACE, version(0), Some(Duration::ZERO));
        assert!(matches!(begin(&mut schedule, RUNNING_MAX), Ok(Some(_))));
        schedule.end(NAMESPACE, version(1), None);
        assert!(matches!(begin(&mut schedule, RUNNING_MAX + 1), Ok(None)));
    }
}

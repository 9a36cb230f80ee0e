//! Finds the S3 stores that ignore `If-None-Match`, where a commit replaces another writer's object.
//!
//! A namespace uploads only after its store has passed a check. A namespace older than state version 9 is *exempt*: it
//! keeps uploading, and a failed check only raises a health warning. The results are not replicated: a meta node checks
//! each store again after a restart.

use super::{
    error::{Cause, OriginError},
    origins::{CALL_TIMEOUT, Origins, has_uploads},
};
use futures::{StreamExt as _, stream::FuturesUnordered};
use quarry_proto::{
    rpc,
    v1::{self, origin_failure::Kind},
};
use quarry_wire::{
    ids::NamespaceId,
    object::{OriginKind, OriginUrl},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};
use tokio::{
    sync::{Notify, watch},
    time::{Instant, sleep_until, timeout_at},
};

/// Interval of the search for exempt namespaces that have uploaded.
const POLL: Duration = Duration::from_secs(2);
/// How long a refusal stands. Each check writes to the store.
const REFUSED_FOR: Duration = Duration::from_secs(60);
/// The delay until an exempt namespace's store is checked again, after a verdict and after an error.
const RECHECK_AFTER_VERDICT: Duration = Duration::from_secs(3600);
const RECHECK_AFTER_ERROR: Duration = Duration::from_secs(60);
const REMEDY: &str = "use another store, or set objects.allow_overwrites on the meta nodes to accept that";

/// The checks of this meta node, by URL.
pub(super) struct CreateOnce {
    is_waived: bool,
    checks: watch::Sender<BTreeMap<String, Check>>,
    wake: Notify,
}

#[derive(Clone, Default)]
struct Check {
    phase: Phase,
    /// The last verdict: whether the store refuses to create an object twice.
    passed: Option<bool>,
    /// When the last check ended, and its error.
    ended: Option<(Instant, Option<OriginError>)>,
}

#[derive(Clone, Copy, PartialEq, Eq, Default)]
enum Phase {
    #[default]
    Idle,
    Requested,
    Running,
}

impl CreateOnce {
    pub(super) fn new(is_waived: bool) -> Self {
        Self { is_waived, checks: watch::Sender::default(), wake: Notify::new() }
    }

    /// Whether `url` needs no further check. Azure has the condition by definition, and a folder uses hard links.
    fn is_settled(&self, url: &OriginUrl) -> bool {
        self.is_waived || url.kind() != OriginKind::S3 || self.verdict(url) == Some(true)
    }

    /// Whether the store is known to refuse a request that would replace an object.
    pub(super) fn is_proven(&self, url: &OriginUrl) -> bool {
        url.kind() != OriginKind::S3 || self.verdict(url) == Some(true)
    }

    fn verdict(&self, url: &OriginUrl) -> Option<bool> {
        self.checks.borrow().get(&url.to_string())?.passed
    }

    /// Requests a check, unless the last one has ended more recently than the interval for its outcome.
    fn request(&self, url: &OriginUrl, after_verdict: Duration, after_error: Duration) {
        self.checks.send_modify(|checks| {
            let check = checks.entry(url.to_string()).or_default();
            let is_recent = check.ended.as_ref().is_some_and(|(at, error)| match error {
                Some(error) => error.cause != Cause::Unreachable && at.elapsed() < after_error,
                None => at.elapsed() < after_verdict,
            });
            if check.phase == Phase::Idle && !is_recent {
                check.phase = Phase::Requested;
                self.wake.notify_one();
            }
        });
    }

    /// Waits until the store has passed a check. A check that outlasts `deadline` counts as an outage of the store.
    pub(super) async fn require(&self, url: &OriginUrl, deadline: Instant) -> Result<(), OriginError> {
        if self.is_settled(url) {
            return Ok(());
        }
        let called = Instant::now();
        self.request(url, REFUSED_FOR, Duration::ZERO);
        let key = url.to_string();
        let mut checks = self.checks.subscribe();
        // Another caller may request the next check before this one sees the end of the last.
        let has_ended = |it: &Check| it.phase == Phase::Idle || it.ended.as_ref().is_some_and(|(at, _)| *at > called);
        let ended = async { Some(checks.wait_for(|all| has_ended(&all[&key])).await.ok()?[&key].clone()) };
        let check = timeout_at(deadline, ended).await.ok().flatten();
        self.refuse_if_failed(url)?;
        let Some(Check { ended: Some((_, error)), .. }) = check else {
            let why = format!("{url} has not answered the check of conditional writes yet");
            return Err(OriginError::new(Cause::Origin(Kind::Unavailable), why));
        };
        error.map_or(Ok(()), Err)
    }

    /// Fails if the store is known to replace objects.
    fn refuse_if_failed(&self, url: &OriginUrl) -> Result<(), OriginError> {
        if self.verdict(url) != Some(false) {
            return Ok(());
        }
        let why = format!("{url} ignores If-None-Match, so an upload could replace another writer's object: {REMEDY}");
        Err(OriginError::new(Cause::Origin(Kind::Refused), why))
    }
}

impl Origins {
    /// Runs the requested checks until dropped. They outlive their callers, whose deadlines may be shorter.
    pub(super) async fn check_stores(&self) {
        let CreateOnce { checks, wake, .. } = &self.create_once;
        let mut running = FuturesUnordered::new();
        let mut poll_at = Instant::now();
        loop {
            if poll_at <= Instant::now() {
                for (namespace, _, url) in self.exempt_namespaces() {
                    if has_uploads(&self.groups, namespace) {
                        self.create_once.request(&url, RECHECK_AFTER_VERDICT, RECHECK_AFTER_ERROR);
                    }
                }
                self.forget_unused_stores();
                poll_at = Instant::now() + POLL;
            }
            checks.send_modify(|checks| {
                for (url, check) in checks.iter_mut().filter(|(_, check)| check.phase == Phase::Requested) {
                    check.phase = Phase::Running;
                    running.push(self.check_store(url.clone()));
                }
            });
            tokio::select! {
                Some(()) = running.next() => {}
                () = wake.notified() => {}
                () = sleep_until(poll_at) => {}
            }
        }
    }

    /// Drops the old checks of stores that no namespace uses. A recent one may be for a namespace that is being created.
    fn forget_unused_stores(&self) {
        let in_use: BTreeSet<String> = self.groups.directory.read(|directory| {
            directory.object_policies().filter_map(|(_, policy)| Some(policy.origin.as_ref()?.to_string())).collect()
        });
        let is_recent = |check: &Check| check.ended.as_ref().is_none_or(|(at, _)| at.elapsed() < RECHECK_AFTER_VERDICT);
        self.create_once.checks.send_modify(|checks| {
            checks.retain(|url, check| in_use.contains(url) || check.phase != Phase::Idle || is_recent(check));
        });
    }

    /// One sentence for each namespace that uploads to a store which has failed its check.
    pub(crate) fn store_warnings(&self) -> Vec<String> {
        let failed =
            self.exempt_namespaces().into_iter().filter(|(_, _, url)| self.create_once.verdict(url) == Some(false));
        let risk = "which ignores If-None-Match, so an upload can replace another writer's object";
        failed.map(|(_, name, url)| format!("namespace {name} uploads to {url}, {risk}: {REMEDY}")).collect()
    }

    /// The namespaces that upload although their store has passed no check. Only the directory's leader lists them.
    fn exempt_namespaces(&self) -> Vec<(NamespaceId, String, OriginUrl)> {
        if self.groups.directory.leads().is_err() {
            return Vec::new();
        }
        let mut exempt: Vec<_> = self.groups.directory.read(|directory| {
            let policies = directory.object_policies().filter(|(id, _)| !directory.requires_create_once(*id));
            policies
                .filter_map(|(id, policy)| Some((id, directory.namespace(id)?.name.clone(), policy.origin.clone()?)))
                .collect()
        });
        exempt.retain(|(_, _, url)| !self.create_once.is_settled(url));
        exempt
    }

    async fn check_store(&self, url: String) {
        let result = self.probe(&url).await;
        self.create_once.checks.send_modify(|checks| {
            let check = checks.entry(url).or_default();
            check.phase = Phase::Idle;
            check.passed = result.as_ref().ok().copied().or(check.passed);
            check.ended = Some((Instant::now(), result.err()));
        });
    }

    /// Has one node after another check the store.
    async fn probe(&self, url: &str) -> Result<bool, OriginError> {
        let mut failure = None;
        for node in self.live_nodes() {
            let message = v1::CheckCreateOnceRequest { origin: url.to_owned() };
            let call = self.holders.call(node, rpc::check_create_once(&message), Instant::now() + CALL_TIMEOUT);
            match call.await {
                Ok(v1::CheckCreateOnceReply { failure: None, passed }) => return Ok(passed),
                Ok(v1::CheckCreateOnceReply { failure: Some(next), .. }) => {
                    // A refusal may come from one node's own credentials, so it needs a second opinion.
                    let is_second = matches!(failure, Some(OriginError { cause: Cause::Origin(_), .. }));
                    if is_second || next.kind() == Kind::Unavailable {
                        return Err(next.into());
                    }
                    failure = Some(next.into());
                }
                Err(error) => failure = failure.or_else(|| Some(OriginError::unreachable(node, &error))),
            }
        }
        let no_node = || OriginError::new(Cause::Unreachable, "no data node is available to contact the origin");
        Err(failure.unwrap_or_else(no_node))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_store_that_has_failed_is_checked_again_after_a_minute() {
        let (stores, url) = (CreateOnce::new(false), "s3://bucket/prefix".parse::<OriginUrl>().unwrap());
        let failed = Check { phase: Phase::Idle, passed: Some(false), ended: Some((Instant::now(), None)) };
        stores.checks.send_modify(|checks| drop(checks.insert(url.to_string(), failed)));
        for is_requested in [false, true] {
            assert!(stores.require(&url, Instant::now()).await.is_err());
            assert_eq!(stores.checks.borrow()[&url.to_string()].phase == Phase::Requested, is_requested);
            tokio::time::advance(REFUSED_FOR).await;
        }
    }
}

//! Drives one offer dialogue ([`crate::durable::offer`]) per shard, and routes the journal's events to them.
//!
//! A *dialogue* is the state machine that decides which pages to offer or report as lost to a shard, and which to
//! forget on its orders. This file does the I/O for it.
//!
//! The dialogues belong to a *session*, which lasts while all regions keep their recorded incarnations. Events between
//! two sessions are discarded, because the next session begins with an inventory.

use crate::{
    durable::{
        offer::{Dialogue, PageIndex, Reply, Report, Step},
        positions::Positions,
    },
    journal::Journal,
    membership::sync::ClusterSync,
    memory::store::Store,
};
use futures::future::join_all;
use parking_lot::Mutex;
use quarry_proto::{rpc, v1};
use quarry_wire::{
    ids::{FeedNumber, Incarnation, NodeId, ShardId},
    page::{Content, Page, PageName},
};
use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};
use tokio::{
    sync::Notify,
    time::{Instant, timeout, timeout_at},
};
use tokio_util::sync::CancellationToken;

/// Timeout of one report, including the leader search.
const REPORT_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout of the request for the shard count. After a failure, the next heartbeat reply provides it.
const DESCRIBE_TIMEOUT: Duration = Duration::from_millis(500);

/// Reports the journal's pages to their shards and carries out their orders.
pub(crate) struct Reporter {
    node: NodeId,
    journal: Journal,
    store: Arc<Store>,
    cluster: Arc<ClusterSync>,
    pub(crate) positions: Arc<Positions>,
    session: Mutex<Option<Arc<Session>>>,
    /// The sequence number of the last request.
    sequence: AtomicU64,
    /// The journal's count of damaged records when they were last reported.
    damage_reported: AtomicU64,
}

/// The facts that are constant during a session.
#[derive(PartialEq, Eq)]
struct Scope {
    /// By region index.
    incarnations: Vec<Incarnation>,
    shards: u32,
}

struct Session {
    scope: Scope,
    /// A shard that has applied the feed up to here knows all the incarnations.
    seen: FeedNumber,
    /// In shard order.
    dialogues: Vec<SharedDialogue>,
    ended: CancellationToken,
}

struct SharedDialogue {
    shard: ShardId,
    state: Mutex<Dialogue>,
    /// Wakes the driver after an event.
    wake: Notify,
    /// Signals each step of the driver.
    stepped: Notify,
}

impl Reporter {
    pub(crate) fn new(
        node: NodeId,
        journal: Journal,
        store: Arc<Store>,
        cluster: Arc<ClusterSync>,
        positions: Arc<Positions>,
    ) -> Self {
        let (session, sequence, damage_reported) = Default::default();
        Self { node, journal, store, cluster, positions, session, sequence, damage_reported }
    }

    /// Sends a report to each of `shards`.
    pub(crate) fn prompt(&self, shards: &[u32]) {
        let Some(session) = self.session() else { return };
        for dialogue in session.dialogues.iter().filter(|dialogue| shards.contains(&dialogue.shard.0)) {
            dialogue.update(Dialogue::prompt);
        }
    }

    /// Offers written pages after a short wait.
    pub(super) fn journaled(&self, names: Vec<PageName>) {
        let at = self.store.now();
        self.route(names, |dialogue, name| dialogue.journaled(at, name));
    }

    /// Offers repaired pages now. Returns whether the shard answered before `deadline`.
    pub(super) async fn repaired(&self, names: Vec<PageName>, deadline: Instant) -> bool {
        let Some(session) = self.route(names.clone(), Dialogue::repaired) else { return false };
        let answered = session.ended.run_until_cancelled(async {
            for name in &names {
                session.dialogue_of(name).wait_for_answer(name).await;
            }
        });
        matches!(timeout_at(deadline, answered).await, Ok(Some(())))
    }

    /// Reports a page that its shard lists but the journal lacks.
    pub(crate) fn missing(&self, name: PageName) {
        self.route(vec![name], Dialogue::dropped);
    }

    /// Reports the damaged pages, if the journal has found more since the last call.
    pub(crate) fn check_damage(&self) {
        let records = self.journal.status().damaged;
        if self.damage_reported.fetch_max(records, Ordering::Relaxed) < records {
            tracing::error!(
                records,
                "the journal has damaged records, their pages are dropped; check this node's disk"
            );
            self.report_damaged();
        }
    }

    /// Runs one session after another and stores the positions, until cancelled.
    pub(crate) async fn run(self: Arc<Self>) {
        tokio::join!(self.run_sessions(), Arc::clone(&self.positions).run());
    }

    async fn run_sessions(&self) {
        loop {
            self.wait_for(|| self.store.lock().registered()).await;
            if self.scope().is_none() && self.has_history() {
                self.fetch_shard_count().await;
            }
            let (scope, seen) = self.wait_for(|| self.scope()).await;
            self.run_session(Arc::new(Session::new(scope, seen))).await;
        }
    }

    async fn run_session(&self, session: Arc<Session>) {
        // Install the session before examining the journal, so that no page is missed in between.
        *self.session.lock() = Some(Arc::clone(&session));
        if self.has_history() {
            session.dialogues.iter().for_each(|dialogue| dialogue.update(Dialogue::prompt));
        }
        self.report_damaged();
        let end = async {
            self.wait_for(|| self.scope().is_none_or(|(scope, _)| scope != session.scope).then_some(())).await;
            *self.session.lock() = None;
            session.ended.cancel();
        };
        tokio::join!(end, join_all(session.dialogues.iter().map(|dialogue| self.drive(&session, dialogue))));
    }

    /// Carries out the steps of one dialogue until the session ends.
    async fn drive(&self, session: &Session, dialogue: &SharedDialogue) {
        let SharedDialogue { shard, state, wake, stepped } = dialogue;
        let mut last_error = None;
        while !session.ended.is_cancelled() {
            let step = state.lock().step(self.store.now(), &self.journal);
            stepped.notify_waiters();
            match step {
                Step::Report(report) => {
                    let reply = session.ended.run_until_cancelled(self.send(session, *shard, &report));
                    let Some(reply) = reply.await else { return };
                    if let Err(error) = &reply
                        && last_error.as_ref() != Some(error)
                    {
                        tracing::warn!(shard = shard.0, error, "page report failed, retrying");
                    }
                    last_error = reply.as_ref().err().cloned();
                    match reply {
                        Ok(reply) => state.lock().answered(self.store.now(), *report, reply),
                        Err(_) => state.lock().unanswered(self.store.now()),
                    }
                }
                // This wait has no deadline: a later inventory must not offer a page that is about to be forgotten.
                Step::Forget(names) => match self.journal.forget(names.clone()).await {
                    Ok(()) => state.lock().forgot(names),
                    Err(error) => tracing::debug!(shard = shard.0, %error, "pages not forgotten"),
                },
                Step::Wait(until) => {
                    let pause = until.map_or(Duration::MAX, |until| until.since(self.store.now()));
                    session.ended.run_until_cancelled(timeout(pause, wake.notified())).await;
                }
            }
        }
    }

    /// Sends a report to the shard's leader. Each attempt has a new sequence number.
    async fn send(&self, session: &Session, shard: ShardId, report: &Report) -> Result<Reply, String> {
        let metas = self.cluster.metas();
        let call = metas.try_leader(shard.0, Instant::now() + REPORT_TIMEOUT, |address, deadline| {
            let request = v1::ReportPagesRequest {
                shard: shard.0,
                node: self.node.0,
                // The incarnation of the first region stands for the journal.
                incarnation: Some(session.scope.incarnations[0].into()),
                seen: Some(session.seen.into()),
                sequence: self.sequence.fetch_add(1, Ordering::Relaxed) + 1,
                inventory: report.inventory.into(),
                offered: report.offered.iter().map(Into::into).collect(),
                forgotten: report.forgotten.iter().map(Into::into).collect(),
                dropped: report.dropped.iter().map(Into::into).collect(),
                position: self.positions.get(shard),
            };
            let link = metas.link(&address);
            Box::pin(async move { link?.call(rpc::report_pages(&request), deadline).await })
        });
        let mut reply = call.await.map_err(|error| error.to_string())?;
        if let Some(position) = reply.position.take() {
            self.positions.replace(position);
        }
        parse_reply(reply)
    }

    /// Whether the journal has pages, or an earlier session may have left an inventory unfinished.
    fn has_history(&self) -> bool {
        self.journal.status().pages > 0 || self.sequence.load(Ordering::Relaxed) > 0
    }

    /// The scope and feed number for a session, if all regions are recorded in the generation of the known shard count.
    fn scope(&self) -> Option<(Scope, FeedNumber)> {
        let (incarnations, seen) = self.store.lock().registered()?;
        let (generation, shards) = (*self.cluster.shard_count().borrow())?;
        let is_current = incarnations.iter().all(|incarnation| incarnation.0.generation == generation);
        is_current.then_some((Scope { incarnations, shards }, seen))
    }

    /// Asks a meta node for the number of shards, so that a restarted node need not wait for its next heartbeat.
    async fn fetch_shard_count(&self) {
        if let Ok(description) = self.cluster.metas().describe(Instant::now() + DESCRIBE_TIMEOUT).await {
            self.cluster.apply_description(description);
        }
    }

    /// Repeats `check` after each change of the registration or the shard count, until it returns a value.
    async fn wait_for<T>(&self, check: impl Fn() -> Option<T>) -> T {
        let mut registration = self.store.registration().subscribe();
        let mut shard_count = self.cluster.shard_count();
        loop {
            if let Some(value) = check() {
                return value;
            }
            tokio::select! {
                _ = registration.changed() => {}
                _ = shard_count.changed() => {}
            }
        }
    }

    fn report_damaged(&self) {
        self.route(self.journal.damaged(usize::MAX), Dialogue::dropped);
    }

    /// Passes each page to the dialogue with its shard. Returns the session that received them.
    fn route(&self, names: Vec<PageName>, event: impl Fn(&mut Dialogue, PageName)) -> Option<Arc<Session>> {
        let session = self.session()?;
        for name in names {
            session.dialogue_of(&name).update(|dialogue| event(dialogue, name));
        }
        Some(session)
    }

    fn session(&self) -> Option<Arc<Session>> {
        self.session.lock().clone()
    }
}

impl Session {
    fn new(scope: Scope, seen: FeedNumber) -> Self {
        let dialogue = |shard| SharedDialogue {
            shard,
            state: Mutex::new(Dialogue::new(shard, scope.shards)),
            wake: Notify::new(),
            stepped: Notify::new(),
        };
        let dialogues = (1..=scope.shards).map(ShardId).map(dialogue).collect();
        Self { scope, seen, dialogues, ended: CancellationToken::new() }
    }

    fn dialogue_of(&self, name: &PageName) -> &SharedDialogue {
        &self.dialogues[name.key.shard(name.namespace, self.scope.shards).0 as usize - 1]
    }
}

impl SharedDialogue {
    fn update(&self, event: impl FnOnce(&mut Dialogue)) {
        event(&mut self.state.lock());
        self.wake.notify_one();
    }

    async fn wait_for_answer(&self, name: &PageName) {
        loop {
            let stepped = self.stepped.notified();
            if !self.state.lock().awaits_answer(name) {
                return;
            }
            stepped.await;
        }
    }
}

impl PageIndex for Journal {
    fn content(&self, name: &PageName) -> Option<Content> {
        Self::content(self, name)
    }

    fn pages(&self, after: Option<&PageName>, limit: usize) -> Vec<Page> {
        Self::pages(self, after, limit)
    }
}

fn parse_reply(reply: v1::ReportPagesReply) -> Result<Reply, String> {
    if reply.stale {
        return Err("the shard ignored the report as stale".to_owned());
    }
    let verdicts = reply.verdicts().collect();
    let orders: Result<_, _> = reply.orders.into_iter().map(PageName::try_from).collect();
    Ok(Reply { verdicts, orders: orders.map_err(|error| error.to_string())?, inventory_due: reply.inventory_due })
}

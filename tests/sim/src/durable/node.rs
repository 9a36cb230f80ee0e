//! A data node without memory, gRPC or signatures. It drives the production journal and offer dialogues.

use super::{store::Store, values::shard_of};
use crate::{
    client::Client,
    meta::Meta,
    run::{REGION_BYTES, propose_to_directory},
    scenario::Mutant,
    world::{SHARDS, World},
};
use quarry_datanode::{
    claims::NodeTime,
    journal::Contents,
    offer::{self, Dialogue, Inventory, PageIndex, Reply, Step},
};
use quarry_meta_state::{
    Shard,
    directory::{DirectoryCommand, DirectoryOutcome},
    shard::{
        ShardCommand,
        durable::{DurableCommand, InventoryStep, MovedPages, Position, Report, Testimony, Verdict},
    },
};
use quarry_proto::refusal::Refusal;
use quarry_raft::sim;
use quarry_wire::{
    ids::{Incarnation, NodeId, RegionId, RegionIndex, ShardId},
    page::{Content, Page, PageName},
};
use std::{
    cell::{Cell, RefCell, RefMut},
    collections::BTreeMap,
    rc::Rc,
    sync::Arc,
    time::Duration,
};
use tokio::{
    task::spawn_local,
    time::{Instant, sleep},
};
use tokio_util::sync::CancellationToken;

const POLL: Duration = Duration::from_millis(100);
const HEARTBEAT: Duration = Duration::from_secs(1);

pub(super) struct DataNode {
    pub(super) id: NodeId,
    pub(super) store: RefCell<Store>,
    /// Whether messages of this node may be lost, late or duplicated.
    pub(super) is_flaky: Cell<bool>,
    /// The leaders' knowledge of moves to this node: the source of each new page.
    pub(super) move_sources: RefCell<BTreeMap<PageName, NodeId>>,
    world: Rc<World>,
    /// The last position received from each shard. It survives restarts.
    positions: RefCell<BTreeMap<ShardId, Position>>,
    session: RefCell<Option<Rc<Session>>>,
}

/// The state of one incarnation. It ends when the process stops or learns that it was declared dead.
struct Session {
    incarnation: Incarnation,
    contents: Arc<Contents>,
    dialogues: BTreeMap<ShardId, RefCell<Dialogue>>,
    sequence: Cell<u64>,
    ended: CancellationToken,
}

impl DataNode {
    pub(super) fn start(id: NodeId, world: &Rc<World>, encrypts: bool) -> Rc<Self> {
        let mut store = Store::new(id, Arc::clone(&world.checks), encrypts);
        store.start();
        let node = Rc::new(Self {
            id,
            store: store.into(),
            is_flaky: true.into(),
            move_sources: RefCell::default(),
            world: Rc::clone(world),
            positions: RefCell::default(),
            session: None.into(),
        });
        spawn_local(Rc::clone(&node).run_sessions());
        node
    }

    /// The free journal bytes, if the node is registered.
    pub(super) fn free_bytes(&self) -> Option<u64> {
        self.session().map(|session| session.contents.status().free_bytes)
    }

    /// Delays one message to or from this node. Returns `None` if it is lost.
    pub(super) async fn transmit(&self) -> Option<()> {
        let most = if self.has_glitch(30) { 3_000 } else { 10 };
        sleep(sim::between(Duration::ZERO, Duration::from_millis(most))).await;
        (!self.has_glitch(10)).then_some(())
    }

    /// Journals a page under a write grant for `incarnation`. `Some` stands for the attestation.
    pub(super) fn confirm(&self, incarnation: Incarnation, page: &Page, payload: &[u8]) -> Option<()> {
        let session = self.journal(incarnation, page, payload)?;
        session.dialogue(shard_of(&page.name)).journaled(now(), page.name.clone());
        if self.world.mutant() == Some(Mutant::NewerPageDisplaces) {
            let names = session.pages(None, usize::MAX).into_iter().map(|held| held.name);
            let older: Vec<_> = names.filter(|it| it.key == page.name.key && it.version < page.name.version).collect();
            self.store.borrow_mut().forget(&older);
        }
        Some(())
    }

    /// Journals and offers a page under a repair grant.
    pub(super) fn repair(&self, incarnation: Incarnation, page: &Page, payload: &[u8]) -> Option<()> {
        self.journal(incarnation, page, payload)?.dialogue(shard_of(&page.name)).repaired(page.name.clone());
        Some(())
    }

    /// Reads a page for a client.
    pub(super) fn read(&self, name: &PageName) -> Option<Vec<u8>> {
        Some(self.session()?.contents.read(name).ok()??.1.to_vec())
    }

    /// Reads a page for a load or a repair, and reports it if it is missing.
    pub(super) fn fetch(&self, name: &PageName) -> Option<Vec<u8>> {
        let session = self.session()?;
        let payload = self.read(name);
        if payload.is_none() {
            self.report_dropped(&session, name.clone());
        }
        payload
    }

    fn position(&self, shard: ShardId) -> Option<Position> {
        if self.world.mutant() == Some(Mutant::NoPositions) {
            return None;
        }
        self.positions.borrow().get(&shard).copied()
    }

    fn has_glitch(&self, per_mille: u64) -> bool {
        self.is_flaky.get() && sim::chance(per_mille)
    }

    fn session(&self) -> Option<Rc<Session>> {
        self.session.borrow().clone().filter(|session| !session.ended.is_cancelled())
    }

    fn journal(&self, incarnation: Incarnation, page: &Page, payload: &[u8]) -> Option<Rc<Session>> {
        let session = self.session().filter(|session| session.incarnation == incarnation)?;
        self.store.borrow_mut().append(page, payload).then_some(session)
    }

    fn report_dropped(&self, session: &Session, name: PageName) {
        if self.world.mutant() != Some(Mutant::LostPageCounted) {
            session.dialogue(shard_of(&name)).dropped(name);
        }
    }

    async fn run_sessions(self: Rc<Self>) {
        loop {
            let ended = self.store.borrow().lifetime();
            if let Some(Some(session)) = ended.run_until_cancelled(self.register(&ended)).await {
                self.session.replace(Some(Rc::clone(&session)));
                session.spawn(Rc::clone(&self).maintain(Rc::clone(&session)));
                for shard in World::shards() {
                    session.dialogue(shard).prompt();
                    session.spawn(Rc::clone(&self).send_heartbeats(Rc::clone(&session), shard));
                    session.spawn(Rc::clone(&self).drive_dialogue(Rc::clone(&session), shard));
                }
                ended.cancelled().await;
            }
            sleep(POLL).await;
        }
    }

    async fn register(&self, ended: &CancellationToken) -> Option<Rc<Session>> {
        let node = self.id;
        let contents = self.store.borrow().contents()?;
        let is_admitted = self.store.borrow().is_replacement || self.world.mutant() == Some(Mutant::EmptyFolderJoins);
        if contents.status().is_blank && !is_admitted && self.lacks_pages().await? {
            self.world.checks.count("waited for the disk");
            return None;
        }
        if ended.is_cancelled() {
            return None;
        }
        self.store.borrow_mut().keep_folder();
        let command = DirectoryCommand::RegisterRegion {
            node,
            index: RegionIndex(0),
            bytes: REGION_BYTES,
            life: sim::draw().into(),
        };
        let Ok(DirectoryOutcome::Region(Ok(incarnation))) = propose_to_directory(&self.world, command).await else {
            return None;
        };
        sim::note(format_args!("{node} is registered in {incarnation}"));
        let dialogues = World::shards().map(|shard| (shard, Dialogue::new(shard, SHARDS).into())).collect();
        Some(Rc::new(Session { incarnation, contents, dialogues, sequence: Cell::new(0), ended: ended.clone() }))
    }

    /// Whether a shard expects pages in this blank journal, as the directory's leader checks. `None` without a reply.
    async fn lacks_pages(&self) -> Option<bool> {
        let node = self.id;
        let lacks = move |state: &Shard| state.pages_expected_on(node).pages + state.open_writes_on(node) > 0;
        for shard in World::shards() {
            let read = |meta: Meta, deadline| async move {
                // After this entry, the replica has applied all earlier ones.
                meta.propose_to_shard(shard, ShardCommand::Durable(DurableCommand::Enable), deadline).await?;
                Ok(meta.read_shard(shard, lacks))
            };
            if Client::internal(&self.world).call_with_retry(shard, read).await?.ok()? {
                return Some(true);
            }
        }
        Some(false)
    }

    /// Runs the journal's background work and reports new damage.
    async fn maintain(self: Rc<Self>, session: Rc<Session>) {
        let mut reported = None;
        loop {
            let damaged = session.contents.status().damaged;
            if reported.replace(damaged) != Some(damaged) {
                session.contents.damaged(usize::MAX).into_iter().for_each(|name| self.report_dropped(&session, name));
            }
            self.store.borrow_mut().maintain();
            sleep(POLL).await;
        }
    }

    /// Learns from any replica, however stale, whether the incarnation has ended or the shard awaits a report.
    async fn send_heartbeats(self: Rc<Self>, session: Rc<Session>, shard: ShardId) {
        let node = self.id;
        let own = session.incarnation;
        let read = move |state: &Shard, held: Option<Position>| {
            let region = state.region(RegionId { node, index: RegionIndex(0) });
            let has_ended = region.is_some_and(|it| it.incarnation > own || (it.incarnation == own && !it.up));
            let is_behind = held.is_some_and(|held| state.awaits_position(node, held));
            let awaits_report = is_behind || state.is_inventory_due(node) || state.orders(node).next().is_some();
            (has_ended, awaits_report)
        };
        loop {
            sleep(HEARTBEAT).await;
            let held = self.position(shard);
            match self
                .world
                .call(self.world.any_node(), |meta, _| async move { Ok(meta.read_shard(shard, |it| read(it, held))) })
                .await
            {
                Ok((true, _)) => return session.ended.cancel(),
                Ok((_, true)) => session.dialogue(shard).prompt(),
                Ok(_) | Err(_) => {}
            }
        }
    }

    async fn drive_dialogue(self: Rc<Self>, session: Rc<Session>, shard: ShardId) {
        let mut client = Client::internal(&self.world);
        while !session.ended.is_cancelled() {
            let step = session.dialogue(shard).step(now(), &*session);
            match step {
                Step::Report(report) => match self.send(&mut client, &session, shard, &report).await {
                    Some(reply) => session.dialogue(shard).answered(now(), *report, reply),
                    None => session.dialogue(shard).unanswered(now()),
                },
                Step::Forget(names) => {
                    if self.store.borrow_mut().forget(&names) {
                        session.dialogue(shard).forgot(names);
                    }
                }
                Step::Wait(_) => sleep(POLL).await,
            }
        }
    }

    async fn send(
        &self,
        client: &mut Client,
        session: &Session,
        shard: ShardId,
        report: &offer::Report,
    ) -> Option<Reply> {
        self.transmit().await?;
        let held = self.position(shard);
        let attempt = |meta, deadline| {
            let request = session.request(self.id, report);
            let mut moves = MovedPages::command(&request, |name| self.move_sources.borrow().get(name).copied());
            // A new leader does not know the moves of its predecessor.
            if moves.is_some() && self.has_glitch(100) {
                moves = None;
            }
            let is_late = self.has_glitch(100);
            if is_late {
                spawn_local(deliver_late(Rc::clone(&self.world), shard, request.clone(), moves.clone(), held));
            }
            let is_only_late = is_late && sim::chance(500);
            async move { if is_only_late { Ok(None) } else { answer(meta, shard, request, moves, held, deadline).await } }
        };
        let reply = client.call_with_retry(shard, attempt).await?.ok()?;
        let (reply, position) = self.transmit().await.and(reply)?;
        self.positions.borrow_mut().extend(position.map(|it| (shard, it)));
        Some(reply)
    }
}

impl Session {
    fn dialogue(&self, shard: ShardId) -> RefMut<'_, Dialogue> {
        self.dialogues[&shard].borrow_mut()
    }

    /// Starts a task that takes no step after the session's end.
    fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        let ended = self.ended.clone();
        spawn_local(async move {
            tokio::select! {
                biased;
                () = ended.cancelled() => {}
                () = task => {}
            }
        });
    }

    fn request(&self, node: NodeId, report: &offer::Report) -> Report {
        self.sequence.set(self.sequence.get() + 1);
        let offer::Report { inventory, offered, forgotten, dropped, .. } = report.clone();
        let inventory = match inventory {
            Inventory::None => None,
            Inventory::Begin => Some(InventoryStep::Begin),
            Inventory::End => Some(InventoryStep::End),
        };
        Report {
            node,
            incarnation: self.incarnation,
            sequence: self.sequence.get(),
            inventory,
            offered,
            forgotten,
            dropped,
        }
    }
}

impl PageIndex for Session {
    fn content(&self, name: &PageName) -> Option<Content> {
        self.contents.content(name)
    }

    fn pages(&self, after: Option<&PageName>, limit: usize) -> Vec<Page> {
        self.contents.pages(after, limit)
    }
}

fn now() -> NodeTime {
    NodeTime(sim::now())
}

/// The leader's reply and the node's next position; `None` if the report is stale.
async fn answer(
    meta: Meta,
    shard: ShardId,
    report: Report,
    moves: Option<ShardCommand>,
    held: Option<Position>,
    deadline: Instant,
) -> Result<Option<(Reply, Option<Position>)>, Refusal> {
    let node = report.node;
    if let Some(command) = moves {
        meta.propose_to_shard(shard, command, deadline).await?;
    }
    let testimony = held.map(|position| Testimony { node, position, names: BTreeMap::new(), stray: None });
    let Ok(verdicts) = meta.report(shard, report, testimony, deadline).await? else { return Ok(None) };
    let verdicts = verdicts.into_iter().map(|verdict| match verdict {
        Verdict::Keep => offer::Verdict::Keep,
        Verdict::Forget => offer::Verdict::Forget,
        Verdict::Undecided => offer::Verdict::Undecided,
    });
    Ok(Some(meta.read_shard(shard, |state| {
        (
            Reply {
                verdicts: verdicts.collect(),
                orders: state.orders(node).cloned().collect(),
                inventory_due: state.is_inventory_due(node),
            },
            state.next_position(node, held),
        )
    })))
}

/// Delivers a report whose sender no longer waits for the reply, and may have restarted.
async fn deliver_late(
    world: Rc<World>,
    shard: ShardId,
    report: Report,
    moves: Option<ShardCommand>,
    held: Option<Position>,
) {
    sleep(sim::between(Duration::ZERO, Duration::from_secs(3))).await;
    world.checks.count("late report");
    Client::internal(&world)
        .call_with_retry(shard, |meta, deadline| answer(meta, shard, report.clone(), moves.clone(), held, deadline))
        .await;
}

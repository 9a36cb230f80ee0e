//! Decides what a data node reports to one shard about the pages in its journal, and which pages it forgets on the
//! shard's orders. It uses no I/O and no clock: `durable/reporter.rs` carries out each step. The parent module lists
//! the rules that both must keep.
//!
//! A report has three kinds of *statements*: offers, acknowledgements of forgotten pages, and pages that were found
//! damaged or missing (*dropped*). The shard answers each offer with a *verdict*: keep, forget, or undecided, in which
//! case the page is offered again. An *order* tells the node to forget a page. The shard ignores a *stale* report,
//! whose incarnation or sequence number is not current.

use super::{Inventory, Verdict};
use crate::memory::claims::NodeTime;
use quarry_wire::{
    backoff::Backoff,
    ids::ShardId,
    limits::{PAGE_BYTES, REPORT_BYTES_MAX},
    page::{Content, Page, PageName},
};
use std::{
    collections::{BTreeSet, VecDeque},
    time::Duration,
};

/// Minimum wait of a new or undecided page. Its commit usually arrives first, so the offer needs no log entry.
const OFFER_AFTER_MIN: Duration = Duration::from_secs(1);
/// The wait after which a page causes a report. The difference to the minimum batches the offers.
pub(super) const OFFER_AFTER_MAX: Duration = Duration::from_millis(1500);
/// Maximum waiting pages. Further pages are left to an inventory.
pub(super) const WAITING_MAX: usize = 1 << 18;
pub(super) const INVENTORY_INTERVAL: Duration = Duration::from_secs(24 * 3600);
/// Pages per read of the journal's index, and reads per report. They bound the work of one step.
const SCAN_PAGES: usize = 256;
const SCANS_MAX: usize = 32;
/// The pauses after unanswered reports.
pub(super) const BACKOFF: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_secs(1));

/// The synced, intact pages of a journal, of all shards.
pub trait PageIndex {
    /// The content of a page, if the journal holds it.
    fn content(&self, name: &PageName) -> Option<Content>;
    /// Up to `limit` pages in name order, starting behind `after`. Empty only at the end.
    fn pages(&self, after: Option<&PageName>, limit: usize) -> Vec<Page>;
}

/// The caller's next task.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Step {
    /// Send the report, then call [`Dialogue::answered`] or [`Dialogue::unanswered`].
    Report(Box<Report>),
    /// Forget the pages, and call [`Dialogue::forgot`] once that is synced. A failure needs no call, because the shard
    /// repeats its orders.
    Forget(Vec<PageName>),
    /// Wait for the next event, or until the given time.
    Wait(Option<NodeTime>),
}

/// The statements of one request. They fit in [`REPORT_BYTES_MAX`].
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Report {
    /// Whether the report begins or ends an inventory.
    pub inventory: Inventory,
    /// Pages that the journal holds.
    pub offered: Vec<Page>,
    /// Orders that were carried out and synced.
    pub forgotten: Vec<PageName>,
    /// Pages found damaged or missing.
    pub dropped: Vec<PageName>,
    /// The number of waiting pages that the report covers.
    waiting: usize,
    /// The last page that the inventory has examined.
    cursor: Option<PageName>,
}

/// The shard's answer to a report that was not stale.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Reply {
    /// One verdict per offered page.
    pub verdicts: Vec<Verdict>,
    /// Some of the pages that the node must forget.
    pub orders: Vec<PageName>,
    /// Whether the node must begin an inventory.
    pub inventory_due: bool,
}

/// The progress of the inventory.
#[derive(Clone, PartialEq, Eq, Debug)]
enum Phase {
    /// No event has occurred yet. A node without durable values stays here and sends no reports.
    Dormant,
    Due,
    Running {
        cursor: Option<PageName>,
    },
    Done {
        next: NodeTime,
    },
}

/// The dialogue with one shard, for one set of region incarnations.
#[derive(Clone, Debug)]
pub struct Dialogue {
    shard: ShardId,
    shards: u32,
    phase: Phase,
    /// Whether a report is due even if it is empty.
    prompted: bool,
    /// New and undecided pages with the start of their wait, oldest first.
    pub(super) waiting: VecDeque<(NodeTime, PageName)>,
    /// Whether `waiting` has rejected a page since the last inventory began.
    overflowed: bool,
    /// Pages to offer without a wait.
    urgent: BTreeSet<PageName>,
    dropped: BTreeSet<PageName>,
    /// Pages to forget.
    orders: BTreeSet<PageName>,
    /// Orders to acknowledge.
    forgotten: BTreeSet<PageName>,
    backoff: Duration,
    /// No report is sent before this time.
    retry_at: NodeTime,
}

impl Dialogue {
    /// Creates a dialogue with `shard`, which is one of `shards`. It is silent until its first event and then begins
    /// with an inventory. The caller must [`prompt`](Self::prompt) it if the journal has pages.
    #[must_use]
    pub fn new(shard: ShardId, shards: u32) -> Self {
        Self {
            shard,
            shards,
            phase: Phase::Dormant,
            prompted: false,
            waiting: VecDeque::new(),
            overflowed: false,
            urgent: BTreeSet::new(),
            dropped: BTreeSet::new(),
            orders: BTreeSet::new(),
            forgotten: BTreeSet::new(),
            backoff: BACKOFF.first,
            retry_at: NodeTime::default(),
        }
    }

    /// Requests a report, for example because a heartbeat reply named the shard.
    pub const fn prompt(&mut self) {
        self.prompted = true;
    }

    /// Schedules the offer of a page that was synced under a write grant.
    pub fn journaled(&mut self, at: NodeTime, name: PageName) {
        if self.waiting.len() < WAITING_MAX {
            self.waiting.push_back((at, name));
        } else {
            self.overflowed = true;
        }
    }

    /// Schedules the immediate offer of a page that was synced under a repair grant.
    pub fn repaired(&mut self, name: PageName) {
        self.urgent.insert(name);
    }

    /// Whether the offer of a repaired page is still unanswered.
    #[must_use]
    pub fn awaits_answer(&self, name: &PageName) -> bool {
        self.urgent.contains(name)
    }

    /// Schedules the report of a damaged or missing page. The page is forgotten afterwards.
    pub fn dropped(&mut self, name: PageName) {
        self.dropped.insert(name);
    }

    /// Decides the next step.
    pub fn step(&mut self, at: NodeTime, index: &impl PageIndex) -> Step {
        if !self.orders.is_empty() {
            return Step::Forget(std::mem::take(&mut self.orders).into_iter().collect());
        }
        self.urgent.retain(|name| index.content(name).is_some());
        match self.report_due(at).map(|due| due.max(self.retry_at)) {
            Some(due) if due <= at => Step::Report(Box::new(self.build_report(at, index))),
            later => Step::Wait(later),
        }
    }

    /// Completes a [`Step::Forget`].
    pub fn forgot(&mut self, names: Vec<PageName>) {
        self.forgotten.extend(names);
    }

    /// Completes a [`Step::Report`] that failed, timed out or was stale.
    pub fn unanswered(&mut self, at: NodeTime) {
        self.prompted = true;
        self.retry_at = at.after(self.backoff);
        self.backoff = BACKOFF.after(self.backoff);
    }

    /// Completes a [`Step::Report`] with the shard's reply.
    pub fn answered(&mut self, at: NodeTime, report: Report, reply: Reply) {
        // A shard that still asks for an inventory has not accepted this report as the beginning of one.
        let is_begin_void = report.inventory == Inventory::Begin && reply.inventory_due;
        if is_begin_void || reply.verdicts.len() != report.offered.len() {
            return self.unanswered(at);
        }
        self.backoff = BACKOFF.first;
        match (report.inventory, &mut self.phase) {
            _ if reply.inventory_due => self.phase = Phase::Due,
            (Inventory::Begin, _) => (self.phase, self.overflowed) = (Phase::Running { cursor: None }, false),
            (Inventory::End, _) => self.phase = Phase::Done { next: at.after(INVENTORY_INTERVAL) },
            (Inventory::None, Phase::Running { cursor }) => *cursor = report.cursor,
            (Inventory::None, _) => {}
        }
        self.waiting.drain(..report.waiting);
        for name in &report.forgotten {
            self.forgotten.remove(name);
        }
        for name in report.dropped {
            self.dropped.remove(&name);
            self.orders.insert(name);
        }
        for (Page { name, .. }, verdict) in report.offered.into_iter().zip(reply.verdicts) {
            self.urgent.remove(&name);
            match verdict {
                Verdict::Keep => {}
                Verdict::Undecided => self.journaled(at, name),
                Verdict::Forget => _ = self.orders.insert(name),
            }
        }
        self.orders.extend(reply.orders.into_iter().filter(|name| !self.forgotten.contains(name)));
    }

    /// When the next report is due, regardless of the backoff.
    fn report_due(&self, at: NodeTime) -> Option<NodeTime> {
        let has_statements = !(self.urgent.is_empty() && self.dropped.is_empty() && self.forgotten.is_empty());
        if self.prompted || has_statements {
            return Some(at);
        }
        let inventory = match self.phase {
            Phase::Dormant => None,
            Phase::Done { next } if !self.overflowed => Some(next),
            Phase::Due | Phase::Running { .. } | Phase::Done { .. } => Some(at),
        };
        let offer = self.waiting.front().map(|(since, _)| since.after(OFFER_AFTER_MAX));
        inventory.into_iter().chain(offer).min()
    }

    fn build_report(&mut self, at: NodeTime, index: &impl PageIndex) -> Report {
        self.prompted = false;
        let mut report = Report::default();
        match &self.phase {
            Phase::Running { cursor } => {
                // The inventory gets at least half of each report, so that a backlog of orders cannot delay recovery.
                let mut room = Room(REPORT_BYTES_MAX / 2);
                self.add_queued(at, index, &mut report, &mut room);
                report.cursor.clone_from(cursor);
                self.add_inventory(index, &mut report, Room(room.0 + REPORT_BYTES_MAX / 2));
            }
            Phase::Done { next } if at < *next && !self.overflowed => {
                self.add_queued(at, index, &mut report, &mut Room(REPORT_BYTES_MAX));
            }
            Phase::Dormant | Phase::Due | Phase::Done { .. } => {
                self.phase = Phase::Due;
                report.inventory = Inventory::Begin;
            }
        }
        report
    }

    /// Adds as many queued statements as fit.
    fn add_queued(&self, at: NodeTime, index: &impl PageIndex, report: &mut Report, room: &mut Room) {
        let held = |name: &PageName| Some(Page { content: index.content(name)?, name: name.clone() });
        for name in &self.dropped {
            if !room.take(name) {
                break;
            }
            report.dropped.push(name.clone());
        }
        for name in &self.urgent {
            if !room.take(name) {
                break;
            }
            report.offered.extend(held(name));
        }
        for name in &self.forgotten {
            if !room.take(name) {
                break;
            }
            report.forgotten.push(name.clone());
        }
        for (since, name) in &self.waiting {
            let is_due = since.after(OFFER_AFTER_MIN) <= at;
            if !is_due || !room.take(name) {
                break;
            }
            report.waiting += 1;
            report.offered.extend(held(name));
        }
    }

    /// Adds this shard's pages behind the report's cursor, and ends the inventory if all of them fit.
    fn add_inventory(&self, index: &impl PageIndex, report: &mut Report, mut room: Room) {
        for _ in 0..SCANS_MAX {
            let pages = index.pages(report.cursor.as_ref(), SCAN_PAGES);
            if pages.is_empty() {
                report.inventory = Inventory::End;
                return;
            }
            for page in pages {
                if page.name.key.shard(page.name.namespace, self.shards) == self.shard {
                    if !room.take(&page.name) {
                        return;
                    }
                    report.offered.push(page.clone());
                }
                report.cursor = Some(page.name);
            }
        }
    }
}

/// The unused bytes of a report.
struct Room(usize);

impl Room {
    /// Takes the room for one statement, if it fits.
    fn take(&mut self, name: &PageName) -> bool {
        let Some(left) = self.0.checked_sub(PAGE_BYTES + name.key.as_bytes().len()) else { return false };
        self.0 = left;
        true
    }
}

//! The production journal on a faulty disk. The store records every acknowledgement and fault in the ledger, and checks
//! the journal against it.

use super::{
    keys,
    values::{payload, pick},
};
use crate::checks::Checks;
use quarry_datanode::journal::{Batch, Contents, Disk, Health, JournalError, Log, SimDisk, inspect_disk_with};
use quarry_encryption::KeyStore;
use quarry_raft::sim;
use quarry_wire::{
    ids::NodeId,
    page::{Page, PageName},
};
use std::{collections::BTreeSet, io::ErrorKind, mem, sync::Arc};
use tokio_util::sync::CancellationToken;

/// Twelve segments, so that checkpoints and cleaning start within seconds.
const CAPACITY_BYTES: u64 = 48 << 10;
const FILE_SYSTEM_BYTES: u64 = 1 << 20;
const CHECKPOINT: &str = "checkpoint";

pub(super) struct Store {
    node: NodeId,
    checks: Arc<Checks>,
    disk: SimDisk,
    /// `None` while the node is down.
    log: Option<Log>,
    /// Whether the node turns encryption on at one of its starts.
    encrypts: bool,
    /// The data keys of the last start.
    keys: Option<Arc<KeyStore>>,
    /// Cancelled while the node is down.
    stopped: CancellationToken,
    /// Whether the scheduled disk fault is a power cut. The journal writes nothing after a failed operation, so a cut
    /// after the call equals a cut during that operation.
    is_cut_scheduled: bool,
    is_full: bool,
    has_flipped_bits: bool,
    /// Pages with a flipped bit that are still in the index.
    undetected: BTreeSet<PageName>,
    /// Pages whose forget record was synced.
    forgotten: BTreeSet<PageName>,
    /// The store whose disk is absent, and its intact pages. This store is the empty folder in its place.
    unmounted: Option<(Box<Self>, BTreeSet<PageName>)>,
    /// Whether an administrator has said that the previous disk is gone.
    pub(super) is_replacement: bool,
}

impl Store {
    /// A stopped store with an empty disk.
    pub(super) fn new(node: NodeId, checks: Arc<Checks>, encrypts: bool) -> Self {
        let stopped = CancellationToken::new();
        stopped.cancel();
        Self {
            node,
            checks,
            disk: SimDisk::new(sim::draw()),
            log: None,
            encrypts,
            keys: None,
            stopped,
            is_cut_scheduled: false,
            is_full: false,
            has_flipped_bits: false,
            undetected: BTreeSet::new(),
            forgotten: BTreeSet::new(),
            unmounted: None,
            is_replacement: false,
        }
    }

    /// Recovers the journal, unless it is open and has not failed.
    pub(super) fn start(&mut self) {
        if self.contents().is_some_and(|contents| !matches!(contents.status().health, Health::Failed(_))) {
            return;
        }
        self.kill();
        let encrypts = self.encrypts;
        let open = |disk: &SimDisk| {
            let keys = if encrypts { keys::open(disk, CAPACITY_BYTES) } else { None };
            Log::open_with(Arc::new(disk.clone()), CAPACITY_BYTES, sim::draw(), keys.clone()).map(|log| (log, keys))
        };
        if sim::chance(100) {
            self.event("power cut in recovery");
            self.disk.fail_at(sim::roll(3), ErrorKind::Other);
            drop(open(&self.disk));
            self.cut_power();
        }
        self.event("start");
        match open(&self.disk) {
            Ok((log, keys)) => {
                if keys.is_some() && log.contents().usage().plain_bytes > 0 {
                    self.event("encrypting plain files");
                }
                self.keys = keys;
                self.check_recovered(log.contents());
                (self.log, self.stopped) = (Some(log), CancellationToken::new());
            }
            Err(error) => self.checks.violation(format!("{} does not start again: {error}", self.node)),
        }
    }

    pub(super) fn contents(&self) -> Option<Arc<Contents>> {
        self.log.as_ref().map(|log| Arc::clone(log.contents()))
    }

    /// A token that is cancelled when the current process stops.
    pub(super) fn lifetime(&self) -> CancellationToken {
        self.stopped.child_token()
    }

    /// Returns whether the page is synced.
    pub(super) fn append(&mut self, page: &Page, payload: &[u8]) -> bool {
        let is_synced = self.change("append", |log| append(log, page, payload));
        if is_synced {
            sim::note(format_args!("{} journals {}", self.node, page.name));
            self.checks.ledger().of(self.node).intact.insert(page.name.clone());
        }
        is_synced
    }

    /// Returns whether the forget records are synced.
    pub(super) fn forget(&mut self, names: &[PageName]) -> bool {
        for name in names {
            sim::note(format_args!("{} forgets {name}", self.node));
            self.checks.ledger().of(self.node).intact.remove(name);
            self.undetected.remove(name);
        }
        let is_synced = self.change("forget", |log| log.forget(names.to_vec()));
        if is_synced {
            self.forgotten.extend(names.iter().cloned());
        }
        is_synced
    }

    /// Does one step of background work.
    pub(super) fn maintain(&mut self) {
        match self.keys.as_deref().zip(self.contents()).map(|(keys, contents)| keys::maintain(keys, &contents)) {
            Some(Ok(Some(event))) => self.event(event),
            Some(Err(_)) if self.is_cut_scheduled => {
                self.event("power cut in a change of keys");
                self.cut_power();
            }
            _ => {}
        }
        match sim::roll(30) {
            0 => self.checkpoint(),
            1..=3 => _ = self.change("tick", Log::tick),
            _ => _ = self.change("cleaning", |log| log.maintain().map(drop)),
        }
    }

    pub(super) fn checkpoint(&mut self) {
        self.change("checkpoint", Log::checkpoint);
    }

    pub(super) fn scrub(&mut self) {
        self.change("scrub", |log| log.contents().scrub(None, u64::MAX).map(drop));
    }

    /// Stops the process. Its unsynced writes stay in the operating system's cache.
    pub(super) fn kill(&mut self) {
        self.log = None;
        self.stopped.cancel();
        self.cancel_fault();
    }

    pub(super) fn cut_power(&mut self) {
        self.kill();
        self.disk = self.disk.after_power_cut();
    }

    /// Cuts the power after this many further disk operations.
    pub(super) fn cut_power_after(&mut self, operations: u64) {
        self.disk.fail_at(operations, ErrorKind::Other);
        self.is_cut_scheduled = true;
    }

    /// Fails one of the next disk operations.
    pub(super) fn fail_soon(&mut self, kind: ErrorKind) {
        self.disk.fail_at(sim::roll(8), kind);
        self.is_cut_scheduled = false;
    }

    pub(super) fn cancel_fault(&mut self) {
        self.disk.fail_at(u32::MAX.into(), ErrorKind::Other);
        self.is_cut_scheduled = false;
    }

    /// Lets another process take or return all free space of the file system.
    pub(super) fn set_full(&mut self, is_full: bool) {
        self.is_full = is_full;
        self.disk.set_size(if is_full { allocated_bytes(&self.disk) } else { FILE_SYSTEM_BYTES });
    }

    /// Stops the node, which then finds an empty folder until [`Self::mount`].
    pub(super) fn unmount(&mut self) {
        self.mount();
        self.kill();
        let empty = Self::new(self.node, Arc::clone(&self.checks), self.encrypts);
        let real = mem::replace(self, empty);
        let intact = mem::take(&mut self.checks.ledger().of(self.node).intact);
        self.checks.ledger().of(self.node).absent.extend(intact.iter().cloned());
        self.unmounted = Some((Box::new(real), intact));
    }

    /// Stops the node and returns its disk, if that is absent.
    pub(super) fn mount(&mut self) {
        let Some((real, intact)) = self.unmounted.take() else { return };
        self.kill();
        *self = *real;
        let mut ledger = self.checks.ledger();
        let pages = ledger.of(self.node);
        pages.absent.retain(|name| !intact.contains(name));
        pages.intact = intact;
    }

    /// The node is about to register on its present folder, so an absent disk stays away.
    pub(super) fn keep_folder(&mut self) {
        self.unmounted = None;
    }

    /// Destroys the disk. An administrator admits the node on a new one.
    pub(super) fn lose_disk(&mut self) {
        self.mount();
        self.kill();
        *self = Self { is_replacement: true, ..Self::new(self.node, Arc::clone(&self.checks), self.encrypts) };
        let mut ledger = self.checks.ledger();
        let pages = ledger.of(self.node);
        pages.destroyed.append(&mut pages.intact);
    }

    /// Flips a bit in the checkpoint, a live page or any record before one. Damage in the last group equals a torn
    /// write, so this happens only if the journal can first append its periodic mark. Returns whether it did.
    pub(super) fn flip_bit(&mut self) -> bool {
        let syncs = |store: &Self| store.contents().map(|contents| contents.status().syncs);
        let before = syncs(self);
        if self.is_full || !self.change("tick", Log::tick) || syncs(self) == before {
            return false;
        }
        let pages =
            inspect_disk_with(&self.disk, self.keys.as_deref()).expect("an open journal can be inspected").pages;
        let records: Vec<_> = (pages.iter().filter(|it| !it.damaged))
            .map(|it| (it.file.as_str(), it.offset..it.payload_offset + it.page.content.payload_bytes, &it.page.name))
            .collect();
        let Some(&(file, ref record, _)) = pick(&records) else { return false };
        let (file, offset) = match sim::roll(6) {
            0 => (CHECKPOINT, sim::roll(self.disk.list().expect("listing never fails")[CHECKPOINT])),
            1 | 2 => (file, sim::roll(record.end)),
            _ => (file, record.start + sim::roll(record.end - record.start)),
        };
        self.event("flipped bit");
        sim::note(format_args!("the bit is in {file} at {offset}"));
        self.disk.edit(file, |bytes| bytes[usize::try_from(offset).expect("files are small")] ^= 1 << sim::roll(8));
        self.has_flipped_bits = true;
        if let Some(&(_, _, name)) = records.iter().find(|(it, record, _)| *it == file && record.contains(&offset)) {
            self.checks.ledger().of(self.node).intact.remove(name);
            self.checks.ledger().of(self.node).destroyed.insert(name.clone());
            self.undetected.insert(name.clone());
        }
        true
    }

    /// Stops the node and returns its open journal.
    pub(super) fn take_journal(&mut self) -> Option<(Log, SimDisk, Option<Arc<KeyStore>>)> {
        self.stopped.cancel();
        Some((self.log.take()?, self.disk.clone(), self.keys.take()))
    }

    /// Traces and counts an event of this node.
    pub(super) fn event(&self, what: &str) {
        sim::note(format_args!("{}: {what}", self.node));
        self.checks.count(what);
    }

    /// Runs an operation of the journal, and returns whether it succeeded.
    fn change(&mut self, what: &str, operation: impl FnOnce(&mut Log) -> Result<(), JournalError>) -> bool {
        let Some(log) = &mut self.log else { return false };
        let contents = Arc::clone(log.contents());
        let before = contents.status();
        let result = operation(log);
        if contents.status().cleaned_bytes > before.cleaned_bytes {
            self.event("cleaning moved pages");
        }
        self.check_damage(&contents);
        match &result {
            Err(JournalError::Failed(_)) if self.is_cut_scheduled => {
                self.event(&format!("power cut in {what}"));
                self.cut_power();
            }
            Err(JournalError::Failed(_)) if before.health == Health::Writable => self.event("failed journal"),
            Err(JournalError::NoSpace { .. }) => self.event(&format!("no space for {what}")),
            Ok(()) | Err(JournalError::Failed(_)) => {}
            Err(error) => self.checks.violation(format!("{what} fails on {}: {error}", self.node)),
        }
        result.is_ok()
    }

    /// Checks that a restart kept every synced page and every synced forget.
    fn check_recovered(&mut self, contents: &Contents) {
        self.check_damage(contents);
        let node = self.node;
        let known = self.checks.ledger().of(self.node).clone();
        let is_exact =
            |name: &PageName| matches!(contents.read(name), Ok(Some((_, bytes))) if bytes == payload(name.version));
        // Reading the destroyed pages here would detect their damage before the node does.
        let names = contents.pages(None, usize::MAX).into_iter().map(|page| page.name);
        let intact: BTreeSet<_> = names.filter(|name| !known.destroyed.contains(name) && is_exact(name)).collect();
        if let Some(name) = known.intact.difference(&intact).next() {
            self.checks.violation(format!("Synced records survive: {node} restarts without {name}"));
        }
        if !self.has_flipped_bits
            && let Some(name) = intact.intersection(&self.forgotten).next()
        {
            self.checks.violation(format!("Synced records survive: {node} restarts with the forgotten {name}"));
        }
        self.checks.ledger().of(node).intact = intact;
    }

    /// Checks that the journal reports damage if it drops a page, and only if it has any.
    fn check_damage(&mut self, contents: &Contents) {
        let node = self.node;
        let is_reported = contents.status().damaged > 0;
        if is_reported && !self.has_flipped_bits {
            self.checks.violation(format!("Synced records survive: {node} finds damage on a sound disk"));
        }
        for name in mem::take(&mut self.undetected) {
            if contents.content(&name).is_some() {
                self.undetected.insert(name);
            } else if !is_reported {
                self.checks.violation(format!("Damage is reported: {node} drops {name} silently"));
            }
        }
    }
}

pub(super) fn append(log: &mut Log, page: &Page, payload: &[u8]) -> Result<(), JournalError> {
    let reservation = log.contents().reserve(page.content.payload_bytes, 1)?;
    let mut batch = Batch::default();
    batch.push(page.clone(), |into| into.copy_from_slice(payload))?;
    log.append(vec![(batch, reservation)]).remove(0)
}

pub(super) fn allocated_bytes(disk: &SimDisk) -> u64 {
    disk.list().expect("listing never fails").values().sum()
}

//! A data node: real bytes in its memory, and the production ring on a simulated disk.

use super::frames;
use crate::{
    run::{REGION_BYTES, propose_to_directory},
    world::World,
};
use quarry_datanode::{
    SimRing,
    journal::{Disk as _, SimDisk},
};
use quarry_encryption::DataKey;
use quarry_meta_state::{
    directory::{DirectoryCommand, DirectoryOutcome},
    shard::tier::{DiskReport, SpilledFrame},
};
use quarry_raft::sim;
use quarry_wire::{
    frame::FrameHeader,
    ids::{Incarnation, NodeId, RegionIndex},
    units::Offset,
    version::Version,
};
use std::{cell::RefCell, collections::BTreeMap, io, rc::Rc, sync::Arc, time::Duration};
use tokio::time::sleep;

/// Holds 56 frames, so that a run laps it several times.
pub(super) const RING_BYTES: u64 = 128 << 10;

pub(super) struct DataNode {
    pub(super) id: NodeId,
    world: Rc<World>,
    key: Option<Arc<DataKey>>,
    process: RefCell<Option<Process>>,
    drive: RefCell<Drive>,
}

/// What a crash ends.
struct Process {
    incarnation: Incarnation,
    memory: Vec<u8>,
    /// `None` while the disk has failed or is foreign.
    ring: Option<SimRing>,
}

struct Drive {
    disk: SimDisk,
    /// An earlier state of the disk.
    image: Option<SimDisk>,
    /// The IDs that rings have had. The shards get their ranks, so that a seed determines the trace.
    ids: Vec<u64>,
    /// The position and version of each record that was written since the last damage.
    sound: Vec<(u64, Version)>,
}

impl Drive {
    fn rank(&self, ring: &SimRing) -> u64 {
        self.ids.iter().position(|id| *id == ring.id()).expect("every open ring is listed") as u64 + 1
    }
}

impl DataNode {
    pub(super) fn new(id: NodeId, world: &Rc<World>, key: Option<Arc<DataKey>>) -> Self {
        let drive = Drive { disk: SimDisk::new(sim::draw()), image: None, ids: Vec::new(), sound: Vec::new() };
        Self { id, world: Rc::clone(world), key, process: None.into(), drive: drive.into() }
    }

    /// Starts the node with empty memory if it is down, and opens its ring if that is closed.
    pub(super) async fn start(&self) {
        if self.process.borrow().is_none() {
            let (node, life) = (self.id, sim::draw().into());
            let command = DirectoryCommand::RegisterRegion { node, index: RegionIndex(0), bytes: REGION_BYTES, life };
            let Ok(DirectoryOutcome::Region(Ok(incarnation))) = propose_to_directory(&self.world, command).await else {
                return;
            };
            self.process.replace(Some(Process { incarnation, memory: vec![0; index(REGION_BYTES)], ring: None }));
        }
        let (mut process, mut drive) = (self.process.borrow_mut(), self.drive.borrow_mut());
        let Some(Process { ring: ring @ None, .. }) = &mut *process else { return };
        *ring = SimRing::open(&drive.disk, self.id, RING_BYTES, self.key.clone()).ok();
        match ring {
            Some(ring) if !drive.ids.contains(&ring.id()) => drive.ids.push(ring.id()),
            Some(_) => {}
            None => self.event("unusable disk"),
        }
    }

    pub(super) fn incarnation(&self) -> Option<Incarnation> {
        self.process.borrow().as_ref().map(|process| process.incarnation)
    }

    /// Delays one message to or from this node. Returns `None` if it is lost.
    pub(super) async fn transmit(&self) -> Option<()> {
        let most = if sim::chance(100) { 1_000 } else { 10 };
        sleep(sim::between(Duration::ZERO, Duration::from_millis(most))).await;
        (!sim::chance(10)).then_some(())
    }

    /// Gives `access` the memory from `offset` on, if the region is still in this incarnation.
    pub(super) fn memory<R>(
        &self,
        incarnation: Incarnation,
        offset: Offset,
        access: impl FnOnce(&mut [u8]) -> R,
    ) -> Option<R> {
        let mut process = self.process.borrow_mut();
        let process = process.as_mut().filter(|process| process.incarnation == incarnation)?;
        Some(access(&mut process.memory[index(offset.0)..]))
    }

    /// The disk as a heartbeat describes it, and its head. `known` is the ID that the shard has. `None` while down.
    pub(super) fn report(&self, known: Option<u64>) -> Option<(DiskReport, u64)> {
        let closed = DiskReport { node: self.id, id: known, tail: 0, is_online: false };
        Some(self.process.borrow().as_ref()?.ring.as_ref().map_or((closed, 0), |ring| {
            let (id, span) = (Some(self.drive.borrow().rank(ring)), ring.span());
            (DiskReport { id, tail: span.start, is_online: true, ..closed }, span.end)
        }))
    }

    /// Writes what the memory holds now at these places. Returns the disk's ID and the positions.
    pub(super) fn spill(&self, frames: &[SpilledFrame]) -> Option<(u64, Vec<Option<u64>>)> {
        let headers = Vec::from_iter(frames.iter().map(|frame| frame.header.clone()));
        self.append(&headers, |memory, number, into| {
            into.copy_from_slice(&memory[index(frames[number].offset.0)..][..into.len()]);
            true
        })
    }

    /// Writes frames, which `fill` copies by their index. It also gets the memory. A failure leaves the ring open.
    pub(super) fn append(
        &self,
        headers: &[FrameHeader],
        fill: impl Fn(&[u8], usize, &mut [u8]) -> bool,
    ) -> Option<(u64, Vec<Option<u64>>)> {
        self.operate(|ring, memory, drive| {
            let Ok(positions) = ring.append(headers, |number, into| fill(memory, number, into)) else {
                self.event("failed write");
                return ring.check_folder().map(|()| None);
            };
            let placed = positions.iter().zip(headers).filter_map(|(position, it)| Some(((*position)?, it.version)));
            drive.sound.extend(placed);
            Ok(Some((drive.rank(ring), positions)))
        })?
    }

    /// Reads frames from the disk with this ID. Checks that the ring has kept each one that no fault has touched.
    pub(super) fn load(&self, disk: u64, wanted: &[(u64, FrameHeader)]) -> Option<Vec<Option<Vec<u8>>>> {
        self.operate(|ring, _, drive| {
            if drive.rank(ring) != disk {
                return Ok(None);
            }
            let found = ring.read(wanted)?;
            for ((position, header), _) in wanted.iter().zip(&found).filter(|(_, bytes)| bytes.is_none()) {
                let is_overwritten = *position < ring.span().start;
                self.event(if is_overwritten { "overwritten record" } else { "damaged record" });
                if !is_overwritten && drive.sound.contains(&(*position, header.version)) {
                    let (node, key) = (self.id, &header.key);
                    self.world
                        .checks
                        .violation(format!("Recorded values survive: {node} has lost {key} at {position}"));
                }
            }
            Ok(Some(found.into_iter().map(|bytes| Some(bytes?.to_vec())).collect()))
        })?
    }

    /// An error closes the ring, as in production.
    fn operate<R>(&self, work: impl FnOnce(&SimRing, &[u8], &mut Drive) -> io::Result<R>) -> Option<R> {
        let mut process = self.process.borrow_mut();
        let Process { memory, ring, .. } = process.as_mut()?;
        let result = work(ring.as_ref()?, memory, &mut self.drive.borrow_mut());
        if result.is_err() {
            self.event("failed disk");
            *ring = None;
        }
        result.ok()
    }

    pub(super) fn event(&self, what: &str) {
        sim::note(format_args!("{}: {what}", self.id));
        self.world.checks.count(what);
    }

    pub(super) fn kill(&self) {
        self.process.replace(None);
    }

    /// Stops the node, and exchanges its disk for the one that `change` makes of the disk and its old image.
    pub(super) fn swap_disk(&self, change: impl FnOnce(&SimDisk, Option<&SimDisk>) -> SimDisk) {
        self.kill();
        let mut drive = self.drive.borrow_mut();
        drive.disk = change(&drive.disk, drive.image.as_ref());
        drive.sound.clear();
    }

    pub(super) fn save_image(&self) {
        let mut drive = self.drive.borrow_mut();
        drive.image = Some(drive.disk.after_power_cut());
    }

    pub(super) fn disk(&self) -> SimDisk {
        self.drive.borrow().disk.clone()
    }

    /// Flips a bit in each of the segments, or in the label.
    pub(super) fn flip_bits(&self, in_label: bool) {
        let mut drive = self.drive.borrow_mut();
        let files: BTreeMap<String, u64> = drive.disk.list().unwrap_or_default();
        for (file, bytes) in files.into_iter().filter(|(file, bytes)| (file == "ring") == in_label && *bytes > 0) {
            drive.disk.edit(&file, |contents| contents[index(sim::roll(bytes))] ^= 1);
        }
        drive.sound.clear();
    }

    /// Checks *No wrong value* for a frame that a client has found at `offset`. Returns whether the read succeeded.
    pub(super) fn verify(&self, incarnation: Incarnation, offset: Offset, header: &FrameHeader) -> bool {
        let is_right = self.memory(incarnation, offset, |memory| memory.starts_with(&frames::frame(header)));
        if is_right == Some(false) {
            let (node, key) = (self.id, &header.key);
            self.world
                .checks
                .violation(format!("No wrong value: {node} has other bytes than {} of {key}", header.version));
        }
        is_right.is_some()
    }
}

fn index(bytes: u64) -> usize {
    usize::try_from(bytes).expect("simulated memory and disks are small")
}

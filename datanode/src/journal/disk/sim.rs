//! A seeded in-memory [`Disk`] that loses unsynced writes, fills up and fails.

use super::{Disk, DiskSpace, buffer::size};
use parking_lot::{Mutex, MutexGuard};
use quarry_encryption::KeyStorage;
use quarry_fabric::Memory;
use std::{collections::BTreeMap, fmt, io, ops::Range, sync::Arc, time::Duration};

/// Blocks and sectors are small, so that a journal of a few KiB has many of them.
const BLOCK_BYTES: u64 = 128;
const SECTOR_BYTES: usize = 64;
const KEYS: &str = "keys";

/// A simulated folder on a file system of 256 MiB. Clones share it.
#[derive(Clone)]
pub struct SimDisk(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    files: BTreeMap<String, File>,
    /// Files removed since the folder was last synced.
    removed: BTreeMap<String, File>,
    random: Random,
    total_bytes: u64,
    operations: u64,
    fault: Option<(u64, io::ErrorKind)>,
    now: Duration,
    sync_time: Duration,
    garbles: bool,
}

#[derive(Clone, Default)]
struct File {
    bytes: Vec<u8>,
    /// The length at the last sync.
    synced_bytes: usize,
    /// The offset and the previous contents of each write since the last sync.
    undo: Vec<(usize, Vec<u8>)>,
}

impl SimDisk {
    /// An empty folder.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self(Arc::new(State { random: Random(seed), total_bytes: 256 << 20, ..State::default() }.into()))
    }

    /// Fails one future change of the folder; 0 is the next. The failed operation may still take effect.
    pub fn fail_at(&self, nth_operation_from_now: u64, kind: io::ErrorKind) {
        let mut state = self.0.lock();
        state.fault = Some((state.operations + nth_operation_from_now, kind));
    }

    /// The count of attempted changes, including syncs.
    #[must_use]
    pub fn operations(&self) -> u64 {
        self.0.lock().operations
    }

    /// Sets the size of the file system. Allocations beyond it fail.
    pub fn set_size(&self, bytes: u64) {
        self.0.lock().total_bytes = bytes;
    }

    /// Sets the time by which each sync advances the disk's clock.
    pub fn set_sync_time(&self, time: Duration) {
        self.0.lock().sync_time = time;
    }

    /// Makes every lost byte differ from the written one. A lost byte of random ciphertext could otherwise equal the
    /// old one by chance, and a seed would not determine the outcome.
    pub fn garble_lost_writes(&self) {
        self.0.lock().garbles = true;
    }

    /// Advances the disk's clock.
    pub fn advance(&self, time: Duration) {
        self.0.lock().now += time;
    }

    /// Changes a file durably, creating it if needed.
    pub fn edit(&self, file: &str, change: impl FnOnce(&mut Vec<u8>)) {
        let mut state = self.0.lock();
        let file = state.files.entry(file.to_owned()).or_default();
        change(&mut file.bytes);
        file.sync();
    }

    /// An independent disk with a state that a power cut could leave now.
    #[must_use]
    pub fn after_power_cut(&self) -> Self {
        let mut state = self.0.lock();
        let mut random = Random(state.random.below(u64::MAX));
        let mut files = state.removed.clone();
        files.retain(|_, _| random.coin());
        files.extend(state.files.clone());
        for file in files.values_mut() {
            file.lose_writes(&mut random);
            if random.coin() {
                file.bytes.resize(file.synced_bytes, 0);
            }
            file.sync();
        }
        let total_bytes = state.total_bytes;
        let garbles = state.garbles;
        Self(Arc::new(State { files, random, total_bytes, garbles, ..State::default() }.into()))
    }

    /// Counts a change, and returns the outcome that it must report.
    fn begin(&self) -> (MutexGuard<'_, State>, io::Result<()>) {
        let mut state = self.0.lock();
        let fault = state.fault.filter(|(at, _)| *at == state.operations);
        state.operations += 1;
        (state, fault.map_or(Ok(()), |(_, kind)| Err(kind.into())))
    }

    /// Runs an atomic change. If it is due to fail, it takes effect half of the time.
    fn change(&self, change: impl FnOnce(&mut State) -> io::Result<()>) -> io::Result<()> {
        let (mut state, outcome) = self.begin();
        if outcome.is_ok() || state.random.coin() {
            change(&mut state)?;
        }
        outcome
    }
}

impl Disk for SimDisk {
    fn block_bytes(&self) -> u64 {
        BLOCK_BYTES
    }

    fn now(&self) -> Duration {
        self.0.lock().now
    }

    fn space(&self) -> io::Result<DiskSpace> {
        let state = self.0.lock();
        Ok(DiskSpace { total_bytes: state.total_bytes, available_bytes: state.available_bytes() })
    }

    fn list(&self) -> io::Result<BTreeMap<String, u64>> {
        Ok(self.0.lock().files.iter().map(|(name, file)| (name.clone(), file.bytes.len() as u64)).collect())
    }

    fn read(&self, file: &str, offset: u64, into: &mut [u8]) -> io::Result<usize> {
        assert_aligned(offset, into);
        io::Read::read(&mut self.0.lock().file(file)?.bytes.get(size(offset)..).unwrap_or_default(), into)
    }

    fn read_into(
        &self,
        file: &str,
        offset: u64,
        memory: &Memory,
        (before, range, after): (&mut [u8], Range<usize>, &mut [u8]),
    ) -> io::Result<usize> {
        assert!(range.start.is_multiple_of(size(BLOCK_BYTES)), "direct I/O needs an aligned address");
        let mut inner = super::buffer::Pool::default().take(range.len());
        let inner = &mut inner[..range.len()];
        let mut at = offset;
        let mut count = 0;
        for part in [before, &mut *inner, after] {
            count += Disk::read(self, file, at, part)?;
            at += part.len() as u64;
        }
        memory.copy_in(range.start, inner).map_err(io::Error::other)?;
        Ok(count)
    }

    fn write(&self, file: &str, offset: u64, parts: &[&[u8]]) -> io::Result<()> {
        parts.iter().for_each(|part| assert_aligned(offset, part));
        let (mut state, outcome) = self.begin();
        let mut bytes = parts.concat();
        let garbled: Option<Vec<u8>> =
            if state.garbles { Some(bytes.iter().map(|byte| !byte).collect()) } else { None };
        if outcome.is_err() {
            bytes.truncate(size(state.random.below(bytes.len() as u64)));
            let written = bytes.len();
            bytes.extend(garbled.iter().flat_map(|garbled| &garbled[written..]));
        }
        let file = state.file(file)?;
        let range = size(offset)..size(offset) + bytes.len();
        let place = file.bytes.get_mut(range).ok_or(io::ErrorKind::StorageFull)?;
        file.undo.push((size(offset), garbled.unwrap_or_else(|| place.to_vec())));
        place.copy_from_slice(&bytes);
        outcome
    }

    fn sync(&self, file: &str) -> io::Result<()> {
        let (mut state, outcome) = self.begin();
        state.now = state.now + state.sync_time;
        let mut random = Random(state.random.below(u64::MAX));
        let file = state.file(file)?;
        match outcome {
            Ok(()) => file.sync(),
            // As on Linux, a later sync does not bring back the writes that a failed one dropped.
            Err(_) => file.lose_writes(&mut random),
        }
        outcome
    }

    fn sync_folder(&self) -> io::Result<()> {
        self.change(|state| {
            state.removed.clear();
            Ok(())
        })
    }

    fn resize(&self, file: &str, bytes: u64) -> io::Result<()> {
        let (mut state, outcome) = self.begin();
        outcome?;
        let available_bytes = state.available_bytes();
        let contents = &mut state.files.entry(file.to_owned()).or_default().bytes;
        let growth = bytes.saturating_sub(contents.len() as u64);
        if growth > available_bytes {
            return Err(io::ErrorKind::StorageFull.into());
        }
        contents.truncate(size(bytes));
        contents.append(&mut vec![0; size(growth)]);
        Ok(())
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.change(|state| {
            let file = state.files.remove(from).ok_or(io::ErrorKind::NotFound)?;
            state.files.insert(to.to_owned(), file);
            state.removed.clear();
            Ok(())
        })
    }

    fn remove(&self, file: &str) -> io::Result<()> {
        self.change(|state| {
            state.removed.insert(file.to_owned(), state.files.remove(file).ok_or(io::ErrorKind::NotFound)?);
            Ok(())
        })
    }

    fn replace(&self, file: &str, bytes: &[u8]) -> io::Result<()> {
        self.change(|state| {
            if bytes.len() as u64 > state.available_bytes() {
                return Err(io::ErrorKind::StorageFull.into());
            }
            let synced = File { bytes: bytes.to_vec(), synced_bytes: bytes.len(), undo: Vec::new() };
            state.files.insert(file.to_owned(), synced);
            Ok(())
        })
    }
}

/// The data keys share the folder and its faults.
impl KeyStorage for SimDisk {
    fn read(&self) -> io::Result<Option<Vec<u8>>> {
        Ok(self.0.lock().files.get(KEYS).map(|file| file.bytes.clone()))
    }

    fn replace(&self, bytes: &[u8]) -> io::Result<()> {
        Disk::replace(self, KEYS, bytes)
    }
}

impl fmt::Display for SimDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(KEYS)
    }
}

impl fmt::Debug for SimDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("SimDisk").field(&self.list()).finish()
    }
}

fn assert_aligned(offset: u64, bytes: &[u8]) {
    let all = offset | bytes.len() as u64 | bytes.as_ptr().addr() as u64;
    assert!(all.is_multiple_of(BLOCK_BYTES), "direct I/O must be aligned");
}

impl State {
    fn file(&mut self, name: &str) -> io::Result<&mut File> {
        Ok(self.files.get_mut(name).ok_or(io::ErrorKind::NotFound)?)
    }

    fn available_bytes(&self) -> u64 {
        self.total_bytes.saturating_sub(self.files.values().map(|file| file.bytes.len() as u64).sum())
    }
}

impl File {
    fn sync(&mut self) {
        self.undo.clear();
        self.synced_bytes = self.bytes.len();
    }

    /// Reverts none, a few, half or all of the unsynced sectors.
    fn lose_writes(&mut self, random: &mut Random) {
        let percent = [0, 10, 50, 100][size(random.below(4))];
        for (offset, old) in self.undo.iter().rev() {
            let current = self.bytes.get_mut(*offset..).unwrap_or_default();
            for (current, old) in current.chunks_mut(SECTOR_BYTES).zip(old.chunks(SECTOR_BYTES)) {
                if random.below(100) < percent {
                    current.iter_mut().zip(old).for_each(|(current, old)| *current = *old);
                }
            }
        }
    }
}

/// The SplitMix64 generator.
#[derive(Default)]
pub(crate) struct Random(pub(crate) u64);

impl Random {
    pub(crate) fn below(&mut self, bound: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (mixed ^ (mixed >> 31)) % bound
    }

    pub(crate) fn coin(&mut self) -> bool {
        self.below(2) == 0
    }
}

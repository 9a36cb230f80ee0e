//! Measures a slow disk, which receives no pages that could show its recovery.
//!
//! A probe writes noise into a spare. It therefore needs no space, and leaves nothing that a start would read.

use super::Log;
use crate::journal::{disk::buffer::size, error::Result};

/// A probe begins with 1/N of its size, so that a disk that still crawls does not hold up the writer for a whole page.
const TRIAL_PARTS: u64 = 16;

impl Log {
    /// Probes the disk if that is due.
    pub(super) fn probe(&mut self) -> Result<()> {
        let space = self.files.space;
        let blocks = space.step_bytes().min(self.files.best_spare_bytes()) / space.block_bytes;
        let now = self.contents.disk.now();
        if blocks == 0 || !self.contents.state.lock().latency.take_probe(now) {
            return Ok(());
        }
        for blocks in [blocks.div_ceil(TRIAL_PARTS), blocks] {
            if !self.write_noise(blocks * space.block_bytes)? {
                return Ok(());
            }
        }
        self.contents.state.lock().latency.record_passed_probe();
        Ok(())
    }

    /// Returns whether the write was prompt.
    fn write_noise(&mut self, bytes: u64) -> Result<bool> {
        let contents = &self.contents;
        let mut buffer = contents.pool.take(size(bytes));
        let noise = &mut buffer[..size(bytes)];
        fill_with_noise(noise, contents.disk.now().subsec_nanos());
        contents.state.lock().latency.begin(contents.disk.now(), bytes);
        let written = self.files.overwrite_best_spare(noise);
        let is_prompt = contents.state.lock().latency.end(contents.disk.now());
        written.map(|()| is_prompt)
    }
}

/// Fills whole blocks by xorshift. A file system or a drive that compresses would write zeros in no time.
fn fill_with_noise(blocks: &mut [u8], seed: u32) {
    let mut state = !u64::from(seed);
    for word in blocks.as_chunks_mut().0 {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        *word = state.to_le_bytes();
    }
}

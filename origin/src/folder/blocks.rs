//! Gathers the chunks of a part into blocks that are aligned for direct I/O.
//!
//! The folder origin writes these buffers while it stages a part. They are unrelated to the blocks of a KV cache.

/// The alignment of addresses, offsets and lengths that direct I/O needs on common disks.
pub(super) const ALIGN_BYTES: usize = 4096;
const BLOCK_BYTES: usize = 1 << 20;

/// The bytes of a part that are not written yet.
pub(super) struct Block {
    /// Padding, and then the bytes.
    memory: Vec<u8>,
    /// The length of the padding, which aligns the address of the bytes.
    start: usize,
    capacity: usize,
    /// The position in the object.
    offset: u64,
}

impl Block {
    /// A block for a part of `bytes` bytes at `offset`.
    pub(super) fn new(offset: u64, bytes: u64) -> Self {
        let capacity = usize::try_from(bytes).map_or(BLOCK_BYTES, |bytes| bytes.clamp(1, BLOCK_BYTES));
        let mut memory = Vec::<u8>::with_capacity(capacity + ALIGN_BYTES);
        let start = memory.as_ptr().addr().wrapping_neg() % ALIGN_BYTES;
        memory.resize(start, 0);
        Self { memory, start, capacity, offset }
    }

    /// Appends as much of `chunk` as fits, and returns the rest.
    pub(super) fn fill<'a>(&mut self, chunk: &'a [u8]) -> &'a [u8] {
        let (taken, rest) = chunk.split_at(chunk.len().min(self.capacity - self.bytes().len()));
        self.memory.extend_from_slice(taken);
        rest
    }

    pub(super) const fn offset(&self) -> u64 {
        self.offset
    }

    pub(super) fn bytes(&self) -> &[u8] {
        &self.memory[self.start..]
    }

    /// Empties the block for the bytes that follow.
    pub(super) fn advance(&mut self) {
        self.offset += self.bytes().len() as u64;
        self.memory.truncate(self.start);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chunks_of_any_size_become_aligned_blocks_in_order() {
        let part: Vec<u8> = (0..2 * BLOCK_BYTES + 5).map(|at| (at % 251).to_le_bytes()[0]).collect();
        for chunk_bytes in [8191, BLOCK_BYTES, part.len()] {
            let (mut block, mut written) = (Block::new(0, part.len() as u64), Vec::new());
            for mut chunk in part.chunks(chunk_bytes) {
                while let rest @ [_, ..] = block.fill(chunk) {
                    assert_eq!((block.bytes().as_ptr().addr() % ALIGN_BYTES, block.bytes().len()), (0, BLOCK_BYTES));
                    written.extend_from_slice(block.bytes());
                    block.advance();
                    chunk = rest;
                }
            }
            assert_eq!(block.offset(), written.len() as u64);
            assert!([&written, block.bytes()].concat() == part);
        }
    }
}

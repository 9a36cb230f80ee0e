//! Reads a page without the journal's locks, for the upload threads.

use super::{
    contents::Contents,
    disk::{
        buffer::{ALIGN_BYTES, Pool, size},
        read_range_mut,
    },
    index::Entry,
    log::files::Kind,
};
use bytes::Bytes;
use std::sync::Arc;

/// The position that a page had when it was looked up.
#[derive(Clone)]
pub(crate) struct Located {
    pub(crate) contents: Arc<Contents>,
    pub(crate) entry: Entry,
}

impl Located {
    /// Reads and verifies the page on a blocking thread of the current runtime. Returns `None` if it has moved or is
    /// damaged or unreadable, which only an ordinary read tells apart.
    pub(crate) async fn read(self) -> Option<Bytes> {
        let Self { contents, entry } = self;
        // Put the read's buffer into a private pool now, so that this thread allocates it. The allocator keeps freed
        // memory per thread, and there are many more blocking threads than workers.
        let pool = Pool::default();
        drop(pool.take(size(entry.bytes()) + ALIGN_BYTES));
        let read = move || {
            let file = Kind::Segment.file(entry.at.segment);
            let mut range = read_range_mut(&*contents.disk, &pool, &file, entry.at.offset..entry.payload_end()).ok()?;
            contents.verify(&entry, range.bytes_mut()).map(|payload| range.freeze().slice(payload))
        };
        tokio::task::spawn_blocking(read).await.ok()?
    }
}

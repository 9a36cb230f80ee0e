//! Writes to a data node on this host, which reads the bytes from this client's shared memory.
//!
//! A payload that lies in a shared pool stays there. Any other is first copied into the *outbox* of its path. A large
//! write goes in pieces, so that several threads of the client and of the node copy at once.

use crate::copiers::Copiers;
use bytes::Bytes;
use futures::future::join_all;
use quarry_fabric::{FabricAddress, FabricError, LocalBuffer, LocalPathClient, Pieces, Pool, RemoteSpan, SharedBytes};
use std::{io, ops::Range, sync::Arc};

/// Only as much is allocated as has been in flight at once.
const OUTBOX_BYTES: usize = 32 << 20;
/// A piece has between once and twice this size, unless the write is smaller.
const PIECE_BYTES: usize = 1 << 20;
/// Fewer bytes are copied before another thread has woken up.
const SHARED_BYTES_MIN: usize = 32 << 10;

/// Each path has its own, so that a node that stops answering delays no write to another.
#[derive(Debug)]
pub(super) struct Outbox(Arc<Pool>);

/// One write: the bytes of `head`, followed by those of `payload`.
pub(super) struct LocalWrite<'a> {
    pub(super) peer: &'a FabricAddress,
    pub(super) remote: RemoteSpan,
    pub(super) head: Option<&'a Pieces<LocalBuffer>>,
    pub(super) payload: Option<&'a Bytes>,
    /// The shared pool in which the payload lies, if any.
    pub(super) pool: Option<Arc<Pool>>,
}

impl Outbox {
    pub(super) fn new() -> Result<Self, FabricError> {
        Pool::shared(OUTBOX_BYTES).map(Self)
    }

    /// Ends only after all pieces have, so that none lands after an error.
    pub(super) async fn write(
        &self,
        client: &LocalPathClient,
        copiers: &Copiers,
        write: LocalWrite<'_>,
    ) -> io::Result<()> {
        let bytes = usize::try_from(write.remote.len).map_err(io::Error::other)?;
        let step = bytes.div_ceil((bytes / PIECE_BYTES).max(1)).max(1);
        let piece = async |range: Range<usize>| {
            let address = write.remote.address + range.start as u64;
            let remote = RemoteSpan { address, len: range.len() as u64, ..write.remote };
            let sources = self.sources(copiers, &write, bytes, range).await.map_err(io::Error::other)?;
            client.write(write.peer, sources, remote).await
        };
        let ranges = (0..bytes).step_by(step).map(|start| start..bytes.min(start + step));
        let pieces = Vec::from_iter(ranges.map(piece));
        join_all(pieces).await.into_iter().collect()
    }

    /// Puts `range` of a write of `bytes` into shared memory, as far as it is not there yet.
    async fn sources(
        &self,
        copiers: &Copiers,
        write: &LocalWrite<'_>,
        bytes: usize,
        range: Range<usize>,
    ) -> Result<Vec<SharedBytes>, FabricError> {
        let head_bytes = bytes - write.payload.map_or(0, Bytes::len);
        let of_payload = range.start.saturating_sub(head_bytes)..range.end.saturating_sub(head_bytes);
        let own_head_bytes = range.len() - of_payload.len();
        let head = write.head.and_then(|head| head.slice(range));
        let payload = write.payload.map(|payload| payload.slice(of_payload)).unwrap_or_default();
        let in_place = write.pool.as_ref().and_then(|pool| SharedBytes::within(pool, &payload));
        let payload = if in_place.is_some() { Bytes::new() } else { payload };
        let length = own_head_bytes + payload.len();
        if length == 0 {
            return Ok(Vec::from_iter(in_place));
        }
        let mut span = self.0.take(length).await?;
        let copy = move || {
            span.prepare();
            let (for_head, for_payload) = span.bytes().split_at_mut(own_head_bytes);
            head.map_or(Ok(()), |head| head.copy_out(for_head))?;
            for_payload.copy_from_slice(&payload);
            Ok::<_, FabricError>(SharedBytes::of_span(span).expect("the outbox is shared"))
        };
        let copied = if length < SHARED_BYTES_MIN { copy() } else { copiers.run(copy).await }?;
        Ok([copied].into_iter().chain(in_place).collect())
    }
}

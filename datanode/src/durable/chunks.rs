//! Sends a page as a stream of chunks, and abandons a stream whose receiver stalls.

use super::queued::QueuedRead;
use bytes::Bytes;
use futures::{Stream, StreamExt as _, stream};
use std::time::Duration;
use tokio::{
    sync::mpsc,
    time::{Instant, timeout_at},
};
use tonic::Status;

/// Payload bytes per message. A receiver sees progress only in whole messages.
const CHUNK_BYTES: usize = 64 << 10;
/// How long a client may take to accept one chunk. It can then ask for the rest.
pub(crate) const STALL_MAX: Duration = Duration::from_secs(5);

/// Returns the first chunk of `page` and a stream of the others. `permit` is dropped together with the page.
pub(crate) fn split<P: Send + 'static>(
    mut page: Bytes,
    permit: P,
    read: QueuedRead,
    stall_max: Duration,
) -> (Bytes, impl Stream<Item = Result<Bytes, Status>> + use<P>) {
    let first = take_chunk(&mut page);
    let chunks = page.len().div_ceil(CHUNK_BYTES);
    let (sender, mut receiver) = mpsc::channel(1);
    // A task feeds the stream, because a stalled stream is not polled and could not release the page itself.
    tokio::spawn(async move {
        let _permit = permit;
        for _ in 0..chunks {
            let room = timeout_at(read.end.min(Instant::now() + stall_max), sender.reserve()).await;
            let Ok(Ok(room)) = room else { return };
            room.send(Ok(take_chunk(&mut page)));
            read.activity.record();
        }
    });
    // `take` ends a complete stream before this error, so it appears only if the task has given up.
    let abandoned = stream::once(async { Err(Status::deadline_exceeded("the page was not received in time")) });
    (first, stream::poll_fn(move |context| receiver.poll_recv(context)).chain(abandoned).take(chunks))
}

/// The chunk is a copy, because a slice in a stalled stream would keep the whole page alive.
fn take_chunk(page: &mut Bytes) -> Bytes {
    Bytes::copy_from_slice(&page.split_to(page.len().min(CHUNK_BYTES)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::durable::budget::ByteBudget;
    use quarry_proto::v1;
    use std::sync::Arc;

    #[tokio::test(start_paused = true)]
    async fn a_stalled_stream_releases_its_budget_and_ends_with_an_error() {
        let (budget, deadline) = (ByteBudget::new(1 << 20), Instant::now() + 10 * STALL_MAX);
        let read = QueuedRead::new(Arc::default(), &v1::ReadOptions::default(), deadline);
        let (_, rest) = split(vec![0; 1 << 20].into(), budget.take(1 << 20, deadline).await.unwrap(), read, STALL_MAX);
        assert!(budget.take(1, Instant::now() + STALL_MAX / 2).await.is_err());
        assert!(budget.take(1, Instant::now() + STALL_MAX).await.is_ok());
        assert_eq!(rest.map(|chunk| chunk.is_ok()).collect::<Vec<_>>().await, [true, false]);
    }
}

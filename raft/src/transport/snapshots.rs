//! Snapshot transfer. The sender queries the receiver's offset, then streams a header, checksummed chunks and an end
//! message. An interrupted transfer resumes (`store/incoming.rs`). The receiver installs a file only if its digest
//! matches.

use std::io::{self, Read};
use std::time::Duration;

use bytes::Bytes;
use openraft::errors::{NetworkError, StreamingError, Unreachable};
use openraft::raft::SnapshotResponse;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout, timeout_at};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

use super::link::root_cause;
use super::messages::{decode, encode};
use super::network::PeerNetwork;
use super::{PeerHandler, pb};
use crate::group::replica::blocking;
use crate::ids::GroupId;
use crate::metrics;
use crate::store::incoming::SnapshotId;
use crate::store::snapshot::SnapshotFile;
use crate::types::{Types, Vote};

const CHUNK_BYTES: usize = 1 << 20;
/// How many snapshots a node sends, and how many it receives, at once.
pub(crate) const TRANSFERS_MAX: usize = 2;
/// How long the next chunk may take.
const CHUNK_DEADLINE: Duration = Duration::from_secs(20);

fn network(error: &dyn std::fmt::Display) -> StreamingError<Types> {
    StreamingError::Network(NetworkError::from_string(error.to_string()))
}

fn unreachable(error: &dyn std::fmt::Display) -> StreamingError<Types> {
    StreamingError::Unreachable(Unreachable::from_string(error.to_string()))
}

/// Sends the part of a snapshot that the follower lacks, and returns its reply. Reconnects as long as each connection
/// makes progress. After that openraft retries, possibly with a newer snapshot.
pub(super) async fn send(
    to: &PeerNetwork,
    vote: Vote,
    snapshot: SnapshotFile,
    limit: Duration,
) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
    let deadline = Instant::now() + limit;
    let _permit = timeout_at(deadline, to.snapshot_permits.acquire())
        .await
        .map_err(|_| unreachable(&format!("{TRANSFERS_MAX} other snapshots took {limit:?}")))?
        .map_err(|error| unreachable(&error))?;
    #[cfg(feature = "sim")]
    if let Some((net, own)) = to.links.world() {
        let sent = timeout(limit, net.send_snapshot(own, to.peer, to.group, vote, &snapshot)).await;
        let body = sent.map_err(|_| network(&"late"))?.map_err(|error| unreachable(&error))?;
        return decode(&body).map_err(|error| network(&error));
    }
    let snapshot_id = snapshot.identity();
    let start = pb::SnapshotStart {
        group: to.group.0,
        vote: encode(&vote).map_err(|error| network(&error))?,
        length: snapshot_id.length,
        digest: Bytes::copy_from_slice(&snapshot_id.digest),
        ..to.links.snapshot_start(to.peer)
    };
    let mut previous = None;
    loop {
        let attempt = timeout_at(deadline, send_once(to, &snapshot, start.clone(), previous)).await;
        match attempt.map_err(|_| network(&format!("the snapshot was not sent within {limit:?}")))? {
            Ok(answer) => return Ok(answer),
            Err(AttemptError { error, retry_offset: None }) => return Err(error),
            Err(AttemptError { error, retry_offset: Some(offset) }) => {
                tracing::debug!(group = %to.group, peer = %to.peer, offset, %error, "snapshot transfer interrupted");
                previous = Some((offset, error));
            }
        }
    }
}

/// A failed transfer attempt.
struct AttemptError {
    error: StreamingError<Types>,
    /// The attempt's start offset, if a retry may make progress.
    retry_offset: Option<u64>,
}

impl From<StreamingError<Types>> for AttemptError {
    fn from(error: StreamingError<Types>) -> Self {
        Self { error, retry_offset: None }
    }
}

/// Sends over one connection. `previous` holds the start offset and error of the previous attempt. If the receiver has
/// not advanced beyond that offset, this attempt returns that error and sends no chunks.
async fn send_once(
    to: &PeerNetwork,
    snapshot: &SnapshotFile,
    mut start: pb::SnapshotStart,
    previous: Option<(u64, StreamingError<Types>)>,
) -> Result<SnapshotResponse<Types>, AttemptError> {
    let dialled = to.links.dial(to.peer, &to.addr).await;
    let mut client = dialled.map_err(|error| unreachable(&root_cause(&error)))?;
    let progress = client.ask_snapshot(start.clone()).await.map_err(|status| unreachable(&status))?.into_inner();
    if let Some(refusal) = progress.refusal {
        return Err(unreachable(&refusal.explain()).into());
    }
    let offset = progress.offset.min(start.length);
    if let Some((last, error)) = previous
        && offset <= last
    {
        return Err(error.into());
    }
    start.offset = offset;
    metrics::snapshot_resumed(to.group, offset);
    let bytes = snapshot.bytes(offset);
    let (parts, stream) = mpsc::channel(2);
    let group = to.group;
    let reading = tokio::task::spawn_blocking(move || read_parts(group, start, bytes, &parts));
    let answer = client.send_snapshot(ReceiverStream::new(stream)).await;
    // The reader stops when the stream is dropped. Report its error first, as the root cause.
    if let Err(error) = reading.await.map_err(io::Error::other).flatten() {
        to.snapshots.suspect_damage();
        return Err(network(&error).into());
    }
    let retryable = |error| AttemptError { error, retry_offset: Some(offset) };
    let answer = answer.map_err(|status| retryable(unreachable(&status)))?.into_inner();
    match answer.refusal {
        Some(refusal) if refusal.reason() == pb::Reason::Damaged => {
            to.snapshots.suspect_damage();
            Err(retryable(unreachable(&refusal.explain())))
        }
        Some(refusal) => Err(unreachable(&refusal.explain()).into()),
        None => decode(&answer.body).map_err(|error| network(&error).into()),
    }
}

fn read_parts(
    group: GroupId,
    start: pb::SnapshotStart,
    mut bytes: impl Read,
    parts: &mpsc::Sender<pb::SnapshotPart>,
) -> io::Result<()> {
    let mut left = start.length - start.offset;
    let mut part = pb::SnapshotPart { start: Some(start), ..pb::SnapshotPart::default() };
    loop {
        // The call's result reports why the receiver closed the stream.
        if parts.blocking_send(part).is_err() {
            return Ok(());
        }
        if left == 0 {
            break;
        }
        let mut chunk = vec![0; usize::try_from(left).unwrap_or(usize::MAX).min(CHUNK_BYTES)];
        bytes.read_exact(&mut chunk)?;
        left -= chunk.len() as u64;
        metrics::snapshot_sent(group, chunk.len() as u64);
        part = pb::SnapshotPart { crc: crc32c::crc32c(&chunk), chunk: chunk.into(), ..pb::SnapshotPart::default() };
    }
    drop(parts.blocking_send(pb::SnapshotPart { end: Some(pb::SnapshotEnd {}), ..pb::SnapshotPart::default() }));
    Ok(())
}

fn identity(start: &pb::SnapshotStart) -> Result<SnapshotId, pb::Reason> {
    let digest = start.digest[..].try_into().map_err(|_| pb::Reason::Malformed)?;
    Ok(SnapshotId { length: start.length, digest })
}

/// The number of bytes of this snapshot already received. A broken transfer may still be storing its last chunks, so this
/// waits for it. The sender would otherwise resume too early, and send them again.
pub(super) async fn received_bytes(handler: &dyn PeerHandler, start: &pb::SnapshotStart) -> Result<u64, pb::Reason> {
    let snapshot_id = identity(start)?;
    let snapshots = handler.snapshots();
    let _guard = snapshots.incoming().lock().await.ok_or(pb::Reason::Busy)?;
    blocking(move || snapshots.incoming().received_bytes(snapshot_id)).await.map_err(|error| {
        tracing::error!(%error, group = start.group, "cannot inspect the partial snapshot");
        pb::Reason::Stopped
    })
}

/// Receives the chunks after `start` and installs the snapshot.
pub(super) async fn receive(
    handler: &dyn PeerHandler,
    start: pb::SnapshotStart,
    mut parts: Streaming<pb::SnapshotPart>,
) -> Result<Bytes, pb::Reason> {
    let vote: Vote = decode(&start.vote).map_err(|_| pb::Reason::Malformed)?;
    let group = GroupId(start.group);
    let snapshot_id = identity(&start)?;
    let snapshots = handler.snapshots();
    let stopped = |error: io::Error| {
        tracing::error!(%error, %group, "a snapshot could not be stored");
        pb::Reason::Stopped
    };
    let guard = snapshots.incoming().lock().await.ok_or(pb::Reason::Busy)?;
    let begin = move || {
        let transfer = snapshots.incoming().begin(guard, snapshot_id, start.offset)?;
        snapshots.make_room(start.length.saturating_sub(start.offset))?;
        Ok(transfer)
    };
    let mut transfer = blocking(begin).await.map_err(stopped)?.ok_or(pb::Reason::Damaged)?;
    loop {
        let part = timeout(CHUNK_DEADLINE, parts.message()).await;
        let Ok(Ok(Some(part))) = part else { return Err(pb::Reason::Damaged) };
        if part.end.is_some() {
            break;
        }
        if crc32c::crc32c(&part.chunk) != part.crc {
            return Err(pb::Reason::Damaged);
        }
        metrics::snapshot_received(group, part.chunk.len() as u64);
        let (returned, fits) = blocking(move || {
            let fits = transfer.append(&part.chunk)?;
            Ok((transfer, fits))
        })
        .await
        .map_err(stopped)?;
        if !fits {
            return Err(pb::Reason::Damaged);
        }
        transfer = returned;
    }
    let checked = blocking(move || transfer.check().map(|snapshot| (transfer, snapshot))).await;
    let (transfer, Some(snapshot)) = checked.map_err(stopped)? else { return Err(pb::Reason::Damaged) };
    // Use a separate task: the file must stay locked until it is installed, even if the sender disconnects.
    let installing = handler.install(vote, snapshot);
    let installed = tokio::spawn(async move {
        let installed = installing.await;
        drop(transfer);
        installed
    });
    installed.await.unwrap_or(Err(pb::Reason::Stopped))
}

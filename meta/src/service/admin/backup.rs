//! Answers three calls of the administrator's tools about a Raft group:
//!
//! - `SaveGroup` exports its state for a backup.
//! - `StateHash` hashes its state, so that replicas can be compared.
//! - `Stamp` commits a *tick*, a command that only advances log time. It shows whether and how fast the group commits.
//!
//! A save encodes a frozen copy of the state in chunks, while commands continue to apply. Each group is thus saved at
//! another moment. The caller must save the directory last, so that no saved shard is ahead of it.

use crate::{
    calls::{gate::Gate, refusals},
    config::MetaConfig,
    groups::Groups,
    replica::{hosted::Hosted, machine::Replicated},
};
use bytes::Bytes;
use futures::future::join_all;
use quarry_meta_state::hash_written;
use quarry_proto::{refusal::Refusal, v1};
use quarry_raft::{LogIndex, SnapshotWriter};
use quarry_wire::ids::ShardId;
use sha2::{Digest as _, Sha256};
use std::{io, sync::Arc, time::Duration};
use tokio::{
    runtime::Handle,
    sync::{OwnedSemaphorePermit, Semaphore, mpsc},
    time::{Instant, timeout},
};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::task::task_tracker::TaskTrackerToken;
use tonic::Status;

/// State bytes per message.
const CHUNK_BYTES: usize = 256 << 10;
/// Messages buffered for a slow reader.
const CHUNKS_WAITING: usize = 4;
/// How long the buffer may stay full before the save is aborted.
const READER_TIMEOUT: Duration = Duration::from_secs(30);
/// Retry delay while another save is running.
const BUSY_RETRY: Duration = Duration::from_secs(1);
/// The number of the directory's Raft group.
const DIRECTORY_GROUP: u32 = 0;
/// Every group has reached log index 0, so a request for it hashes the current state.
const CURRENT_STATE: u64 = 0;

type PartSender = mpsc::Sender<Result<v1::SavedPart, Status>>;

/// Streams the whole state of one group.
pub(crate) async fn save(
    config: &MetaConfig,
    groups: &Groups,
    gate: &Gate,
    saving: &Arc<Semaphore>,
    request: v1::SaveGroupRequest,
    deadline: Instant,
) -> Result<ReceiverStream<Result<v1::SavedPart, Status>>, Refusal> {
    groups.ensure_bootstrapped()?;
    let busy = |_| refusals::not_ready("another backup is in progress on this node", BUSY_RETRY);
    let permit = Arc::clone(saving).try_acquire_owned().map_err(busy)?;
    // The gate counts the calls that a shutdown waits for. The stream outlives this function, so it keeps both guards.
    let in_progress = gate.enter()?;
    let guards = (permit, in_progress);
    if request.group == DIRECTORY_GROUP {
        stream(config, groups, &groups.directory, request.stale, deadline, guards).await
    } else {
        stream(config, groups, &groups.shard(ShardId(request.group))?.hosted, request.stale, deadline, guards).await
    }
}

async fn stream<S: Replicated>(
    config: &MetaConfig,
    groups: &Groups,
    hosted: &Hosted<S>,
    stale: bool,
    deadline: Instant,
    guards: (OwnedSemaphorePermit, TaskTrackerToken),
) -> Result<ReceiverStream<Result<v1::SavedPart, Status>>, Refusal> {
    if !stale {
        hosted.group.read_index(deadline).await.map_err(|error| refusals::read_refused(hosted.id(), error))?;
    }
    let (state, applied) = hosted.group.with(|machine, applied| (machine.state().clone(), applied));
    let state = state.for_backup();
    let (generation, shards) = groups.directory.read(|directory| (directory.generation(), directory.shards()));
    let head = v1::SavedHead {
        cluster: config.cluster.0.to_vec().into(),
        root: config.root.0.to_vec().into(),
        generation: generation.0,
        shards,
        build: env!("CARGO_PKG_VERSION").to_owned(),
        group: hosted.id().0,
        // The current term is an upper bound on the term of every applied entry.
        term: hosted.group.status().term.0,
        applied: applied.0,
        log_time_ms: state.log_time().0,
        feed: Some(state.feed_position().into()),
        length: 0,
    };
    tracing::info!(group = head.group, applied = head.applied, stale, "saving group state");
    let (parts, receiver) = mpsc::channel(CHUNKS_WAITING);
    let runtime = Handle::current();
    tokio::task::spawn_blocking(move || {
        if let Err(error) = send(&runtime, &parts, head, |out| state.encode_to(out)) {
            tracing::warn!(%error, "saving group state failed");
        }
        drop(guards);
    });
    Ok(ReceiverStream::new(receiver))
}

/// Streams the output of `encode`. The first message carries the total length, so `encode` runs twice, which is cheaper
/// than buffering the state.
fn send(
    runtime: &Handle,
    parts: &PartSender,
    head: v1::SavedHead,
    encode: impl Fn(&mut dyn io::Write) -> io::Result<()>,
) -> io::Result<()> {
    let mut counted = ByteCounter(0);
    encode(&mut counted)?;
    let head = v1::SavedHead { length: counted.0, ..head };
    let part = v1::SavedPart { head: Some(head), ..Default::default() };
    let mut chunks =
        ChunkWriter { runtime, parts, part, chunk: Vec::with_capacity(CHUNK_BYTES), digest: Sha256::new() };
    encode(&mut chunks)?;
    if !chunks.chunk.is_empty() {
        chunks.send_chunk()?;
    }
    chunks.part.digest = std::mem::take(&mut chunks.digest).finalize().to_vec().into();
    chunks.send()
}

struct ByteCounter(u64);

impl io::Write for ByteCounter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0 += bytes.len() as u64;
        Ok(bytes.len())
    }
    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Sends bytes in chunks. Blocks on a slow reader for at most [`READER_TIMEOUT`] per chunk.
struct ChunkWriter<'a> {
    runtime: &'a Handle,
    parts: &'a PartSender,
    /// The next message. Only the first has a head.
    part: v1::SavedPart,
    /// The payload of the next message.
    chunk: Vec<u8>,
    digest: Sha256,
}

impl ChunkWriter<'_> {
    fn send_chunk(&mut self) -> io::Result<()> {
        let chunk = Bytes::from(std::mem::replace(&mut self.chunk, Vec::with_capacity(CHUNK_BYTES)));
        self.digest.update(&chunk);
        self.part.crc = crc32c::crc32c(&chunk);
        self.part.chunk = chunk;
        self.send()
    }

    fn send(&mut self) -> io::Result<()> {
        let part = std::mem::take(&mut self.part);
        match self.runtime.block_on(async { timeout(READER_TIMEOUT, self.parts.send(Ok(part))).await }) {
            Ok(Ok(())) => Ok(()),
            Ok(Err(_)) => Err(io::Error::new(io::ErrorKind::BrokenPipe, "the backup client disconnected")),
            Err(_) => Err(io::Error::new(io::ErrorKind::TimedOut, "the backup client stopped reading")),
        }
    }
}

impl io::Write for ChunkWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let taken = bytes.len().min(CHUNK_BYTES - self.chunk.len());
        self.chunk.extend_from_slice(&bytes[..taken]);
        if self.chunk.len() == CHUNK_BYTES {
            self.send_chunk()?;
        }
        Ok(taken)
    }
    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Hashes the requested groups, or all groups if none is named. Each hash comes with its applied index.
pub(crate) async fn hashes(
    config: &MetaConfig,
    groups: &Groups,
    request: v1::StateHashRequest,
    deadline: Instant,
) -> Result<v1::StateHashReply, Refusal> {
    let now = |group: u32| v1::GroupIndex { group, index: CURRENT_STATE };
    let at = match request.at {
        none if none.is_empty() => (0..=groups.shard_count()).map(now).collect(),
        some => some,
    };
    let hashing = at.into_iter().map(|at| async move {
        if at.group == DIRECTORY_GROUP {
            hash(&groups.directory, at.index, deadline).await
        } else {
            hash(&groups.shard(ShardId(at.group))?.hosted, at.index, deadline).await
        }
    });
    let groups = join_all(hashing).await.into_iter().collect::<Result<Vec<_>, Refusal>>()?;
    Ok(v1::StateHashReply { groups, node: config.node.0 })
}

/// Hashes the state at the log index `index`. If the replica is past it, or does not reach it in time, this hashes the
/// current state.
async fn hash<S: Replicated>(hosted: &Hosted<S>, index: u64, deadline: Instant) -> Result<v1::GroupHash, Refusal> {
    let frozen = hosted.group.frozen_at(LogIndex(index), deadline).await;
    let group = hosted.id().0;
    let applied = frozen.last.0;
    let hashed = tokio::task::spawn_blocking(move || hash_of(frozen.state)).await.map_err(io::Error::other);
    let hash =
        hashed.flatten().map_err(|error| refusals::indeterminate(format!("the state was not hashed: {error}")))?;
    Ok(v1::GroupHash { group, applied, hash: hash.to_vec().into() })
}

/// Commits one tick in a group.
pub(crate) async fn stamp(
    groups: &Groups,
    request: v1::StampRequest,
    deadline: Instant,
) -> Result<v1::StampReply, Refusal> {
    async fn tick<S: Replicated>(hosted: &Hosted<S>, deadline: Instant) -> Result<v1::StampReply, Refusal> {
        hosted.leads()?;
        hosted.propose(S::tick(), deadline).await?;
        Ok(v1::StampReply { applied_ms: hosted.read(S::log_time).0 })
    }
    groups.ensure_bootstrapped()?;
    if request.group == DIRECTORY_GROUP {
        tick(&groups.directory, deadline).await
    } else {
        tick(&groups.shard(ShardId(request.group))?.hosted, deadline).await
    }
}

/// SHA-256 over a state's canonical bytes, as they are written to snapshots.
fn hash_of(state: Box<dyn SnapshotWriter>) -> io::Result<[u8; 32]> {
    hash_written(|out| state.write_to(out))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::machine::Frozen;
    use quarry_meta_state::Directory;

    #[test]
    fn a_frozen_state_has_the_same_hash_as_the_original() {
        let state = Directory::new();
        assert_eq!(hash_of(Box::new(Frozen(state.clone()))).unwrap(), state.hash());
    }

    #[tokio::test]
    async fn a_state_is_streamed_in_checksummed_chunks() {
        for length in [0, 1, CHUNK_BYTES, 2 * CHUNK_BYTES + 5] {
            let bytes = Bytes::from(vec![7; length]);
            let (parts, mut receiver) = mpsc::channel(8);
            let (head, sent) = (v1::SavedHead { group: 3, ..Default::default() }, bytes.clone());
            let runtime = Handle::current();
            let sending = tokio::task::spawn_blocking(move || {
                send(&runtime, &parts, head, |out| sent.chunks(100_000).try_for_each(|some| out.write_all(some)))
            });
            let (mut heads, mut whole, mut digest) = (0, Vec::new(), Bytes::new());
            while let Some(part) = receiver.recv().await.map(Result::unwrap) {
                if let Some(head) = part.head {
                    assert_eq!(head.length, length as u64);
                    heads += 1;
                }
                assert!(part.chunk.len() <= CHUNK_BYTES);
                assert_eq!(part.crc, if part.chunk.is_empty() { 0 } else { crc32c::crc32c(&part.chunk) });
                whole.extend_from_slice(&part.chunk);
                digest = part.digest;
            }
            sending.await.unwrap().unwrap();
            assert_eq!((heads, whole.len()), (1, length));
            assert_eq!(digest[..], Sha256::digest(&bytes)[..]);
        }
    }
}

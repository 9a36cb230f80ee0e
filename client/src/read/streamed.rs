//! Receives a data node's reply to the read of a page, from its journal or from an origin.
//!
//! The reply may begin with *notices*, which show that the node's queue advances. Its first part then has a ticket
//! (`staged.rs`), or begins a stream of the bytes. A stream continues where earlier attempts have ended.

use super::{
    check::check_payload,
    staged::{Partial, Staged, StagedReader},
};
use crate::{endpoints::buffers::Buffer, limits::deadline::Deadline, session::retry::Fault};
use bytes::Bytes;
use quarry_fabric::{Activity, Wait};
use quarry_proto::v1;
use quarry_wire::ids::NodeId;
use std::{mem, pin::pin, sync::Arc};
use tonic::Streaming;

/// A message of such a reply.
pub(crate) trait Part {
    fn is_notice(&self) -> bool;
    fn skipped(&self) -> u64;
    fn into_chunk(self) -> Bytes;
}

impl Part for v1::PagePart {
    fn is_notice(&self) -> bool {
        self.queued
    }
    fn skipped(&self) -> u64 {
        self.skipped
    }
    fn into_chunk(self) -> Bytes {
        self.chunk
    }
}

impl Part for v1::OriginPagePart {
    fn is_notice(&self) -> bool {
        self.queued
    }
    fn skipped(&self) -> u64 {
        self.skipped
    }
    fn into_chunk(self) -> Bytes {
        self.chunk
    }
}

pub(crate) enum StreamError {
    Broken(Fault),
    Corrupt(String),
}

/// Waits for the messages of one reply.
pub(crate) struct Receiver<'a> {
    reader: &'a StagedReader,
    deadline: &'a Deadline,
    /// The limit for each message, besides that of `deadline`.
    wait: Wait,
    /// The other streams from the node. They share one connection, so a message may wait behind their bytes.
    connection: Arc<Activity>,
}

impl<'a> Receiver<'a> {
    pub(crate) fn new(reader: &'a StagedReader, node: NodeId, deadline: &'a Deadline, wait: Wait) -> Self {
        Self { reader, deadline, wait, connection: reader.traffic.streams_from(node) }
    }

    /// Awaits the beginning of the reply, or one of its messages.
    pub(crate) async fn wait_for<T>(&self, step: impl Future<Output = Result<T, Fault>>) -> Result<T, Fault> {
        let step = pin!(step);
        let step = self.deadline.behind(&self.connection, step);
        self.wait.restarted().run(&self.connection, step).await.flatten().unwrap_or(Err(Fault::TimedOut))
    }

    /// The next part that is no notice.
    pub(crate) async fn next<T: Part>(&self, parts: &mut Streaming<T>) -> Result<Option<T>, Fault> {
        loop {
            let part = self.wait_for(async { parts.message().await.map_err(|status| Fault::of(&status)) }).await?;
            if !part.as_ref().is_some_and(T::is_notice) {
                return Ok(part);
            }
            self.reader.traffic.record_notice();
            self.reader.record_progress(self.deadline);
        }
    }

    /// Receives the bytes that `partial` lacks, and verifies all against their length and CRC. They are empty if they
    /// went `into` a buffer. After [`Staged::Failed`], the next stream begins at the first byte.
    pub(crate) async fn receive<T: Part>(
        &self,
        (first, mut parts): (T, Streaming<T>),
        (len, crc): (usize, u32),
        partial: &mut Partial,
        mut into: Option<&mut Buffer>,
    ) -> Result<Staged<Bytes>, StreamError> {
        let skipped = first.skipped();
        if !partial.begin_stream((len, crc), skipped) {
            return Ok(Staged::Failed);
        }
        if into.is_none() {
            partial.streamed.reserve_exact(len - partial.done);
        }

        let mut chunk = first.into_chunk();
        loop {
            if partial.done + chunk.len() > len {
                *partial = Partial::default();
                return Err(StreamError::Corrupt(format!("the page is longer than the signed {len} bytes")));
            }
            match &mut into {
                Some(buffer) => buffer.bytes()[partial.done..][..chunk.len()].copy_from_slice(&chunk),
                None => partial.streamed.extend_from_slice(&chunk),
            }
            partial.done += chunk.len();
            self.reader.record_progress(self.deadline);

            let Some(part) = self.next(&mut parts).await.map_err(StreamError::Broken)? else { break };
            chunk = part.into_chunk();
            self.connection.record();
        }

        let Partial { done, streamed, .. } = mem::take(partial);
        let payload = into.map_or(&streamed[..], |buffer| &buffer.bytes()[..done]);
        match check_payload(payload, len as u64, crc) {
            Ok(()) => Ok(Staged::Done(streamed.into())),
            // The damage may lie in the earlier bytes, which another node may have sent.
            Err(_) if skipped > 0 => Ok(Staged::Failed),
            Err(what) => Err(StreamError::Corrupt(what)),
        }
    }
}

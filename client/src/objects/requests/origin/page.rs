//! Reads one page of an origin's object through one data node, and verifies its length and CRC.

use super::failover::Miss;
use crate::{
    limits::deadline::Deadline,
    read::{
        PageBytes,
        staged::{Partial, Staged, StagedRead},
        streamed::{Receiver, StreamError},
    },
    session::{control, retry::Fault},
    shared::Shared,
};
use quarry_cluster::with_timeout;
use quarry_proto::v1;
use quarry_wire::ids::NodeId;
use std::ops::Range;

pub(super) struct OriginRead<'a> {
    pub(super) shared: &'a Shared,
    pub(super) request: &'a v1::ReadOriginRequest,
    pub(super) page_bytes: u64,
    /// Lies within the page. `None` for all of it.
    pub(super) range: Option<&'a Range<u64>>,
    pub(super) deadline: &'a Deadline,
}

impl OriginRead<'_> {
    pub(super) fn wanted_bytes(&self) -> u64 {
        self.range.map_or(self.page_bytes, |range| range.end - range.start)
    }

    /// Reads from the staging area of `node` if possible, and otherwise by a stream.
    pub(super) async fn read_from(&self, node: NodeId) -> Result<PageBytes, Miss> {
        let mut partial = Partial::default();
        let mut furthest = 0;
        // The staged read may fail, and then a stream that continues damaged bytes. The next one has the whole page.
        let mut failures = 0;
        while failures < 3 {
            let by_rdma = failures == 0 && self.shared.reader.staged.is_preferred(node, self.wanted_bytes(), &partial);
            match self.attempt(node, by_rdma, &mut partial).await {
                Ok(Staged::Done(page)) => return Ok(page),
                Ok(Staged::Paused) => {}
                Ok(Staged::Failed) => failures += 1,
                // A stream that broke after new bytes is worth continuing.
                Err(Miss::Node(Fault::Transport(_))) if partial.done > furthest => {}
                Err(miss) => return Err(miss),
            }
            furthest = furthest.max(partial.done);
        }
        Err(Fault::Untrusted(format!("{node} staged the page instead of streaming it")).into())
    }

    /// Requests the bytes that `partial` lacks.
    async fn attempt(&self, node: NodeId, by_rdma: bool, partial: &mut Partial) -> Result<Staged<PageBytes>, Miss> {
        let Self { shared, page_bytes, range, deadline, .. } = *self;
        let Shared { session, reader, .. } = shared;
        let (options, sent) = reader.staged.begin(node, by_rdma, range, partial, deadline);
        let request = v1::ReadOriginRequest { options: Some(options), ..self.request.clone() };
        let until = deadline.at();
        let open = |link| async move { control::origins(link).read_origin(with_timeout(request, until)).await };
        let receiver = Receiver::new(&reader.staged, node, deadline, deadline.end().into());
        let mut parts =
            receiver.wait_for(Box::pin(session.control.open_stream(node, "ReadOrigin", until, open))).await?;
        let first = receiver.next(&mut parts).await?.unwrap_or_default();
        if let Some(failure) = first.failure {
            return Err(Miss::Origin(failure));
        }

        if range.is_some() && first.range_crc.is_none() {
            return Err(Fault::Untrusted(format!("{node} sent no checksum of the range")).into());
        }
        let (held, crc) = range.cloned().zip(first.range_crc).unwrap_or((0..page_bytes, first.crc));
        let len = usize::try_from(held.end - held.start).expect("a page fits in memory");
        let page_crc = first.crc;
        let verified = |bytes| PageBytes { bytes, offset: held.start, page_bytes, page_crc };
        if let Some(staged) = &first.staged {
            if !by_rdma {
                return Ok(Staged::Failed);
            }
            let stall_timeout = session.options.attempt_timeout;
            let read = StagedRead { node, staged, sent, len, crc, deadline, stall_timeout };
            return Ok(reader.staged.read(&read, partial, None).await.map(verified));
        }

        match receiver.receive((first, parts), (len, crc), partial, None).await {
            Ok(received) => Ok(received.map(verified)),
            Err(StreamError::Broken(fault)) => Err(fault.into()),
            Err(StreamError::Corrupt(_)) => {
                session.counters.damaged.add(1);
                Err(Fault::Untrusted(format!("the page from {node} has the wrong length or CRC")).into())
            }
        }
    }
}

//! Stats, lists and reads a namespace's origin on behalf of `Objects`.
//!
//! The client never contacts the origin itself. It calls a data node, which holds the credentials and the cache.
//!
//! `ask` tries the data nodes in the order that all clients derive from the `item`, and a `Miss` is the failure of one.
//! A `mark` counts the deletes of the key's shard. A data node uses a cached reply only if it has the same mark.

use super::{
    failover::{Miss, ask},
    rendezvous,
};
use crate::{
    checksum,
    error::untrusted,
    objects::{
        error::{ObjectError, unimplemented},
        requests::shards::key_bytes,
        types::{LeftOut, ObjectStat},
    },
    read::{
        PageBytes,
        staged::{Partial, Staged, StagedRead},
    },
    session::{control, retry::Fault},
    shared::Shared,
};
use bytes::Bytes;
use quarry_cluster::with_timeout;
use quarry_proto::{
    rpc,
    v1::{self, origin_failure::Kind},
};
use quarry_wire::{
    ids::{NamespaceId, NodeId},
    object::{Layout, ObjectKey},
};
use std::ops::Range;
use tokio::time::{Instant, timeout_at};
use tonic::{Code, Streaming};

const REMOVED: &str = "another program has removed it from the origin: put it again, or delete the key";

#[derive(Clone, Copy, Debug)]
pub(crate) struct Origin<'a> {
    pub(crate) shared: &'a Shared,
    pub(crate) namespace: NamespaceId,
}

/// One reply to a listing of the origin.
pub(crate) struct OriginPage {
    pub(crate) entries: Vec<ObjectStat>,
    pub(crate) left_out: Vec<LeftOut>,
    /// The token that continues the listing; empty at its end.
    pub(crate) resume: Bytes,
}

impl Origin<'_> {
    /// What the origin stores under `key`, no older than the shard's `mark`.
    pub(crate) async fn stat(
        self,
        key: &ObjectKey,
        mark: Option<v1::MissMark>,
        deadline: Instant,
    ) -> Result<Option<ObjectStat>, ObjectError> {
        self.head(key, mark, false, deadline).await
    }

    /// Like [`stat`](Self::stat), but the data node does not answer from its cache.
    pub(crate) async fn stat_fresh(
        self,
        key: &ObjectKey,
        mark: Option<v1::MissMark>,
        deadline: Instant,
    ) -> Result<Option<ObjectStat>, ObjectError> {
        self.head(key, mark, true, deadline).await
    }

    /// What readers get for an uploaded object without pages: another program may have replaced or removed it.
    pub(crate) async fn revalidate(
        self,
        mut uploaded: ObjectStat,
        mark: Option<v1::MissMark>,
        deadline: Instant,
    ) -> Result<ObjectStat, ObjectError> {
        let mut found = self.stat(&uploaded.key, mark, deadline).await?;
        if !found.as_ref().is_some_and(|found| found.is_same_object(&uploaded)) {
            // The cached reply may be older than the upload.
            found = self.stat_fresh(&uploaded.key, mark, deadline).await?;
        }
        uploaded.confirm_digests(found.as_ref());
        Ok(match found {
            Some(found) if found.is_same_object(&uploaded) => ObjectStat { etag: found.etag, ..uploaded },
            Some(other) => other,
            None => ObjectStat { detail: REMOVED.to_owned(), ..uploaded },
        })
    }

    async fn head(
        self,
        key: &ObjectKey,
        mark: Option<v1::MissMark>,
        fresh: bool,
        deadline: Instant,
    ) -> Result<Option<ObjectStat>, ObjectError> {
        let attempt = |node| async move {
            let request = v1::StatOriginRequest { namespace: self.namespace.0, key: key_bytes(key), mark, fresh };
            let reply = self
                .shared
                .session
                .control
                .try_node(node, rpc::stat_origin(&request).if_unknown(unimplemented), deadline)
                .await?;
            reply.failure.map_or(Ok(reply.object), |failure| Err(Miss::Origin(failure)))
        };
        let item = rendezvous::item(self.namespace, key.as_ref(), None);
        let object = Box::pin(ask(self.shared, item, deadline, attempt)).await?;
        Ok(object.map(|object| ObjectStat::of_origin(key.clone(), object)))
    }

    /// Lists keys in byte order.
    pub(crate) async fn list(
        self,
        request: &v1::ListOriginRequest,
        deadline: Instant,
    ) -> Result<OriginPage, ObjectError> {
        let attempt = |node| async move {
            let control = &self.shared.session.control;
            let mut reply =
                control.try_node(node, rpc::list_origin(request).if_unknown(unimplemented), deadline).await?;
            reply.failure.take().map_or(Ok(reply), |failure| Err(Miss::Origin(failure)))
        };
        let item = rendezvous::item(self.namespace, &request.prefix, None);
        let reply = Box::pin(ask(self.shared, item, deadline, attempt)).await?;
        let decode = |v1::list_origin_reply::Entry { key, etag, length, modified_ms }| {
            let key =
                ObjectKey::for_reading(key).map_err(|error| untrusted(&format!("invalid list entry: {error}")))?;
            Ok(ObjectStat::of_origin(key, v1::OriginObject { etag, length, modified_ms, ..Default::default() }))
        };
        let entries = reply.entries.into_iter().chain(reply.read_only).map(decode);
        let mut entries = entries.collect::<Result<Vec<_>, ObjectError>>()?;
        entries.sort_by(|one, other| one.key.cmp(&other.key));
        let left_out = reply.left_out.into_iter().map(|it| LeftOut { name: it.name, why: it.why }).collect();
        Ok(OriginPage { entries, left_out, resume: reply.resume })
    }

    /// Reads one page of the object with this `etag`, or at least a `range` of it, and verifies length and CRC.
    pub(crate) async fn read(
        self,
        key: &ObjectKey,
        etag: &str,
        layout: Layout,
        page: u32,
        range: Option<&Range<u64>>,
        deadline: Instant,
    ) -> Result<PageBytes, ObjectError> {
        let request = &v1::ReadOriginRequest {
            namespace: self.namespace.0,
            key: key_bytes(key),
            etag: etag.to_owned(),
            length: layout.length(),
            page,
            options: None,
        };
        let Range { start, end } = layout.page(page);
        self.shared.reader.staged.prepare(range.map_or(end - start, |it| it.end - it.start), deadline).await;
        let attempt = |node| async move {
            match timeout_at(deadline, self.read_from(node, request, end - start, range, deadline)).await {
                Ok(Err(Miss::Origin(failure))) if failure.kind() == Kind::Changed => {
                    Err(Miss::Final(ObjectError::Changed { key: key.clone() }))
                }
                Ok(result) => result,
                Err(_) => Err(Fault::TimedOut.into()),
            }
        };
        Box::pin(ask(self.shared, rendezvous::item(self.namespace, key.as_ref(), Some(page)), deadline, attempt)).await
    }

    /// Reads from the staging area of `node` if possible, and otherwise by a stream.
    async fn read_from(
        self,
        node: NodeId,
        request: &v1::ReadOriginRequest,
        page_bytes: u64,
        range: Option<&Range<u64>>,
        deadline: Instant,
    ) -> Result<PageBytes, Miss> {
        let wanted = range.map_or(page_bytes, |range| range.end - range.start);
        let mut partial = Partial::default();
        while self.shared.reader.staged.is_preferred(node, wanted) {
            match self.attempt(node, request, page_bytes, range, Some(&mut partial), deadline).await? {
                Staged::Done(page) => return Ok(page),
                Staged::Paused => {}
                Staged::Failed => break,
            }
        }
        match self.attempt(node, request, page_bytes, range, None, deadline).await? {
            Staged::Done(page) => Ok(page),
            Staged::Paused | Staged::Failed => {
                Err(Fault::Untrusted(format!("{node} staged the page instead of streaming it")).into())
            }
        }
    }

    /// Requests the page once. With `partial`, which has the bytes of earlier attempts, it asks for a ticket and reads
    /// the staging area. Otherwise the bytes come in the reply's stream.
    async fn attempt(
        self,
        node: NodeId,
        request: &v1::ReadOriginRequest,
        page_bytes: u64,
        range: Option<&Range<u64>>,
        partial: Option<&mut Partial>,
        deadline: Instant,
    ) -> Result<Staged<PageBytes>, Miss> {
        let Shared { session, reader, .. } = self.shared;
        let (options, sent) = reader.staged.begin(node, partial.is_some(), range);
        let request = v1::ReadOriginRequest { options: Some(options), ..request.clone() };
        let open = |link| async move {
            let parts = control::origins(link).read_origin(with_timeout(request, deadline)).await;
            parts.map_err(|status| if status.code() == Code::Unimplemented { unimplemented().into() } else { status })
        };
        let mut parts = session.control.open_stream(node, "ReadOrigin", deadline, open).await?;
        let first = next_part(&mut parts).await?.unwrap_or_default();
        // An older node ignores the range.
        let (held, crc) = range.cloned().zip(first.range_crc).unwrap_or((0..page_bytes, first.crc));
        let len = usize::try_from(held.end - held.start).expect("a page fits in memory");
        let page_crc = first.crc;
        let verified = |bytes| PageBytes { bytes, offset: held.start, page_bytes, page_crc };
        if let Some(staged) = &first.staged {
            let Some(partial) = partial else { return Ok(Staged::Failed) };
            let stall_timeout = session.options.attempt_timeout;
            let read = StagedRead { node, staged, sent, len, crc, until: deadline, stall_timeout };
            return Ok(reader.staged.read(&read, partial, None).await.map(verified));
        }
        let mut bytes = Vec::with_capacity(len);
        let mut part = Some(first);
        while let Some(v1::OriginPagePart { chunk, .. }) = part {
            if bytes.len() + chunk.len() > len {
                return Err(Fault::Untrusted(format!("{node} sent more than the expected {len} bytes")).into());
            }
            bytes.extend_from_slice(&chunk);
            part = next_part(&mut parts).await?;
        }
        if bytes.len() != len || crc != checksum::of(&bytes) {
            session.counters.damaged.add(1);
            return Err(Fault::Untrusted(format!("the page from {node} has the wrong length or CRC")).into());
        }
        Ok(Staged::Done(verified(bytes.into())))
    }
}

async fn next_part(parts: &mut Streaming<v1::OriginPagePart>) -> Result<Option<v1::OriginPagePart>, Miss> {
    match parts.message().await.map_err(|status| Fault::of(&status))? {
        Some(v1::OriginPagePart { failure: Some(failure), .. }) => Err(Miss::Origin(failure)),
        part => Ok(part),
    }
}

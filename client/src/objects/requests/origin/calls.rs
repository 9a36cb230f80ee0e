//! Stats, lists and reads a namespace's origin on behalf of `Objects`.
//!
//! The client never contacts the origin itself. It calls a data node, which holds the credentials and the cache.
//!
//! `ask` tries the data nodes in the order that all clients derive from the `item`, and a `Miss` is the failure of one.
//! A `mark` counts the deletes of the key's shard. A data node uses a cached reply only if it has the same mark.

use super::{
    failover::{Miss, ask, ask_patiently},
    page::OriginRead,
    rendezvous,
};
use crate::{
    error::untrusted,
    limits::{TimeLimit, deadline::Deadline},
    objects::{
        error::ObjectError,
        requests::shards::key_bytes,
        types::{LeftOut, ObjectStat},
    },
    read::PageBytes,
    shared::Shared,
};
use bytes::Bytes;
use quarry_proto::{
    rpc,
    v1::{self, origin_failure::Kind},
};
use quarry_wire::{
    ids::NamespaceId,
    object::{Layout, ObjectKey},
};
use std::ops::Range;
use tokio::time::Instant;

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
            let reply = self.shared.session.control.try_node(node, rpc::stat_origin(&request), deadline).await?;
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
            let mut reply = control.try_node(node, rpc::list_origin(request), deadline).await?;
            reply.failure.take().map_or(Ok(reply), |failure| Err(Miss::Origin(failure)))
        };
        let item = rendezvous::item(self.namespace, &request.prefix, None);
        let reply = Box::pin(ask(self.shared, item, deadline, attempt)).await?;
        let decode = |v1::list_origin_reply::Entry { key, etag, length, modified_ms, is_archived }| {
            let key =
                ObjectKey::for_reading(key).map_err(|error| untrusted(&format!("invalid list entry: {error}")))?;
            let object = v1::OriginObject { etag, length, modified_ms, ..Default::default() };
            Ok(ObjectStat { is_archived, ..ObjectStat::of_origin(key, object) })
        };
        let entries = reply.entries.into_iter().map(decode).collect::<Result<_, ObjectError>>()?;
        let left_out = reply.left_out.into_iter().map(|it| LeftOut { name: it.name, why: it.why }).collect();
        Ok(OriginPage { entries, left_out, resume: reply.resume })
    }

    /// Reads one page of the object with this `etag`, or at least a `range` of it, and verifies length and CRC.
    pub(crate) async fn read(
        self,
        stat: &ObjectStat,
        etag: &str,
        layout: Layout,
        page: u32,
        range: Option<&Range<u64>>,
        limit: TimeLimit,
    ) -> Result<PageBytes, ObjectError> {
        let key = &stat.key;
        let request = &v1::ReadOriginRequest {
            namespace: self.namespace.0,
            key: key_bytes(key),
            etag: etag.to_owned(),
            length: layout.length(),
            page,
            options: None,
            is_foreign: stat.version.is_none(),
            page_crc: if layout.pages() == 1 { stat.checksum } else { None },
        };
        let Range { start, end } = layout.page(page);
        let deadline = &Deadline::moving(limit);
        let read = &OriginRead { shared: self.shared, request, page_bytes: end - start, range, deadline };
        self.shared.reader.staged.prepare(read.wanted_bytes(), deadline.at()).await;

        let attempt = |node| async move {
            match read.read_from(node).await {
                Err(Miss::Origin(failure)) if failure.kind() == Kind::Changed => {
                    Err(Miss::Final(ObjectError::Changed { key: key.clone() }))
                }
                Err(Miss::Origin(failure)) if failure.kind() == Kind::Damaged => {
                    Err(Miss::Final(ObjectError::Corrupt { key: key.clone(), what: failure.why }))
                }
                result => result,
            }
        };
        let item = rendezvous::item(self.namespace, key.as_ref(), Some(page));
        Box::pin(ask_patiently(self.shared, item, deadline, attempt)).await
    }
}

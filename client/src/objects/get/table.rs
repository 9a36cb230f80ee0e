//! Helps `PageReader` with an object that a multipart upload has made.
//!
//! Each part begins a new page, so such an object can have short pages in its middle. The shard's *part table* has the
//! first page and the length of each part. Reads of the origin ignore the parts, and cut the object into equal pages,
//! which `Layout` describes.

use crate::{
    checksum,
    error::untrusted,
    limits::TimeLimit,
    objects::{Objects, error::ObjectError, put::session::PutSession, types::ObjectStat},
    read::PageBytes,
};
use quarry_proto::rpc;
use quarry_wire::{
    ids::ShardId,
    object::{Layout, PageMap, PartPages, PartTable},
};
use std::{ops::Range, sync::Arc};
use tokio::time::Instant;

/// Returns how the object is cut into pages: by its part table, or by `layout` if the shard has none, as after the
/// pages were freed.
pub(super) async fn page_map(
    objects: &Objects,
    stat: &ObjectStat,
    layout: Layout,
    deadline: Instant,
) -> Result<PageMap, ObjectError> {
    if !stat.has_part_table {
        return Ok(layout.into());
    }
    let Some(version) = stat.version else { return Ok(layout.into()) };
    let session = &PutSession { shards: objects.shards(), key: stat.key.clone(), version };
    let call = |shard: ShardId| async move {
        let request = session.message(shard);
        session.shards.control().call_leader(shard.0, rpc::read_part_table(&request), deadline).await
    };
    let reply = session.shards.routed(&session.key, call).await?;
    if reply.lengths.is_empty() {
        return Ok(layout.into());
    }
    let parts = reply.first_pages.into_iter().zip(reply.lengths);
    let parts: Vec<_> = parts.map(|(first_page, length)| PartPages { first_page, length }).collect();
    let map = PartTable::try_from(parts).ok().map(|table| PageMap::from(Arc::new(table)));
    Ok(map.filter(|map| map.layout() == layout).ok_or_else(|| untrusted("the part table does not fit the object"))?)
}

/// Reads `bytes`, which are one page in the cluster, from the one or two pages of the origin that hold them.
pub(super) async fn read_from_origin(
    objects: &Objects,
    (stat, etag): (&ObjectStat, &str),
    layout: Layout,
    bytes: Range<u64>,
    limit: TimeLimit,
) -> Result<PageBytes, ObjectError> {
    let page_bytes = bytes.end - bytes.start;
    let mut all = Vec::with_capacity(usize::try_from(page_bytes).expect("a page fits in memory"));
    for number in layout.pages_of(bytes.clone()) {
        let page = layout.page(number);
        let wanted = bytes.start.max(page.start) - page.start..bytes.end.min(page.end) - page.start;
        let found = objects.origin().read(stat, etag, layout, number, Some(&wanted), limit).await?;
        all.extend_from_slice(&found.bytes[found.indices(&wanted)]);
    }
    Ok(PageBytes { page_crc: checksum::of(&all), bytes: all.into(), offset: 0, page_bytes })
}

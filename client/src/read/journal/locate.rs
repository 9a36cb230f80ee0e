//! Locates the journaled copies of durable values, batched by shard.
//!
//! The replies are unsigned. `page.rs` accepts a payload only if its holder signs the page that the reply describes.

use crate::{
    error::{CallError, GetError, untrusted},
    read::resolve::each_shard,
    session::control::Control,
    types::{Availability, JournaledCopy, Status},
};
use bytes::Bytes;
use quarry_proto::{
    convert,
    refusal::Refusal,
    rpc,
    v1::{self, located::State},
};
use quarry_wire::{
    frame::FrameKind,
    ids::{NamespaceId, NodeId, ShardId, SlotIndex},
    key::Key,
    limits::EXTENT_BYTES,
    page::{Content, Page, PageName},
};
use std::time::Duration;
use tokio::time::Instant;

/// A durable value, as its shard describes it.
#[derive(Clone, Debug)]
pub(crate) struct Located {
    pub(crate) status: Status,
    /// The available holders and their pages.
    pub(crate) pages: Vec<(NodeId, Page)>,
}

/// Locates `keys`. One result per key, in order.
pub(crate) async fn locate(
    control: &Control,
    namespace: NamespaceId,
    keys: &[Key],
    deadline: Instant,
) -> Vec<Result<Option<Located>, GetError>> {
    let query = |shard, keys: Vec<Key>| async move {
        let invalid = |error: Refusal| GetError::Call(untrusted(&error.to_string()));
        match call(control, namespace, shard, &keys, deadline).await {
            Ok(items) => keys.iter().zip(items).map(|(key, it)| decode(namespace, key, it).map_err(invalid)).collect(),
            Err(error) => keys.iter().map(|_| Err(error.clone().into())).collect(),
        }
    };
    each_shard(control, namespace, keys, query).await
}

async fn call(
    control: &Control,
    namespace: NamespaceId,
    shard: ShardId,
    keys: &[Key],
    deadline: Instant,
) -> Result<Vec<v1::Located>, CallError> {
    let request = v1::LocateRequest {
        shard: shard.0,
        namespace: namespace.0,
        keys: keys.iter().map(|key| Bytes::copy_from_slice(key.as_bytes())).collect(),
        seen: control.view().read().seen(),
    };
    let reply = control.call_leader(shard.0, rpc::locate(&request), deadline).await?;
    control.record_reply(shard.0, reply.applied_ms, reply.changes);
    if reply.items.len() != keys.len() {
        return Err(untrusted(&format!("expected {} results, found {}", keys.len(), reply.items.len())));
    }
    Ok(reply.items)
}

pub(crate) fn decode(namespace: NamespaceId, key: &Key, item: v1::Located) -> Result<Option<Located>, Refusal> {
    let availability = match item.state() {
        State::NotFound => return Ok(None),
        State::Present => Availability::Present,
        State::Loading => Availability::Loading,
        State::Waiting => Availability::Waiting,
        State::Lost => Availability::Lost,
        State::Unspecified => return Err(Refusal::malformed("state", "a known state", item.state)),
    };
    let v1::Located { payload_bytes, payload_crc, .. } = item;
    let kind = convert::frame_kind(item.kind)?;
    if kind != FrameKind::Value {
        return Err(Refusal::malformed("kind", "a value", format_args!("{kind:?}")));
    }
    if payload_bytes > EXTENT_BYTES {
        return Err(Refusal::malformed("payload_bytes", format_args!("at most {EXTENT_BYTES}"), payload_bytes));
    }
    let version = convert::required("version", item.version)?.try_into()?;
    let mut journaled = Vec::new();
    let mut pages = Vec::new();
    for copy in item.journaled {
        let node = NodeId(copy.node);
        let grant = convert::grant_id(copy.grant)?;
        let slot = SlotIndex(copy.slot);
        journaled.push(JournaledCopy { node, available: copy.available });
        if copy.available {
            let name = PageName { namespace, key: key.clone(), version, number: 0, grant, slot };
            pages.push((node, Page { name, content: Content { kind, payload_bytes, payload_crc } }));
        }
    }
    let status = Status {
        availability,
        version,
        payload_bytes,
        payload_crc,
        copies_wanted: u8::try_from(item.copies_wanted)
            .map_err(|_| Refusal::malformed("copies_wanted", "a small number", item.copies_wanted))?,
        journaled,
        resident: item.resident.into_iter().map(NodeId).collect(),
        hold_left: item.hold_left_ms.map(Duration::from_millis),
    };
    Ok(Some(Located { status, pages }))
}

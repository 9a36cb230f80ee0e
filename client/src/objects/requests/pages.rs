//! Decodes where a stat has found the only page of each small object, so that the read needs no further call.

use super::shards::Lookup;
use crate::{
    objects::types::Record,
    read::{
        Located, decode_located,
        resolve::{self, cache::ValueLocation, signatures::Checks},
    },
    session::Session,
};
use quarry_proto::v1;
use quarry_wire::{ids::NamespaceId, key::Key};
use std::{sync::Arc, time::Duration};
use tokio::time::Instant;

/// Where the only page of an object was at its stat.
#[derive(Clone, Debug)]
pub(crate) enum PageLocation {
    Resident(Arc<ValueLocation>),
    Journaled(Located),
}

/// The key of the first page of `record`.
fn first_page(record: Option<&Record>) -> Option<Key> {
    let Record::Object(stat) = record? else { return None };
    Some(stat.key.page(stat.version?, 0).to_key())
}

/// Adds to `lookups` the locations in their `reply`, whose request was `sent` at this boot time.
///
/// A location that fails its verification is left out. The read then asks the shard itself, and reports the failure.
pub(super) async fn add_locations(
    session: &Session,
    namespace: NamespaceId,
    lookups: &mut [Lookup],
    reply: v1::StatObjectsReply,
    sent: Duration,
    deadline: Instant,
) {
    let mut leased = Vec::new();
    for (index, (lookup, item)) in lookups.iter_mut().zip(reply.items).enumerate() {
        let Some(key) = first_page(lookup.record.as_ref()) else { continue };
        if item.is_leased {
            leased.push((index, key));
        } else if let Some(Ok(Some(located))) = item.journaled.map(|it| decode_located(namespace, &key, it))
            && !located.pages.is_empty()
        {
            lookup.page = Some(PageLocation::Journaled(located));
        }
    }
    let Some(descriptors) = reply.leased else { return };
    let keys: Vec<&Key> = leased.iter().map(|(_, key)| key).collect();
    let lease = resolve::lease_span(sent, descriptors.lease_ms, session.options.lease);
    let verified = resolve::verify_reply(session, namespace, &keys, &descriptors, lease, Checks::OneCopy, deadline);
    for ((index, _), found) in leased.iter().zip(verified.await.unwrap_or_default()) {
        lookups[*index].page = found.ok().flatten().filter(|it| !it.copies.is_empty()).map(PageLocation::Resident);
    }
}

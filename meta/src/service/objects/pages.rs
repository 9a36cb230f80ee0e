//! Locates the pages of small objects for `StatObjects`, so that a get takes one call and one read.
//!
//! A *small* object has one page of at most [`STREAMED_BYTES_MAX`]. If that page is in memory and can be leased at once,
//! the reply has its descriptor. Otherwise it names the journals. Only a call for many pages waits for a log entry.

use crate::{
    service::{control::resolve, durability::located, messages::millis_u32},
    shard::{HostedShard, loads::is_worth_a_wait, read_leases},
};
use quarry_meta_state::{Shard, shard::objects::ObjectRecord};
use quarry_proto::{refusal::Refusal, v1, v1::stat_objects_reply::Item};
use quarry_wire::{
    ids::{NamespaceId, NodeId},
    key::Key,
    limits::STREAMED_BYTES_MAX,
    object::ObjectKey,
    units::LogTime,
};
use std::{collections::BTreeSet, time::Duration};
use tokio::time::Instant;

/// The pages that one stat asks for.
pub(super) struct SmallPages<'a> {
    pub(super) shard: &'a HostedShard,
    pub(super) namespace: NamespaceId,
    pub(super) keys: &'a [ObjectKey],
    pub(super) wanted_lease: Duration,
}

impl SmallPages<'_> {
    /// Starts the loads and the raise of the horizon that the pages need, and waits for them if many pages share them.
    pub(super) async fn prepare(&self, deadline: Instant) -> Result<(), Refusal> {
        let Self { shard, namespace, wanted_lease, .. } = *self;
        let (resident, cold): (Vec<_>, Vec<_>) = shard.hosted.read(|state| {
            let pages = self.keys.iter().filter_map(|key| self.page_of(state, key));
            pages.partition(|page| state.is_resident(namespace, page))
        });
        if is_worth_a_wait(resident.len() + cold.len()) {
            shard.cover_lease(wanted_lease, deadline).await?;
        } else if !resident.is_empty() {
            shard.cover_later_leases(wanted_lease)?;
        }
        resolve::load(shard, namespace, cold, true, resolve::load_deadline(wanted_lease, deadline)).await;
        Ok(())
    }

    /// Adds the pages to the `items` of their objects, and returns the descriptors of those that it has leased. The
    /// caller has confirmed its leadership. The journals of `silent` nodes count as unavailable.
    pub(super) fn describe(
        &self,
        state: &Shard,
        now: LogTime,
        silent: &BTreeSet<NodeId>,
        items: &mut [Item],
    ) -> Option<v1::ResolveReply> {
        let leased = self.lease(state, now, items);
        for (key, item) in self.keys.iter().zip(items).filter(|(_, item)| !item.is_leased) {
            let page = self.page_of(state, key).and_then(|page| state.locate(self.namespace, &page, silent));
            item.journaled = page.map(|page| v1::Located { resident: Vec::new(), ..located(now, &page, false) });
        }
        leased
    }

    /// Leases the pages that are in memory, and marks their `items`.
    fn lease(&self, state: &Shard, now: LogTime, items: &mut [Item]) -> Option<v1::ResolveReply> {
        let resident = |(index, key)| {
            let page = state.resolve(self.namespace, &self.page_of(state, key)?)?;
            (!page.copies.is_empty()).then_some((index, page))
        };
        let (indices, pages): (Vec<usize>, Vec<_>) = self.keys.iter().enumerate().filter_map(resident).unzip();
        if pages.is_empty() {
            return None;
        }
        let usage = Some((&self.shard.eviction.leased_values, now));
        let (reply, leased) = resolve::build_reply(state, &self.shard.trees, pages.into_iter().map(Some), usage);
        let lease = read_leases::lease_at_once(self.shard, state, now, self.wanted_lease, &leased)?;
        for index in indices {
            items[index].is_leased = true;
        }
        Some(v1::ResolveReply { lease_ms: millis_u32(lease), ..reply })
    }

    fn page_of(&self, state: &Shard, key: &ObjectKey) -> Option<Key> {
        let ObjectRecord { id, manifest, extras, .. } = &**state.object(self.namespace, key)?;
        let manifest = manifest.as_ref()?;
        // The pages of a multipart upload have other numbers.
        let is_small = (1..=STREAMED_BYTES_MAX).contains(&manifest.length) && extras.parts.is_none();
        if is_small && manifest.has_pages { Some(key.page(id.version, 0).to_key()) } else { None }
    }
}

//! What each namespace occupies, for status replies and metrics.
//!
//! All figures are running totals, so the cost follows the number of namespaces, and not that of their values.

use super::Shard;
use quarry_wire::ids::NamespaceId;
use std::collections::BTreeMap;

/// What one namespace occupies. Bytes on data nodes count all copies.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Footprint {
    /// The granted, committed and pinned slots.
    pub memory_bytes: u64,
    /// The part of that memory which pins keep from eviction.
    pub held_by_pins_bytes: u64,
    /// The records of durable values and of the pages of objects.
    pub journal_bytes: u64,
    /// The slots of the pages that await an upload.
    pub unuploaded_bytes: u64,
    /// The payloads in the disk tier.
    pub disk_tier_bytes: u64,
    /// The records on each meta node.
    pub metadata_bytes: u64,
    /// The number of open multipart uploads.
    pub open_uploads: u64,
    /// The length of their recorded parts.
    pub open_upload_bytes: u64,
}

/// The footprints of all namespaces, summed over some shards.
#[derive(Debug, Default)]
pub struct Footprints(BTreeMap<NamespaceId, Footprint>);

impl Footprints {
    /// Adds what the namespaces occupy in `shard`.
    pub fn add_shard(&mut self, shard: &Shard) {
        let catalog = &shard.durable.catalog;
        let uploads = shard.upload_totals();
        self.add(shard.used_bytes(), |it| &mut it.memory_bytes);
        self.add(shard.held_by_pins(), |it| &mut it.held_by_pins_bytes);
        self.add(catalog.journal_bytes().iter(), |it| &mut it.journal_bytes);
        self.add(catalog.unuploaded.by_namespace.iter(), |it| &mut it.unuploaded_bytes);
        self.add(shard.tier.payload_bytes.iter(), |it| &mut it.disk_tier_bytes);
        self.add(shard.metadata_bytes(), |it| &mut it.metadata_bytes);
        self.add(uploads.count.iter(), |it| &mut it.open_uploads);
        self.add(uploads.bytes.iter(), |it| &mut it.open_upload_bytes);
    }

    /// The footprint of `namespace`, which may be empty.
    #[must_use]
    pub fn of(&self, namespace: NamespaceId) -> Footprint {
        self.0.get(&namespace).copied().unwrap_or_default()
    }

    fn add(&mut self, amounts: impl Iterator<Item = (NamespaceId, u64)>, field: fn(&mut Footprint) -> &mut u64) {
        for (namespace, amount) in amounts {
            *field(self.0.entry(namespace).or_default()) += amount;
        }
    }
}

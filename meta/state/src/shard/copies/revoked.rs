//! Removal of copies signed with a revoked key. Readers reject them, but they would still block a create of the value.
//!
//! This module only plans. The shard has no revocation list: its leader passes one in and proposes ordinary commands.

use crate::{
    requests::RequestId,
    shard::{BatchRef, CheckedCopy, DeleteKey, Resolved, ResolvedCopy, Shard, ShardCommand, ValueRef},
};
use quarry_wire::{ids::CertificateSerial, units::LogTime};
use std::collections::BTreeSet;

/// A current value with at least one copy that a revoked key signed.
#[derive(Clone, Debug)]
pub struct RevokedValue {
    place: ValueRef,
    /// The value with its revoked copies only.
    revoked: Resolved,
    has_valid_copy: bool,
    is_pinned: bool,
}

impl RevokedValue {
    /// Whether the removal waits for a pin to end. The value is readable meanwhile.
    #[must_use]
    pub const fn is_deferred(&self) -> bool {
        self.is_pinned && self.has_valid_copy
    }

    /// The commands that remove the revoked copies, for an entry stamped `at` or later. They name the version, so a
    /// newer value is unaffected.
    #[must_use]
    pub fn removal(&self, at: LogTime) -> Vec<ShardCommand> {
        let Resolved { namespace, ref key, version, ref copies, .. } = self.revoked;
        if self.is_deferred() {
            return Vec::new();
        }
        if self.is_pinned {
            // This crate has no randomness, so the value's slab and slot make the request ID distinct.
            let request = RequestId { at, random: self.place.number.rotate_left(32) ^ u64::from(self.place.slot.0) };
            let keys = vec![DeleteKey { key: key.clone(), expected: Some(version) }];
            return vec![ShardCommand::Delete { request, namespace, keys }];
        }
        let drop_copy = |&ResolvedCopy { region, incarnation, offset, .. }: &ResolvedCopy| {
            let key = key.clone();
            // A report without a header counts as damage, so the shard drops the copy.
            ShardCommand::DropCopy(CheckedCopy { namespace, key, version, region, incarnation, offset, found: None })
        };
        copies.iter().map(drop_copy).collect()
    }
}

impl Shard {
    /// The current values with a copy signed under one of `serials`. Scans all batches, and all values if a batch is
    /// affected.
    #[must_use]
    pub fn revoked_values(&self, serials: &BTreeSet<CertificateSerial>) -> Vec<RevokedValue> {
        let batches: BTreeSet<BatchRef> =
            self.batches.iter().filter(|(_, batch)| serials.contains(&batch.serial)).map(|(id, _)| *id).collect();
        if batches.is_empty() {
            return Vec::new();
        }
        let affected = |&place: &ValueRef| {
            let mut revoked = self.resolved(place)?;
            let copies = revoked.copies.len();
            revoked.copies.retain(|copy| batches.contains(&copy.batch));
            // A durable value stays readable from its journals, so it is never deleted.
            let has_valid_copy = revoked.copies.len() < copies || self.is_durable(revoked.namespace);
            if revoked.copies.is_empty() {
                return None;
            }
            Some(RevokedValue { place, revoked, has_valid_copy, is_pinned: self.pins.holds(place) })
        };
        self.values.iter().filter_map(|(.., value)| affected(&value)).collect()
    }
}

//! Estimates of the memory of single records, with their entries in indexes and the allocator's overhead.
//!
//! Snapshots store no estimate, so a release may change them. `docs/operate/sizing.md` follows from them.

use super::Usage;
use crate::shard::writes::records::Record;
use quarry_wire::{
    grant::Class,
    key::Key,
    limits::{FRAME_ALIGN, KEY_BYTES_MAX},
    units::{SlotCount, SlotSize},
};

/// A slab, and what each holder adds to it.
pub(super) const SLAB: u64 = 450;
pub(super) const HOLDER: u64 = 150;
/// The state of one slot at one holder.
pub(super) const SLOT: u64 = 16;
/// A signed batch, and each of its leaves.
pub(super) const BATCH: u64 = 210;
pub(super) const LEAF: u64 = 32;
/// A value's entry in the index of keys.
pub(super) const INDEX_ENTRY: u64 = 88;
/// A commit's record without the bytes of its key, and what a refusal adds.
const RECORD: u64 = 88;
const REFUSAL: u64 = 64;
const RECEIPT: u64 = 16;
/// A request's outcome without its encoding.
pub(super) const REQUEST: u64 = 80;
/// An order to forget a page.
pub(super) const ORDER: u64 = 160;
/// A durable value without the bytes of its key, and each of its copies.
const DURABLE_VALUE: u64 = 190;
const DURABLE_COPY: u64 = 40;
const DISK_ENTRY: u64 = 220;
/// A pin, and each of its values.
const PIN: u64 = 250;
const PINNED_VALUE: u64 = 48;

pub(super) fn record(record: &Record) -> u64 {
    RECORD + record.key.as_bytes().len() as u64 + if record.is_applied() { 0 } else { REFUSAL }
}

pub(in crate::shard) fn durable_value(key_bytes: usize, copies: u8) -> Usage {
    Usage::durable(DURABLE_VALUE + key_bytes as u64 + DURABLE_COPY * u64::from(copies))
}

pub(in crate::shard) fn disk_entry(key: &Key) -> Usage {
    Usage::cached(DISK_ENTRY + key.as_bytes().len() as u64)
}

pub(super) fn pin(values: u32) -> Usage {
    Usage { pins: PIN + PINNED_VALUE * u64::from(values), ..Usage::default() }
}

/// What the commit of a granted slot adds if it has the longest key that fits.
pub(super) fn reserved_slot(class: Class, slot_size: SlotSize, copies: u8) -> u64 {
    let key_bytes = (slot_size.0 as usize).saturating_sub(FRAME_ALIGN).min(KEY_BYTES_MAX);
    let in_memory = RECORD + key_bytes as u64 + INDEX_ENTRY + LEAF * u64::from(copies);
    if class == Class::Cache { in_memory } else { in_memory + durable_value(key_bytes, copies).durable }
}

/// About what a shard keeps for retries of a grant and its commits, after their values have gone.
#[must_use]
pub fn kept_grant_bytes(slots: SlotCount) -> u64 {
    kept_request_bytes(0) + SLAB + 2 * HOLDER + RECEIPT * u64::from(slots.0)
}

/// About what a shard keeps for retries of a request about `keys`, unless it frees more by deleting them.
#[must_use]
pub const fn kept_request_bytes(keys: usize) -> u64 {
    2 * REQUEST + 4 * keys as u64
}

//! Estimates the memory of sessions and records, for the metadata budget. The catalog counts their pages.

use super::{ObjectRecord, Objects, sessions::Session};
use crate::shard::metadata::{Ledger, Usage};
use quarry_wire::object::Metadata;

/// A session or a record, with its entries in the indexes.
const OBJECT_BYTES: usize = 700;
/// An attempt at a part, or a row of a part table.
const PART_BYTES: usize = 48;
/// The digests of an object or a part.
const DIGESTS_BYTES: usize = 96;
const KEEPER_BYTES: usize = 256;
/// The first node of the tree of a user's pairs, and what each pair adds to its text.
const PAIRS_BYTES: usize = 500;
const PAIR_BYTES: usize = 96;

impl Objects {
    pub(in crate::shard) const fn ledgers(&self) -> [&Ledger; 3] {
        [&self.sessions.ledger, &self.table.ledger, &self.replaced.ledger]
    }
}

impl Session {
    pub(super) fn usage(&self) -> Usage {
        let texts = self.id.key.as_ref().len() + self.terms.content_type.len() + pairs_bytes(&self.extra.metadata);
        let parts = self.attempts.count() * PART_BYTES + self.part_extras.len() * DIGESTS_BYTES;
        Usage::durable((OBJECT_BYTES + texts + parts) as u64 + self.extra.named.bytes())
    }
}

impl ObjectRecord {
    pub(super) fn usage(&self) -> Usage {
        let texts = self.id.key.as_ref().len()
            + self.detail.as_str().len()
            + self.upload_id.len()
            + self.manifest.as_ref().map_or(0, |manifest| manifest.content_type.len() + manifest.etag.len())
            + pairs_bytes(&self.extras.metadata);
        let parts = self.extras.parts.as_ref().map_or(0, |table| table.parts().count()) * PART_BYTES;
        let digests = self.stated.as_ref().map_or(0, |stated| 1 + stated.parts.len()) * DIGESTS_BYTES;
        let keepers = self.keeps.by.len() * KEEPER_BYTES;
        Usage::durable((OBJECT_BYTES + texts + parts + digests + keepers) as u64 + self.extras.named.bytes())
    }
}

fn pairs_bytes(metadata: &Metadata) -> usize {
    if metadata.is_empty() { 0 } else { PAIRS_BYTES + metadata.iter().count() * PAIR_BYTES + metadata.bytes() }
}

//! What state version 10 adds to sessions and records: the digests that writers state. Snapshots store them apart.
//!
//! Keeps *A digest describes its bytes*: the command that fixes the bytes of an object or a part also sets its digests,
//! and no later command changes them. From state version 13, one may add an MD5 to the version whose bytes were read.

use super::{ObjectId, ObjectRecord, ObjectRefusal, Objects, PartExtras, sessions::Session};
use crate::{Feature, ordered::Map, shard::Shard};
use quarry_wire::object::{CompletedPart, DigestKind, Digests};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// What the writer of an object has stated at its publish.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Stated {
    /// The digests of the whole object.
    pub digests: Digests,
    /// The number of parts of a multipart upload.
    pub part_count: Option<u32>,
    /// Its parts, if one of them has a digest. They go with the pages, because a manifest may stay forever.
    pub parts: Box<[CompletedPart]>,
}

impl Stated {
    /// `None` without a digest.
    pub(super) fn of_put(digests: Digests) -> Option<Arc<Self>> {
        if digests.is_empty() { None } else { Some(Arc::new(Self { digests, ..Self::default() })) }
    }

    pub(super) fn of_upload(digests: Digests, parts: Vec<CompletedPart>) -> Arc<Self> {
        let part_count = u32::try_from(parts.len()).ok();
        let has_digests = parts.iter().any(|part| !part.digests.is_empty());
        Arc::new(Self { digests, part_count, parts: if has_digests { parts.into() } else { Box::default() } })
    }
}

impl ObjectRecord {
    /// Drops the digests of a tombstone, and those of the parts of an object without pages.
    pub(super) fn trim_stated(&mut self) {
        if self.manifest.is_none() {
            self.stated = None;
        } else if !self.has_pages()
            && let Some(stated) = self.stated.as_mut().filter(|it| !it.parts.is_empty())
        {
            *stated = Arc::new(Stated { digests: stated.digests.clone(), parts: Box::default(), ..**stated });
        }
    }

    /// Whether [`Self::trim_stated`] has nothing to drop.
    pub(super) fn is_stated_valid(&self) -> bool {
        self.stated.as_ref().is_none_or(|it| self.has_pages() || self.manifest.is_some() && it.parts.is_empty())
    }

    /// The digests of the whole object, if its writer stated any.
    #[must_use]
    pub fn digests(&self) -> Option<&Digests> {
        self.stated.as_ref().map(|stated| &stated.digests)
    }
}

impl Shard {
    pub(super) fn store_md5(&mut self, id: &ObjectId, md5: [u8; 16]) -> Result<(), ObjectRefusal> {
        let has_md5 = |it: &ObjectRecord| it.digests().is_some_and(|all| all.get(DigestKind::ComputedMd5).is_some());
        // `edit` also finds a replaced version, which no reader can see.
        self.object_version(id).ok_or(ObjectRefusal::Ended)?;
        let mut record = self.edit(id, |it| it.manifest.is_some() && !has_md5(it))?;
        let stated = Arc::make_mut(record.stated.get_or_insert_default());
        stated.digests = stated.digests.clone().with(DigestKind::ComputedMd5, &md5);
        self.store(record);
        Ok(())
    }

    /// Whether a step from `old` to `new` has at most added a computed MD5.
    pub(super) fn keeps_digests(&self, old: &ObjectRecord, new: &ObjectRecord) -> bool {
        let old = old.digests().cloned().unwrap_or_default();
        let new = new.digests().cloned().unwrap_or_default();
        let may_add = self.supports(Feature::ComputedMd5) && old.get(DigestKind::ComputedMd5).is_none();
        new.iter().filter(|(kind, _)| !may_add || *kind != DigestKind::ComputedMd5).eq(old.iter())
    }
}

/// The extras of the parts, and the digests of the records that have any.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StoredDigests {
    parts: Vec<(ObjectId, Map<u32, PartExtras>)>,
    records: Vec<(ObjectId, Arc<Stated>)>,
}

impl Objects {
    pub(in crate::shard) fn stored_digests(&self) -> StoredDigests {
        let uploads = self.sessions.by_put().values().filter(|it| !it.part_extras.is_empty());
        let records = self.table.records().values();
        StoredDigests {
            parts: uploads.map(|it| (it.id.clone(), it.part_extras.clone())).collect(),
            records: records.filter_map(|it| it.stated.clone().map(|stated| (it.id.clone(), stated))).collect(),
        }
    }

    pub(in crate::shard) fn with_digests(mut self, stored: StoredDigests) -> Self {
        for (id, part_extras) in stored.parts {
            if let Some(session) = self.sessions.get(&id).cloned() {
                self.sessions.insert(Session { part_extras, ..session });
            }
        }
        for (id, stated) in stored.records {
            if let Some(record) = self.table.remove(&id) {
                self.table.insert(Arc::new(ObjectRecord { stated: Some(stated), ..Arc::unwrap_or_clone(record) }));
            }
        }
        self
    }
}

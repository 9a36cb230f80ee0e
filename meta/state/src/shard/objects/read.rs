//! Queries about objects. Each one reads an index, so its cost depends on its result and not on the shard's size.

use super::{ObjectId, ObjectRecord, ObjectTerms, Overwrite, table::lowest_key};
use crate::shard::{
    Shard,
    durable::{Located, PutId},
};
use quarry_wire::{
    ids::{NamespaceId, NodeId, Ordinal},
    key::Key,
    object::{ObjectKey, PageKey, PageMap, UploadState},
    units::LogTime,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    ops::{Bound, Range},
    sync::Arc,
};

/// A number of objects and their total length.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct ObjectCount {
    /// The number of objects.
    pub objects: u64,
    /// The sum of their lengths.
    pub bytes: u64,
}

/// Counts of a shard's objects.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct ObjectTotals {
    /// The manifests in each state that has any.
    pub states: BTreeMap<UploadState, ObjectCount>,
    /// Open sessions.
    pub sessions: u64,
    /// Tombstones.
    pub tombstones: u64,
    /// Since when the oldest object that is pending, uploading or failed has been due, or a version that it replaced.
    pub oldest_due: Option<LogTime>,
    /// When the oldest tombstone's object was deleted.
    pub oldest_tombstone: Option<LogTime>,
    /// How often an object has become uploaded.
    pub uploads: u64,
    /// How often an object has become expired.
    pub expiries: u64,
    /// How often an object has come into conflict.
    pub conflicts: u64,
}

impl Shard {
    /// Whether the shard has applied an [`super::ObjectCommand`], which builds of state version 7 cannot read.
    #[must_use]
    pub const fn is_objects_enabled(&self) -> bool {
        self.objects.enabled
    }

    /// Whether the shard has applied [`super::ObjectCommand::Enable`] for `namespace`.
    #[must_use]
    pub fn holds_objects(&self, namespace: NamespaceId) -> bool {
        self.objects.namespaces.contains(&namespace)
    }

    /// The namespaces that hold objects.
    pub fn object_namespaces(&self) -> impl Iterator<Item = NamespaceId> {
        self.objects.namespaces.iter().copied()
    }

    /// The manifest or tombstone of a key.
    #[must_use]
    pub fn object(&self, namespace: NamespaceId, key: &ObjectKey) -> Option<&Arc<ObjectRecord>> {
        self.objects.table.records().get(&(namespace, key.clone().into()))
    }

    /// The manifest or tombstone of one version.
    #[must_use]
    pub fn object_version(&self, id: &ObjectId) -> Option<&Arc<ObjectRecord>> {
        self.object(id.namespace, &id.key).filter(|record| record.id.version == id.version)
    }

    /// When an open session expires.
    #[must_use]
    pub fn session_end(&self, id: &ObjectId) -> Option<LogTime> {
        self.objects.sessions.get(id).map(|session| session.end)
    }

    /// The options of an open session.
    #[must_use]
    pub fn session_terms(&self, id: &ObjectId) -> Option<&ObjectTerms> {
        self.objects.sessions.get(id).map(|session| &session.terms)
    }

    /// What an open session may replace; `None` if it creates its object once.
    #[must_use]
    pub fn session_overwrite(&self, id: &ObjectId) -> Option<Overwrite> {
        self.objects.sessions.get(id)?.extra.overwrite
    }

    /// Whether any open session has stored a page.
    #[must_use]
    pub fn has_session_with_pages(&self) -> bool {
        self.objects.sessions.by_put().keys().any(|put| self.durable.catalog.pages_of(*put).next().is_some())
    }

    /// The bytes of all copies of the pages that can be evicted, now or after an upload that is due.
    #[must_use]
    pub fn reclaimable_object_bytes(&self, namespace: NamespaceId) -> u64 {
        self.objects.table.usage(namespace).reclaimable_bytes + self.objects.replaced.usage(namespace).reclaimable_bytes
    }

    /// Lazily lists the manifests and tombstones whose keys start with `prefix` and follow `after`, in byte order.
    pub fn list_objects(
        &self,
        namespace: NamespaceId,
        prefix: &[u8],
        after: Option<&Key>,
    ) -> impl Iterator<Item = &Arc<ObjectRecord>> {
        // A prefix longer than any key matches nothing.
        let least = if prefix.is_empty() { Some(lowest_key()) } else { Key::new(prefix).ok() };
        let lower = least.map(|least| match after {
            Some(after) if *after >= least => Bound::Excluded((namespace, after.clone())),
            Some(_) | None => Bound::Included((namespace, least)),
        });
        (lower.into_iter().flat_map(|lower| self.objects.table.records().range((lower, Bound::Unbounded))))
            .take_while(move |((of, key), _)| *of == namespace && key.as_bytes().starts_with(prefix))
            .map(|(_, record)| record)
    }

    /// The objects that are pending, uploading or failed, ordered by [`ObjectRecord::due_at`], which may lie ahead.
    /// A replaced version stands in for the successor that waits for it.
    pub fn due_uploads(&self, namespace: NamespaceId) -> impl Iterator<Item = &Arc<ObjectRecord>> {
        let due = self.objects.table.queued(&self.objects.table.uploads, namespace);
        due.map(|record| self.replaced(&record.id).unwrap_or(record))
    }

    /// The tombstones, and the objects in conflict or expired that need a HEAD, ordered like [`Shard::due_uploads`].
    pub fn due_checks(&self, namespace: NamespaceId) -> impl Iterator<Item = &Arc<ObjectRecord>> {
        self.objects.table.queued(&self.objects.table.checks, namespace)
    }

    /// The uploaded objects that have pages, ordered by the end of their upload ([`ObjectRecord::since`]).
    pub fn evictable_objects(&self, namespace: NamespaceId) -> impl Iterator<Item = &Arc<ObjectRecord>> {
        self.objects.table.queued(&self.objects.table.evictable, namespace)
    }

    /// The published objects that have a page without any copy.
    pub fn objects_with_lost_pages(&self, namespace: NamespaceId) -> impl Iterator<Item = &Arc<ObjectRecord>> {
        let next = move |after: Key| PageKey::parse(self.durable.catalog.next_lost(namespace, after)?);
        // After each lost page, skip the remaining pages of its object.
        let pages =
            std::iter::successors(next(lowest_key()), move |page| next(PageKey { number: u32::MAX, ..*page }.to_key()));
        pages.filter_map(move |page| self.objects.table.owner_of(&PutId::of_page(namespace, &page)))
    }

    /// Finds the object's lowest-numbered page without a copy, and returns its index in the object.
    #[must_use]
    pub fn lost_page(&self, id: &ObjectId) -> Option<u32> {
        let first = id.key.page(id.version, 0);
        let key = first.to_key();
        // A proper prefix of the first page's key precedes all pages of the object, and follows those of earlier ones.
        let before = Key::new(key.as_bytes().split_last()?.1).ok()?;
        let lost = PageKey::parse(self.durable.catalog.next_lost(id.namespace, before)?)?;
        if lost.anchor != first.anchor || lost.version != first.version {
            return None;
        }
        let number = lost.number;
        self.multipart_pages(id).map_or(Some(number), |map| map.index(number))
    }

    /// Locates a run of an object's pages by their indexes. `None` for a page that the catalog does not list.
    pub fn locate_pages(
        &self,
        id: &ObjectId,
        pages: Range<u32>,
        silent: &BTreeSet<NodeId>,
    ) -> impl Iterator<Item = Option<Located>> {
        let first = id.key.page(id.version, 0);
        let map = self.multipart_pages(id);
        let numbers = pages.map(move |index| map.as_ref().map_or(index, |map| map.number(index)));
        numbers.map(move |number| self.locate(id.namespace, &PageKey { number, ..first }.to_key(), silent))
    }

    /// The pages of a multipart object; `None` for any other object, and once the pages are gone.
    #[must_use]
    pub fn multipart_pages(&self, id: &ObjectId) -> Option<PageMap> {
        self.object_version(id).or_else(|| self.upload_record(id))?.extras.parts.clone().map(Into::into)
    }

    /// The journal bytes on `node` of sessions and objects that are still to be uploaded.
    #[must_use]
    pub fn unuploaded_bytes(&self, node: NodeId) -> u64 {
        self.durable.catalog.unuploaded.bytes_on(node)
    }

    /// The bytes that `namespace` counts against its quota share in this shard, and that share; `None` without a quota.
    #[must_use]
    pub fn quota_usage(&self, namespace: NamespaceId) -> Option<(u64, u64)> {
        self.quota_of(namespace).map(|(limit, _)| (self.quota_used(namespace), limit))
    }

    /// Counts the removed manifests and tombstones. A reply of the origin that was requested under a lower count
    /// may describe a deleted object.
    #[must_use]
    pub const fn removals(&self) -> Ordinal {
        Ordinal { generation: self.generation, number: self.objects.counters.removals }
    }

    /// Counts the objects without scanning them.
    #[must_use]
    pub fn object_totals(&self) -> ObjectTotals {
        let table = &self.objects.table;
        let counters = &self.objects.counters;
        ObjectTotals {
            states: table.states.clone(),
            sessions: self.objects.sessions.by_put().len() as u64,
            tombstones: table.tombstones.len() as u64,
            oldest_due: table.backlog.first().map(|(since, _)| *since),
            oldest_tombstone: table.tombstones.first().map(|(since, _)| *since),
            uploads: counters.uploads,
            expiries: counters.expiries,
            conflicts: counters.conflicts,
        }
    }
}

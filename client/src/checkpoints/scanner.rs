//! Collects what the shards and the origin have of a run. After the origin's first failure it asks only the shards.
//!
//! The calls of `Run` scan first, and `Facts::judge` then judges each checkpoint.
//!
//! A checkpoint's *parts* are the files that its `.metadata` names or refers to. A *record* is what a shard has under a
//! key: an object manifest or a tombstone.

use super::list;
use crate::{
    boxed,
    error::untrusted,
    objects::{
        FolderPage, ObjectError, ObjectStat, Objects,
        list::as_origin_failure,
        markers,
        requests::shards::{Query, key_bytes},
    },
};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use quarry_checkpoint::{
    File, Record,
    folder::{Checkpoint, CheckpointState, Facts, Folder, Part, metadata_key, saved},
    names::{split, step_of},
};
use quarry_proto::v1;
use quarry_wire::{
    ids::ShardId,
    object::{OBJECTS_PER_CALL_MAX, ObjectKey},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::OnceLock,
    time::SystemTime,
};

const FOLDERS_AT_ONCE: usize = 4;
const CALLS_AT_ONCE: usize = 4;
/// If PyTorch's ranks save independently, each of up to thousands writes a marker, and each check costs a request.
const MARKERS_CHECKED_MAX: usize = 16;
const LIST_ENTRIES: u32 = 1000;

/// Lists the steps of a run and gathers the facts of their folders, on behalf of one call.
#[derive(Clone)]
pub(super) struct RunScanner {
    objects: Objects,
    /// The same handle, which ignores the origin.
    cluster: Objects,
    origin_failure: OnceLock<ObjectError>,
}

impl RunScanner {
    pub(super) fn new(objects: Objects) -> Self {
        let cluster = objects.with_options((*objects.options).clone().cluster_only(true));
        Self { objects, cluster, origin_failure: OnceLock::new() }
    }

    pub(super) const fn objects(&self) -> &Objects {
        &self.objects
    }

    pub(super) fn origin_failure(&self) -> Option<ObjectError> {
        self.origin_failure.get().cloned()
    }

    fn asks_origin(&self) -> bool {
        !self.objects.options.cluster_only && self.origin_failure.get().is_none()
    }

    /// Turns a failure of the origin into `None`.
    fn unless_down<T>(&self, result: Result<T, ObjectError>) -> Result<Option<T>, ObjectError> {
        match result {
            Err(error @ ObjectError::Origin(_)) => {
                self.origin_failure.get_or_init(|| error);
                Ok(None)
            }
            other => other.map(Some),
        }
    }

    /// The steps and folders below `prefix`, in ascending order.
    pub(super) async fn folders(&self, prefix: &str) -> Result<Vec<(u64, String)>, ObjectError> {
        let mut found = Vec::new();
        for folder in self.children(prefix).await?.folders {
            let key = folder.trim_end_matches('/');
            if let Some(step) = key.strip_prefix(prefix).and_then(step_of) {
                found.push((step, key.to_owned()));
            }
        }
        found.sort();
        Ok(found)
    }

    /// All objects and folders directly below `prefix`.
    #[boxed]
    pub(super) async fn children(&self, prefix: &str) -> Result<FolderPage, ObjectError> {
        let mut all = FolderPage::default();
        loop {
            let objects = if self.asks_origin() { &self.objects } else { &self.cluster };
            let listed = objects.list_folder(prefix, all.after.as_ref(), usize::MAX).await;
            let Some(page) = self.unless_down(listed)? else { continue };
            all.entries.extend(page.entries);
            all.folders.extend(page.folders);
            all.after = page.after;
            if all.after.is_none() {
                return Ok(all);
            }
        }
    }

    pub(super) async fn all(&self, prefix: &str) -> Result<Vec<Folder>, ObjectError> {
        let mut calls = Vec::new();
        for (step, key) in self.folders(prefix).await? {
            calls.push(Box::pin(self.folder(step, key)));
        }
        stream::iter(calls).buffered(FOLDERS_AT_ONCE).try_collect().await
    }

    pub(super) async fn first_complete(&self, folders: Vec<(u64, String)>) -> Result<Option<Checkpoint>, ObjectError> {
        for (step, key) in folders {
            let Folder { checkpoint, .. } = Box::pin(self.folder(step, key)).await?;
            if checkpoint.state == CheckpointState::Complete {
                return Ok(Some(checkpoint));
            }
        }
        Ok(None)
    }

    /// The objects among `keys` that exist. An origin that is down counts as empty.
    #[boxed]
    pub(super) async fn existing(&self, keys: Vec<String>) -> Result<Vec<ObjectStat>, ObjectError> {
        let objects = if self.asks_origin() { &self.objects } else { &self.cluster };
        let mut found = Vec::new();
        for stat in objects.stat_many(keys).await {
            found.extend(self.unless_down(stat)?.flatten());
        }
        Ok(found)
    }

    /// The time and step of the last save among `folders`, as far as the cluster knows them.
    pub(super) async fn saved_last(&self, folders: &[(u64, String)]) -> Result<Option<(SystemTime, u64)>, ObjectError> {
        let keys = folders.iter().map(|(_, key)| metadata_key(key)).collect::<Result<Vec<_>, _>>()?;
        let mut facts = Facts::default();
        self.look_up(&mut facts, keys.clone()).await?;
        let saves = keys.iter().zip(folders).filter_map(|(key, (step, _))| match facts.records.get(key)? {
            Some(Record::Object(stat)) => Some((saved(stat)?, *step)),
            _ => None,
        });
        Ok(saves.max())
    }

    /// Collects the facts of the folder `key`, and judges it. Saves and uploads may run meanwhile, so the order
    /// matters.
    #[boxed]
    pub(super) async fn folder(&self, step: u64, key: String) -> Result<Folder, ObjectError> {
        let start = format!("{key}/");
        let metadata = metadata_key(&key)?;
        let mut facts = Facts::default();
        // Look up `.metadata` first, so that the later listings have every object that was put before it.
        self.look_up(&mut facts, vec![metadata.clone()]).await?;
        let is_known = matches!(facts.records.get(&metadata), Some(Some(Record::Object(_))));
        let mut parts = if is_known { self.named(&metadata).await? } else { Vec::new() };
        let mut keys = Vec::from_iter(list(&self.cluster, &start).await?.into_iter().map(|stat| stat.key));
        keys.extend(parts.iter().map(|part| part.key.clone()));
        self.look_up(&mut facts, keys).await?;
        // List the origin after reading the records, so that the listing has every object that they call uploaded.
        if self.asks_origin() {
            let listed = self.list_origin(&start, &parts, &mut facts.has_left_out).await;
            facts.origin = self.unless_down(listed.map_err(as_origin_failure))?;
        }
        let listed: Vec<ObjectKey> = facts.origin.iter().flat_map(BTreeMap::keys).cloned().collect();
        self.look_up(&mut facts, listed).await?;
        if parts.is_empty() && facts.is_readable(&metadata) {
            parts = self.referred_to(&mut facts, &start, &metadata).await?;
        }
        let mut folder = facts.judge(step, key, &metadata, parts);
        if folder.other_layout.is_some() {
            folder.has_broken_marker = self.has_broken_marker(&mut facts, &folder).await?;
        }
        Ok(folder)
    }

    /// Whether one of the first markers of ranks or subfolders lacks a part.
    #[boxed]
    async fn has_broken_marker(&self, facts: &mut Facts, folder: &Folder) -> Result<bool, ObjectError> {
        let markers: Vec<&File> = folder.markers().take(MARKERS_CHECKED_MAX).collect();
        for File { key, is_marker, .. } in markers {
            let mut parts = if *is_marker { self.named(key).await? } else { Vec::new() };
            if parts.is_empty() && facts.is_readable(key) {
                parts = self.referred_to(facts, split(key.as_str()).0, key).await?;
            }
            self.look_up(facts, parts.iter().map(|part| part.key.clone()).collect()).await?;
            if facts.is_truncated || parts.iter().any(|part| facts.is_broken(part)) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// The objects that `metadata` names as a marker.
    async fn named(&self, metadata: &ObjectKey) -> Result<Vec<Part>, ObjectError> {
        match markers::read(&self.objects, metadata).await {
            Ok(Some((_, names))) => {
                Ok(names.into_iter().map(|(key, version)| Part { version: Some(version), ..Part::any(key) }).collect())
            }
            // The read of a deleted object notices the delete.
            Ok(None) | Err(ObjectError::Deleted { .. }) => Ok(Vec::new()),
            Err(error) => Err(error),
        }
    }

    /// The files that the bytes of `metadata` refer to. If it cannot be read, `facts` are changed to say so.
    async fn referred_to(
        &self,
        facts: &mut Facts,
        start: &str,
        metadata: &ObjectKey,
    ) -> Result<Vec<Part>, ObjectError> {
        let read = match self.read(metadata).await {
            Err(ObjectError::Changed { .. } | ObjectError::Deleted { .. } | ObjectError::Expired { .. }) => Ok(None),
            other => other,
        };
        let Some(Some((stat, bytes))) = self.unless_down(read)? else {
            // Either the origin is down, or `.metadata` has vanished since the listing.
            facts.records.insert(metadata.clone(), None);
            if !self.asks_origin() {
                facts.origin = None;
            }
            if let Some(origin) = &mut facts.origin {
                origin.remove(metadata);
            }
            return Ok(Vec::new());
        };
        // A listing of the origin lacks the user metadata.
        if let Some(listed) = facts.origin.as_mut().and_then(|origin| origin.get_mut(metadata)) {
            listed.metadata = stat.metadata;
        }
        let Some(files) = Checkpoint::files_in(&bytes) else {
            facts.is_truncated = true;
            return Ok(Vec::new());
        };
        let part = |(path, length_min)| {
            Some(Part { length_min, ..Part::any(ObjectKey::for_reading(format!("{start}{path}")).ok()?) })
        };
        let parts: Vec<Part> = files.into_iter().filter_map(part).collect();
        self.look_up(facts, parts.iter().map(|part| part.key.clone()).collect()).await?;
        Ok(parts)
    }

    async fn read(&self, key: &ObjectKey) -> Result<Option<(ObjectStat, Bytes)>, ObjectError> {
        let Some(bytes) = self.objects.get(key).await? else { return Ok(None) };
        Ok(self.objects.stat(key).await?.map(|stat| (stat, bytes)))
    }

    /// The origin's objects in a folder, and its parts outside. An ordinary listing would hide them behind records.
    async fn list_origin(
        &self,
        start: &str,
        parts: &[Part],
        has_left_out: &mut bool,
    ) -> Result<BTreeMap<ObjectKey, File>, ObjectError> {
        let mut found = BTreeMap::new();
        if self.objects.policy().origin.is_none() {
            return Ok(found);
        }
        let origin = self.objects.origin();
        let limit = self.objects.limit()?;
        let mut request = v1::ListOriginRequest {
            namespace: self.objects.info().id.0,
            prefix: start.to_owned().into(),
            limit: LIST_ENTRIES,
            ..Default::default()
        };
        loop {
            let page = origin.list(&request, limit.step()).await?;
            *has_left_out |= !page.left_out.is_empty();
            if let Some(last) = page.entries.last() {
                request.after = key_bytes(&last.key);
            } else if !page.resume.is_empty() && page.resume == request.resume {
                return Err(untrusted("the origin's listing does not advance").into());
            }
            found.extend(page.entries.iter().map(|stat| (stat.key.clone(), File::from(stat))));
            request.resume = page.resume;
            if request.resume.is_empty() {
                break;
            }
        }
        for Part { key, .. } in parts {
            if !key.as_str().starts_with(start) {
                let mark = self.objects.shards().stat(key, limit.step()).await?.mark;
                found.extend(
                    origin.stat_fresh(key, mark, limit.step()).await?.map(|stat| (key.clone(), File::from(&stat))),
                );
            }
        }
        Ok(found)
    }

    /// Adds the records that `facts` lack. Unlike a listing, they show tombstones and lost pages.
    async fn look_up(&self, facts: &mut Facts, keys: Vec<ObjectKey>) -> Result<(), ObjectError> {
        let shards = self.objects.shards();
        let new: BTreeSet<ObjectKey> = keys.into_iter().filter(|key| !facts.records.contains_key(key)).collect();
        let mut groups: BTreeMap<ShardId, Vec<&ObjectKey>> = BTreeMap::new();
        for key in &new {
            groups.entry(shards.shard_of(key)).or_default().push(key);
        }
        let mut calls = Vec::new();
        for (shard, keys) in &groups {
            for batch in keys.chunks(OBJECTS_PER_CALL_MAX) {
                calls.push(Box::pin(self.records(*shard, batch)));
            }
        }
        let mut batches = stream::iter(calls).buffer_unordered(CALLS_AT_ONCE);
        while let Some(batch) = batches.try_next().await? {
            facts.records.extend(batch);
        }
        Ok(())
    }

    async fn records(
        &self,
        shard: ShardId,
        keys: &[&ObjectKey],
    ) -> Result<Vec<(ObjectKey, Option<Record>)>, ObjectError> {
        let lookups = self.objects.shards().look_up(shard, keys, Query::Stat, self.objects.limit()?.step()).await?;
        let record =
            |stat: Option<ObjectStat>| stat.map_or(Record::Tombstone, |stat| Record::Object(File::from(&stat)));
        let records = lookups.into_iter().map(|lookup| Some(record(lookup.record?.into_object())));
        Ok(keys.iter().map(|key| (*key).clone()).zip(records).collect())
    }
}

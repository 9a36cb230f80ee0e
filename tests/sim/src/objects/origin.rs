//! A model of the three kinds of origin. It keeps exactly the promises that Quarry relies on.

use crate::checks::Checks;
use quarry_meta_state::shard::objects::{ObjectId, OriginRules};
use quarry_raft::sim;
use quarry_wire::{
    object::{ObjectKey, OriginKind},
    units::millis,
    version::Version,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

/// The length of every object.
pub(super) const LENGTH: u64 = 1_000;
const REQUEST_TTL: Duration = Duration::from_secs(2);
const CLOCK_MARGIN: Duration = Duration::from_secs(1);

/// The bytes of an object, represented by their CRC.
pub(super) type Bytes = u32;

/// An object in the origin.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Blob {
    pub(super) etag: String,
    pub(super) bytes: Bytes,
    /// The version and checksum in its metadata; `None` if the stranger, a writer other than Quarry, created it.
    pub(super) uploaded_as: Option<(Version, u32)>,
}

/// One upload of an object.
#[derive(Clone, Debug)]
pub(super) struct Upload {
    pub(super) object: ObjectId,
    pub(super) checksum: u32,
    pub(super) id: String,
    /// The ETag that its commit expects.
    pub(super) replaces: Option<String>,
}

/// The reply to a commit.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Commit {
    Created,
    Exists,
    PartsMissing,
    TooLate,
}

pub(super) struct Origin {
    pub(super) rules: OriginRules,
    /// Set for the mutant whose block IDs lack the object's version.
    unversioned_blocks: bool,
    blobs: BTreeMap<ObjectKey, Blob>,
    /// The staged parts by block ID.
    staged: BTreeMap<(ObjectKey, String), Bytes>,
    /// The blocks that were ever staged, which a stale listing can show.
    ever_staged: BTreeSet<(ObjectKey, String)>,
    /// The S3 uploads that are neither completed nor aborted.
    open: BTreeSet<String>,
    serial: u64,
    checks: Arc<Checks>,
}

impl Origin {
    /// An empty origin of a random kind.
    pub(super) fn draw(checks: Arc<Checks>, unversioned_blocks: bool) -> Self {
        let (name, kind) = match sim::roll(3) {
            0 => ("folder", OriginKind::Folder),
            1 => ("Azure", OriginKind::Azure),
            _ => ("S3", OriginKind::S3),
        };
        sim::note(format_args!("origin: {name}"));
        checks.count(name);
        Self {
            rules: OriginRules { kind, request_ttl: REQUEST_TTL, clock_margin: CLOCK_MARGIN },
            unversioned_blocks,
            blobs: BTreeMap::new(),
            staged: BTreeMap::new(),
            ever_staged: BTreeSet::new(),
            open: BTreeSet::new(),
            serial: 0,
            checks,
        }
    }

    fn is_s3(&self) -> bool {
        self.rules.kind == OriginKind::S3
    }

    /// The clock of the server that takes a request. Servers differ by up to the margin, but a folder has one clock.
    fn clock_ms(&self) -> u64 {
        let skew = if self.rules.kind == OriginKind::Folder { 0 } else { sim::roll(2) * millis(CLOCK_MARGIN) };
        1_790_000_000_000 + millis(sim::now()) + skew
    }

    fn next_serial(&mut self) -> String {
        self.serial += 1;
        self.serial.to_string()
    }

    fn block(&self, Upload { object, id, .. }: &Upload) -> (ObjectKey, String) {
        let is_shared = self.unversioned_blocks && !self.is_s3();
        let own = if self.is_s3() { id.clone() } else { object.version.to_string() };
        (object.key.clone(), if is_shared { String::new() } else { own })
    }

    /// The origin's time and what it stores under `key`.
    pub(super) fn head(&self, key: &ObjectKey) -> (u64, Option<Blob>) {
        (self.clock_ms(), self.blobs.get(key).cloned())
    }

    pub(super) fn holds(&self, id: &ObjectId) -> bool {
        self.blobs.get(&id.key).and_then(|blob| blob.uploaded_as).is_some_and(|(version, _)| version == id.version)
    }

    /// Starts an upload and returns its ID. Only S3 remembers it.
    pub(super) fn begin(&mut self, object: &ObjectId) -> String {
        if !self.is_s3() {
            return object.version.to_string();
        }
        let id = self.next_serial();
        self.open.insert(id.clone());
        id
    }

    /// Whether the upload's part is staged; `None` if the upload is closed. A `stale` listing may be wrong either way.
    pub(super) fn is_staged(&self, upload: &Upload, stale: bool) -> Option<bool> {
        let block = self.block(upload);
        let listed = if stale {
            self.ever_staged.contains(&block) && sim::chance(500)
        } else {
            self.staged.contains_key(&block)
        };
        (!self.is_s3() || self.open.contains(&upload.id)).then_some(listed)
    }

    pub(super) fn stage(&mut self, upload: &Upload, bytes: Bytes) {
        if !self.is_s3() || self.open.contains(&upload.id) {
            self.staged.insert(self.block(upload), bytes);
            self.ever_staged.insert(self.block(upload));
        }
    }

    pub(super) fn commit(&mut self, upload: &Upload, not_after_ms: u64) -> Commit {
        let key = &upload.object.key;
        if self.clock_ms() >= not_after_ms {
            self.checks.count("request refused as late");
            return Commit::TooLate;
        }
        if self.blobs.get(key).map(|blob| &blob.etag) != upload.replaces.as_ref() {
            return Commit::Exists;
        }
        let Some(bytes) = self.staged.remove(&self.block(upload)) else { return Commit::PartsMissing };
        self.open.remove(&upload.id);
        if upload.replaces.is_some() && !self.holds(&upload.object) {
            self.checks.count("replaced in the origin");
            self.remove(key, true);
        }
        self.create(key, bytes, Some((upload.object.version, upload.checksum)));
        Commit::Created
    }

    /// Creates the object by one request, which no abort affects.
    pub(super) fn put(&mut self, upload: &Upload, bytes: Bytes, not_after_ms: u64) -> (Commit, String) {
        let key = &upload.object.key;
        if self.clock_ms() >= not_after_ms {
            self.checks.count("request refused as late");
            return (Commit::TooLate, String::new());
        }
        if self.blobs.get(key).map(|blob| &blob.etag) != upload.replaces.as_ref() {
            return (Commit::Exists, String::new());
        }
        if upload.replaces.is_some() && !self.holds(&upload.object) {
            self.checks.count("replaced in the origin");
            self.remove(key, true);
        }
        self.checks.count("uploaded by one request");
        self.create(key, bytes, Some((upload.object.version, upload.checksum)));
        (Commit::Created, self.blobs[key].etag.clone())
    }

    /// Azure cannot discard staged blocks. S3 refuses later parts, but a commit that it has begun may still succeed.
    pub(super) fn abort(&mut self, upload: &Upload) {
        if self.rules.kind == OriginKind::Folder {
            self.staged.remove(&self.block(upload));
        }
        self.open.remove(&upload.id);
    }

    /// Deletes the object if it has this ETag.
    pub(super) fn delete(&mut self, key: &ObjectKey, etag: &str, not_after_ms: u64) {
        if self.clock_ms() >= not_after_ms {
            self.checks.count("request refused as late");
        } else if self.blobs.get(key).is_some_and(|blob| blob.etag == etag) {
            self.remove(key, true);
        }
    }

    pub(super) fn create_foreign(&mut self, key: &ObjectKey) {
        if !self.blobs.contains_key(key) {
            // Its bytes differ from Quarry's: S3 cannot tell equal objects apart.
            self.create(key, Bytes::MAX, None);
        }
    }

    pub(super) fn remove_as_stranger(&mut self, key: &ObjectKey, even_ours: bool) {
        if self.blobs.get(key).is_some_and(|blob| even_ours || blob.uploaded_as.is_none()) {
            self.remove(key, false);
        }
    }

    fn create(&mut self, key: &ObjectKey, bytes: Bytes, uploaded_as: Option<(Version, u32)>) {
        let serial = self.next_serial();
        let etag = if self.is_s3() { format!("{bytes:x}") } else { serial };
        let blob = Blob { etag, bytes, uploaded_as };
        sim::note(format_args!("the origin creates {key}: {blob:?}"));
        let verdict = self.checks.objects().created(key, &blob);
        self.checks.expect(verdict);
        self.blobs.insert(key.clone(), blob);
    }

    fn remove(&mut self, key: &ObjectKey, by_quarry: bool) {
        let blob = self.blobs.remove(key).expect("the caller found the object");
        sim::note(format_args!("the origin removes {key}: {blob:?}"));
        let verdict = self.checks.objects().removed(key, &blob, by_quarry);
        self.checks.expect(verdict);
    }
}

//! The objects in a folder. Every function blocks on the disk.
//!
//! ```text
//! ROOT/NAME/PREFIX/KEY              an object: a plain file
//! ROOT/NAME/.quarry/identity        one line, which every request checks
//! ROOT/NAME/.quarry/lock            exclusive for a commit or delete, shared for a head request
//! ROOT/NAME/.quarry/metadata/XX/ID  see `metadata`; ID is a hash of PREFIX/KEY
//! ```
//! Metadata count only for the file that they name or a copy of it, as far as `metadata` can tell. While a
//! commit replaces an object, the new metadata is in `ID.next`, so either file has its metadata after a crash.
//!
//! The *container* is `ROOT/NAME`. A *commit* links the finished file of an upload under its key. `operations` takes
//! the lock and calls these functions.

use super::{
    dir::{Dir, Result, etag, modified},
    identity::Expectations,
    list::list,
    metadata::{self, Relation},
    staging::{Staging, gone},
    vacancy,
};
use crate::{
    Change, FailureKind, Listing, OriginTime, Settings, Stored,
    common::{too_late, version_text},
};
use bytes::Bytes;
use quarry_wire::{
    object::{Metadata, ObjectKey},
    version::Version,
};
use ring::digest::{SHA256, digest};
use rustix::fs::{self, Access, AtFlags, OFlags};
use std::{fs::File, ops::Range, os::unix::fs::FileExt as _, path::PathBuf, sync::Arc};

pub(super) const OWN: &str = ".quarry";
pub(super) const METADATA: &str = ".quarry/metadata";
const LOCK: &str = "lock";

#[derive(Debug)]
pub(super) struct Tree {
    pub(super) root: PathBuf,
    pub(super) name: String,
    prefix: String,
    pub(super) expectations: Arc<Expectations>,
}

/// A file under a key.
pub(super) struct Found {
    pub(super) object: Stored,
    /// The same file with metadata that belong to it only if its content has their checksum.
    pub(super) in_doubt: Option<Stored>,
}

impl Tree {
    pub(super) fn new(settings: &Settings, name: &str, prefix: &str) -> Result<Self> {
        let unset = || FailureKind::Refused.because("the data node serves no folder origins: set its origin.folder");
        let root = settings.folder.clone().ok_or_else(unset)?;
        let expectations = Arc::clone(&settings.expectations);
        Ok(Self { root, name: name.to_owned(), prefix: prefix.to_owned(), expectations })
    }

    /// The folder, if it has the expected identity. `None` before the first write.
    pub(super) fn container(&self) -> Result<Option<Dir>> {
        let container = self.unverified_container()?;
        self.verify(container.as_ref()).map(|()| container)
    }

    pub(super) fn writable_container(&self) -> Result<Dir> {
        self.container()?.map_or_else(|| Dir::root(&self.root)?.ensure(&self.name), Ok)
    }

    pub(super) fn unverified_container(&self) -> Result<Option<Dir>> {
        let root = Dir::root(&self.root)?;
        if root.regular(&self.name)?.is_some() {
            return Err(root.collision(&self.name, "a file, but the origin needs a folder there"));
        }
        root.child(&self.name)
    }

    pub(super) fn upload_id(&self, key: &ObjectKey, version: Version) -> String {
        format!("{}-{}", self.hash(key), version_text(version))
    }

    /// The lock file for a head request. Without one, no commit or delete has begun.
    pub(super) fn existing_lock(&self) -> Result<Option<File>> {
        let Some(container) = self.container()? else { return Ok(None) };
        container.child(OWN)?.map_or(Ok(None), |own| own.open(LOCK, OFlags::RDONLY))
    }

    pub(super) fn writable_lock(&self) -> Result<File> {
        let own = self.writable_container()?.ensure(OWN)?;
        own.open(LOCK, OFlags::RDWR | OFlags::CREATE)?.ok_or_else(gone)
    }

    pub(super) fn check_writable(&self) -> Result<()> {
        self.writable_lock()?;
        let top = self.writable_container()?.ensure(&self.prefix)?;
        fs::accessat(&top.file, ".", Access::WRITE_OK, AtFlags::empty())
            .map_err(|error| top.failure("write", "", error))
    }

    pub(super) fn head(&self, key: &ObjectKey) -> Result<Option<Found>> {
        let Some((container, parent)) = self.parent(key)? else { return Ok(None) };
        let Some(stat) = parent.regular(file_name(key))? else { return Ok(None) };
        let file = Stored {
            etag: etag(&stat),
            length: stat.st_size.cast_unsigned(),
            content_type: String::new(),
            uploaded_as: None,
            is_rewritten: false,
            md5: None,
            metadata: Metadata::default(),
            modified: modified(&stat),
        };
        let (path, name) = self.metadata_place(key);
        let dir = container.find(&path)?;
        let text = dir.as_ref().map(|dir| metadata_of(dir, &name, &file.etag)).transpose()?.unwrap_or_default();
        let found = match metadata::relation(&text, &file.etag) {
            Relation::Same => Found { object: metadata::apply(&text, file), in_doubt: None },
            // Equal CRCs do not prove equal bytes, so they count only after a copy of the whole folder.
            Relation::SameSize
                if let Some(dir) = &dir
                    && let Some(own) = dir.regular(&name)?
                    && !metadata::has_kept_time(&text, &etag(&own)) =>
            {
                let recorded = metadata::apply(&metadata::rebind(&text, &file.etag), file.clone());
                Found { object: file, in_doubt: Some(recorded) }
            }
            Relation::SameSize | Relation::Other => Found { object: file, in_doubt: None },
        };
        // A killed commit may not have synced its link, and this reply lets the cluster drop the pages.
        if let Some((version, _)) = found.object.uploaded_as
            && Staging::exists(&container, &self.upload_id(key, version))?
        {
            parent.sync()?;
        }
        Ok(Some(found))
    }

    /// Ends the doubt about `recorded`, unless the file or its metadata have changed. The caller holds the exclusive lock.
    pub(super) fn rebind(&self, key: &ObjectKey, recorded: &Stored) -> Result<()> {
        if self.head(key)?.and_then(|found| found.in_doubt).as_ref() != Some(recorded) {
            return Ok(());
        }
        let (path, name) = self.metadata_place(key);
        let dir = self.writable_container()?.ensure(&path)?;
        let text = metadata::rebind(&dir.read(&name)?, &recorded.etag);
        dir.write(&name, text.as_bytes(), metadata::time_of(&text))
    }

    pub(super) fn read(&self, key: &ObjectKey, expected: &str, range: Range<u64>) -> Result<Bytes> {
        let changed = || FailureKind::Changed.because(format!("{key} has changed or is gone"));
        let name = file_name(key);
        let (_, parent) = self.parent(key)?.ok_or_else(changed)?;
        let stat = parent.regular(name)?.filter(|stat| etag(stat) == expected).ok_or_else(changed)?;
        if range.end > stat.st_size.cast_unsigned() {
            return Err(FailureKind::Refused.because(format!("{key} ends before byte {}", range.end)));
        }
        let file = parent.open(name, OFlags::RDONLY)?.ok_or_else(changed)?;
        let length = usize::try_from(range.end.saturating_sub(range.start)).expect("usize has 64 bits");
        let mut bytes = vec![0; length];
        let read = file.read_exact_at(&mut bytes, range.start);
        // Another program may have written to the file meanwhile.
        if etag(&fs::fstat(&file).map_err(|error| parent.failure("inspect", name, error))?) != expected {
            return Err(changed());
        }
        read.map(|()| bytes.into()).map_err(|error| parent.failure("read", name, error))
    }

    pub(super) fn list(&self, prefix: &str, after: &str, limit: usize) -> Result<Listing> {
        let top = self.container()?.map(|container| container.find(&self.prefix)).transpose()?.flatten();
        top.map_or_else(|| Ok(Listing::default()), |top| list(&top, prefix, after, limit))
    }

    pub(super) fn begin(&self, key: &ObjectKey, version: Version) -> Result<String> {
        let container = self.writable_container()?;
        // Refuse a key that cannot be a file here before any part is written.
        let mut found = container.find("")?;
        for name in self.parent_path(key).split_terminator('/') {
            let Some(dir) = found else { break };
            if dir.regular(name)?.is_some() {
                return Err(dir.file_in_the_way(name));
            }
            found = dir.child(name)?;
        }
        if let Some(parent) = found {
            vacancy::check(&parent, file_name(key))?;
            parent.regular(file_name(key))?;
        }
        let id = self.upload_id(key, version);
        Staging::create(&container, &id).map(|()| id)
    }

    pub(super) fn staging(&self, id: &str) -> Result<Staging> {
        Staging::open(&self.container()?.ok_or_else(gone)?, id)
    }

    pub(super) fn discard(&self, id: &str) -> Result<()> {
        self.container()?.map_or(Ok(()), |container| Staging::discard(&container, id))
    }

    /// Creates the object from a sealed upload. The caller holds the exclusive lock.
    pub(super) fn commit(&self, key: &ObjectKey, staging: &Staging, metadata: &str, end: OriginTime) -> Result<Change> {
        if OriginTime::local() >= end {
            return Err(too_late());
        }
        let container = self.container()?.ok_or_else(gone)?;
        let parent = container.ensure(&self.parent_path(key))?;
        vacancy::clear(&parent, file_name(key))?;
        if parent.regular(file_name(key))?.is_some() {
            return Ok(Change::ConditionFailed);
        }
        let (path, name) = self.metadata_place(key);
        staging.move_metadata(metadata, &container.ensure(&path)?, &name)?;
        Ok(match staging.link(&parent, file_name(key)) {
            Ok(true) => parent.sync().map_or_else(Change::Unanswered, |()| Change::Done),
            Ok(false) => Change::ConditionFailed,
            // A network file system may report an error for a link that it makes.
            Err(error) if error.kind == FailureKind::Unavailable => Change::Unanswered(error),
            Err(error) => Change::Failed(error),
        })
    }

    /// Like [`Tree::commit`], in the place of the object with the ETag `expected`.
    pub(super) fn replace(
        &self,
        key: &ObjectKey,
        expected: &str,
        staging: &Staging,
        metadata: &str,
        end: OriginTime,
    ) -> Result<Change> {
        if OriginTime::local() >= end {
            return Err(too_late());
        }
        let Some((container, parent)) = self.parent(key)? else { return Ok(Change::ConditionFailed) };
        if parent.regular(file_name(key))?.is_none_or(|stat| etag(&stat) != expected) {
            return Ok(Change::ConditionFailed);
        }
        let (path, name) = self.metadata_place(key);
        let dir = container.ensure(&path)?;
        let next = next_name(&name);
        let promote = || fs::renameat(&dir.file, &next, &dir.file, &name).map_err(|it| dir.failure("write", &name, it));
        if describes(&dir.read(&next)?, expected) {
            // The commit of the present object has not finished.
            parent.sync()?;
            promote()?;
            dir.sync()?;
        }
        staging.move_metadata(metadata, &dir, &next)?;
        Ok(match staging.swap(&parent, file_name(key)).and_then(|()| parent.sync()) {
            Ok(()) => {
                // The metadata counts under either name.
                let _ = promote();
                Change::Done
            }
            Err(error) if error.kind == FailureKind::Unavailable => Change::Unanswered(error),
            Err(error) => Change::Failed(error),
        })
    }

    /// The caller holds the exclusive lock.
    pub(super) fn delete(&self, key: &ObjectKey, expected: &str, end: OriginTime) -> Result<Change> {
        if OriginTime::local() >= end {
            return Err(too_late());
        }
        let Some((container, parent)) = self.parent(key)? else { return Ok(Change::ConditionFailed) };
        if parent.regular(file_name(key))?.is_none_or(|stat| etag(&stat) != expected) {
            return Ok(Change::ConditionFailed);
        }
        parent.unlink(file_name(key))?;
        if let Err(error) = parent.sync() {
            return Ok(Change::Unanswered(error));
        }
        // The object is gone, and the remains do no harm.
        let _ = self.tidy(&container, key);
        Ok(Change::Done)
    }

    /// Removes the metadata of a deleted object and its empty directories, whose names can then be keys.
    fn tidy(&self, container: &Dir, key: &ObjectKey) -> Result<()> {
        let (path, name) = self.metadata_place(key);
        container.find(&path)?.map(|dir| dir.unlink(&name).and_then(|()| dir.unlink(&next_name(&name)))).transpose()?;
        let mut path = key.as_str();
        while let Some((dir, _)) = path.rsplit_once('/') {
            let (above, name) = dir.rsplit_once('/').unwrap_or(("", dir));
            let Some(above) = container.find(&format!("{}{above}", self.prefix))? else { break };
            if !above.remove_if_empty(name) {
                break;
            }
            path = dir;
        }
        Ok(())
    }

    /// The container and the directory that would hold the object.
    fn parent(&self, key: &ObjectKey) -> Result<Option<(Dir, Dir)>> {
        let Some(container) = self.container()? else { return Ok(None) };
        Ok(container.find(&self.parent_path(key))?.map(|parent| (container, parent)))
    }

    fn parent_path(&self, key: &ObjectKey) -> String {
        format!("{}{}", self.prefix, key.as_str().rsplit_once('/').map_or("", |(path, _)| path))
    }

    fn metadata_place(&self, key: &ObjectKey) -> (String, String) {
        let hash = self.hash(key);
        (format!("{METADATA}/{}", &hash[..2]), hash)
    }

    fn hash(&self, key: &ObjectKey) -> String {
        hex::encode(digest(&SHA256, format!("{}{key}", self.prefix).as_bytes()))
    }
}

fn next_name(metadata: &str) -> String {
    format!("{metadata}.next")
}

fn describes(text: &str, etag: &str) -> bool {
    metadata::relation(text, etag) == Relation::Same
}

/// The metadata under `name`, unless only those of an unfinished replacement describe the file.
fn metadata_of(dir: &Dir, name: &str, etag: &str) -> Result<String> {
    let text = dir.read(name)?;
    if describes(&text, etag) {
        return Ok(text);
    }
    let next = dir.read(&next_name(name))?;
    Ok(if describes(&next, etag) { next } else { text })
}

fn file_name(key: &ObjectKey) -> &str {
    key.as_str().rsplit('/').next().expect("a split has a last item")
}

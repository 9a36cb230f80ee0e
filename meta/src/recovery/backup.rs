//! The backup file format: the states of all Raft groups of a cluster in one file.
//!
//! ```text
//! 0       8   magic "QRYBACK\n"
//! 8       4   version of the layout, u32 LE = 1
//! 12      n   parts: the canonical bytes of one group's state each, in the order of the manifest
//! +n      m   manifest, JSON: the cluster, and group, entry, offset, length and SHA-256 of each part
//! +m      4   m, u32 LE
//! +4      4   CRC-32C of the manifest, u32 LE
//! +4     32   SHA-256 of all before
//! ```
//! An encrypted backup has version 2. Its own data key follows the version, wrapped in a master key. Each part is an
//! encrypted stream, and an empty envelope before the manifest authenticates it. Offsets, lengths and digests describe
//! the stored bytes, so they are verified without a key.
//!
//! The writer syncs a temporary file before linking it to its final name, so a backup is complete or absent. The reader
//! verifies all checksums before it returns any data.
//!
//! The states are captured at different times: **shards first, the directory last**. The directory therefore contains
//! every namespace, region and lending that a shard refers to. A restore invalidates all memory, so the shards need not
//! be consistent about it. Each shard lists its durable values as of its own capture; their payloads stay in the data
//! nodes' journals.

use quarry_encryption::{
    DataKey, ENVELOPE_BYTES, KeyError, MasterKeyId, MasterKeys, Stream, StreamWriter, WRAPPED_KEY_BYTES, WrappedKey,
    wrapped_by,
};
use quarry_wire::ids::FeedNumber;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use std::{
    fs::{self, File},
    io::{self, BufWriter, Read as _, Seek as _, SeekFrom, Write as _},
    os::unix::fs::{FileExt as _, OpenOptionsExt as _},
    path::{Path, PathBuf},
    sync::Arc,
};

const MAGIC: &[u8; 8] = b"QRYBACK\n";
/// The versions of the layout that this build writes and reads.
const VERSION: u32 = 1;
const VERSION_ENCRYPTED: u32 = 2;
const HEAD_LEN: usize = 8 + 4;
const TRAILER_LEN: usize = 4 + 4 + 32;
const HEAD_BYTES: u64 = HEAD_LEN as u64;
const TRAILER_BYTES: u64 = TRAILER_LEN as u64;
/// Far above the largest real manifest: 256 shards at about 300 bytes each.
const MANIFEST_BYTES_MAX: u64 = 16 << 20;

/// Why a backup cannot be written or read.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// The destination file already exists.
    #[error("{} exists already: a backup never replaces a file", file.display())]
    Exists {
        /// The file.
        file: PathBuf,
    },
    /// The file is not a backup.
    #[error("{} is not a Quarry backup", file.display())]
    NoBackup {
        /// The file.
        file: PathBuf,
    },
    /// The format version is not supported by this build.
    #[error("{} is a backup of version {found}, this build reads versions {VERSION} and {VERSION_ENCRYPTED}", file.display())]
    Version {
        /// The file.
        file: PathBuf,
        /// The version found.
        found: u32,
    },
    /// The file is corrupt.
    #[error("{} is damaged: {part}: {why}; use another backup", file.display())]
    Damaged {
        /// The file.
        file: PathBuf,
        /// The corrupt section, such as a group's state or the manifest.
        part: String,
        /// The check that failed.
        why: String,
    },
    /// The backup is encrypted, and was not unlocked.
    #[error(
        "{} is encrypted and needs master key {needed}: pass --master-key-file or --master-key-command",
        file.display()
    )]
    Locked {
        /// The file.
        file: PathBuf,
        /// The master key that wraps its data key.
        needed: MasterKeyId,
    },
    /// The master keys do not unlock the backup.
    #[error(transparent)]
    Keys(#[from] KeyError),
    /// The group states are inconsistent with each other.
    #[error("the group states are inconsistent: {why}")]
    Mixed {
        /// The inconsistency.
        why: String,
    },
    /// An I/O operation failed.
    #[error("{operation}: {source}")]
    Disk {
        /// The operation that failed.
        operation: String,
        /// The cause.
        source: io::Error,
    },
}

/// The metadata of a backup.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Manifest {
    /// The cluster's UUID.
    pub cluster: String,
    /// The cluster's root public key, in hex.
    pub root: String,
    /// The cluster's generation at the time of the backup.
    pub generation: u32,
    /// The number of shards.
    pub shards: u32,
    /// The version of the build that saved the backup.
    pub build: String,
    /// The fingerprint of the master key that an encrypted backup needs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub master_key: Option<String>,
    /// The groups, in the order in which they were saved.
    pub groups: Vec<Part>,
}

/// One group in a backup.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Part {
    /// The group: 0 is the directory.
    pub group: u32,
    /// An upper bound on the term of the last applied entry.
    pub term: u64,
    /// The index of the last applied entry.
    pub applied: u64,
    /// Log time of the state, in milliseconds.
    pub log_time_ms: u64,
    /// The generation of the state's feed position.
    pub feed_generation: u32,
    /// The number of the state's feed position.
    pub feed: u64,
    /// The offset of the state in the file.
    pub offset: u64,
    /// The length of the stored state in bytes.
    pub length: u64,
    /// The SHA-256 of the stored state, in hex.
    pub sha256: String,
}

impl Part {
    fn feed(&self) -> (u32, u64) {
        (self.feed_generation, self.feed)
    }

    /// The name of a group's part in error messages.
    fn name(group: u32) -> String {
        if group == 0 { "the state of group 0 (directory)".to_owned() } else { format!("the state of group {group}") }
    }
}

/// The metadata of a group's state, known before its bytes arrive.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PartHead {
    /// The group.
    pub group: u32,
    /// An upper bound on the term of the last applied entry.
    pub term: u64,
    /// The index of the last applied entry.
    pub applied: u64,
    /// Log time of the state, in milliseconds.
    pub log_time_ms: u64,
    /// The state's feed position.
    pub feed: FeedNumber,
}

/// The cluster that a backup was taken from.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Origin {
    /// The cluster's UUID.
    pub cluster: String,
    /// The cluster's root public key, in hex.
    pub root: String,
    /// The cluster's current generation.
    pub generation: u32,
    /// The number of shards.
    pub shards: u32,
    /// The version of the build that saves the backup.
    pub build: String,
}

fn disk<'a>(operation: &'a str, file: &'a Path) -> impl Fn(io::Error) -> BackupError + 'a {
    move |source| BackupError::Disk { operation: format!("{operation} {}", file.display()), source }
}

/// Writes a backup. Dropping the writer before [`BackupWriter::finish`] removes the partial file.
#[derive(Debug)]
pub struct BackupWriter {
    path: PathBuf,
    temporary: PathBuf,
    out: BufWriter<File>,
    at: u64,
    file_digest: Sha256,
    parts: Vec<Part>,
    current: Option<OpenPart>,
    /// The data key of an encrypted backup, and the master key that wraps it.
    key: Option<(Arc<DataKey>, MasterKeyId)>,
}

/// The state that is being written.
#[derive(Debug)]
struct OpenPart {
    head: PartHead,
    offset: u64,
    digest: Sha256,
    /// The file digest before this part, for rollback.
    before: Sha256,
    /// Encrypts into a buffer, and digests the plain bytes.
    encrypted: Option<(StreamWriter<Vec<u8>>, Sha256)>,
}

impl Drop for BackupWriter {
    fn drop(&mut self) {
        // A finished backup remains under its final name.
        drop(fs::remove_file(&self.temporary));
    }
}

impl BackupWriter {
    /// Starts a backup that will be stored at `path`.
    ///
    /// # Errors
    /// [`BackupError::Exists`], [`BackupError::Disk`].
    pub fn create(path: &Path) -> Result<Self, BackupError> {
        if path.exists() {
            return Err(BackupError::Exists { file: path.to_owned() });
        }
        let (temporary, file) = Self::create_temporary(path)?;
        let mut writer = Self {
            path: path.to_owned(),
            temporary,
            out: BufWriter::with_capacity(1 << 20, file),
            at: 0,
            file_digest: Sha256::new(),
            parts: Vec::new(),
            current: None,
            key: None,
        };
        writer.put(MAGIC)?;
        writer.put(&VERSION.to_le_bytes())?;
        Ok(writer)
    }

    /// Makes the backup an encrypted one. `wrapped` is `key` under a master key.
    ///
    /// # Errors
    /// [`BackupError::Disk`].
    ///
    /// # Panics
    /// If a part has begun.
    pub fn encrypt(&mut self, key: DataKey, wrapped: &WrappedKey) -> Result<(), BackupError> {
        assert!(self.parts.is_empty() && self.current.is_none(), "the key precedes all parts");
        self.cut(0, Sha256::new())?;
        self.key = Some((Arc::new(key), wrapped_by(wrapped)));
        self.put(&[&MAGIC[..], &VERSION_ENCRYPTED.to_le_bytes(), wrapped].concat())
    }

    /// Creates a temporary file next to `path`, unique even among concurrent writers to the same path. Only its
    /// owner may read it, because it lists the keys of all namespaces.
    fn create_temporary(path: &Path) -> Result<(PathBuf, File), BackupError> {
        let mut number = 0_u32;
        loop {
            let mut name = path.file_name().unwrap_or_default().to_owned();
            name.push(format!(".{}-{number}.part", std::process::id()));
            let temporary = path.with_file_name(name);
            match File::options().write(true).create_new(true).mode(quarry_crashsafe::SECRET).open(&temporary) {
                Ok(file) => return Ok((temporary, file)),
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists && number < u32::MAX => number += 1,
                Err(error) => return Err(disk("create", &temporary)(error)),
            }
        }
    }

    fn put(&mut self, bytes: &[u8]) -> Result<(), BackupError> {
        self.out.write_all(bytes).map_err(disk("write", &self.temporary))?;
        self.file_digest.update(bytes);
        self.at += bytes.len() as u64;
        Ok(())
    }

    /// Begins the state of a group.
    ///
    /// # Panics
    /// If the previous part has not ended.
    pub fn begin(&mut self, head: PartHead) {
        assert!(self.current.is_none(), "a part ends before the next one begins");
        let encrypted = self.key.as_ref().map(|(key, _)| {
            (StreamWriter::new(Arc::clone(key), Vec::new()).expect("a buffer takes every write"), Sha256::new())
        });
        let before = self.file_digest.clone();
        self.current = Some(OpenPart { head, offset: self.at, digest: Sha256::new(), before, encrypted });
    }

    /// Appends bytes to the current part.
    ///
    /// # Errors
    /// [`BackupError::Disk`].
    ///
    /// # Panics
    /// If no part is open.
    pub fn write(&mut self, bytes: &[u8]) -> Result<(), BackupError> {
        let Some((stream, plain_digest)) = &mut self.current.as_mut().expect("a part is open").encrypted else {
            return self.put_in_part(bytes);
        };
        plain_digest.update(bytes);
        stream.write_all(bytes).expect("a buffer takes every write");
        let stored = std::mem::take(stream.output());
        self.put_in_part(&stored)
    }

    fn put_in_part(&mut self, bytes: &[u8]) -> Result<(), BackupError> {
        self.put(bytes)?;
        self.current.as_mut().expect("a part is open").digest.update(bytes);
        Ok(())
    }

    /// Discards the current part, if any, after an interrupted transfer.
    ///
    /// # Errors
    /// [`BackupError::Disk`].
    pub fn abort_part(&mut self) -> Result<(), BackupError> {
        let Some(OpenPart { offset, before, .. }) = self.current.take() else { return Ok(()) };
        self.cut(offset, before)
    }

    /// Truncates the file to `offset`, where it had the digest `before`.
    fn cut(&mut self, offset: u64, before: Sha256) -> Result<(), BackupError> {
        let mut cut = || -> io::Result<()> {
            self.out.seek(SeekFrom::Start(offset))?;
            self.out.get_ref().set_len(offset)
        };
        cut().map_err(disk("truncate", &self.temporary))?;
        (self.at, self.file_digest) = (offset, before);
        Ok(())
    }

    /// Ends the current part and returns the SHA-256 of its plain bytes in hex.
    ///
    /// # Errors
    /// [`BackupError::Disk`].
    ///
    /// # Panics
    /// If no part is open.
    pub fn end(&mut self) -> Result<String, BackupError> {
        let mut encrypted = self.current.as_mut().expect("a part is open").encrypted.take();
        if let Some((stream, _)) = &mut encrypted {
            stream.finish().expect("a buffer takes every write");
            self.put_in_part(stream.output())?;
        }
        let current = self.current.take().expect("a part is open");
        let OpenPart { head, offset, digest, .. } = current;
        let plain_digest = encrypted.map_or_else(|| digest.clone(), |(_, plain_digest)| plain_digest);
        self.parts.push(Part {
            group: head.group,
            term: head.term,
            applied: head.applied,
            log_time_ms: head.log_time_ms,
            feed_generation: head.feed.0.generation.0,
            feed: head.feed.0.number,
            offset,
            length: self.at - offset,
            sha256: hex::encode(digest.finalize()),
        });
        Ok(hex::encode(plain_digest.finalize()))
    }

    /// Writes the manifest, syncs the file and links it to its final name.
    ///
    /// # Errors
    /// [`BackupError::Mixed`] if the states are inconsistent or the directory is not last; [`BackupError::Disk`].
    pub fn finish(mut self, origin: Origin) -> Result<Manifest, BackupError> {
        let Origin { cluster, root, generation, shards, build } = origin;
        let master_key = self.key.as_ref().map(|(_, master)| master.to_string());
        let groups = std::mem::take(&mut self.parts);
        let manifest = Manifest { cluster, root, generation, shards, build, master_key, groups };
        manifest.check().map_err(|why| BackupError::Mixed { why })?;
        let text = serde_json::to_vec(&manifest).expect("numbers and strings are always JSON");
        if let Some((key, _)) = self.key.take() {
            self.put(&key.encrypt(&text, &[]))?;
        }
        self.put(&text)?;
        self.put(&u32::try_from(text.len()).expect("a manifest is short").to_le_bytes())?;
        self.put(&crc32c::crc32c(&text).to_le_bytes())?;
        let digest = std::mem::take(&mut self.file_digest).finalize();
        self.out.write_all(&digest).map_err(disk("write", &self.temporary))?;
        self.out.flush().map_err(disk("write", &self.temporary))?;
        self.out.get_ref().sync_all().map_err(disk("sync", &self.temporary))?;
        // Unlike a rename, a link cannot overwrite a file that was created in the meantime.
        match fs::hard_link(&self.temporary, &self.path) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                return Err(BackupError::Exists { file: self.path.clone() });
            }
            done => done.map_err(disk("link", &self.path))?,
        }
        let folder = quarry_crashsafe::parent_dir(&self.path);
        quarry_crashsafe::sync_dir(folder).map_err(disk("sync", folder))?;
        Ok(manifest)
    }
}

impl Manifest {
    /// Checks that every group appears once, and that the directory is last and not behind any shard.
    fn check(&self) -> Result<(), String> {
        let mut groups: Vec<u32> = self.groups.iter().map(|part| part.group).collect();
        let Some(directory) = self.groups.last().filter(|part| part.group == 0) else {
            return Err(format!("the directory must come last, found groups {groups:?}"));
        };
        groups.sort_unstable();
        if groups != (0..=self.shards).collect::<Vec<_>>() {
            return Err(format!("expected groups 0 to {}, found {groups:?}", self.shards));
        }
        match self.groups.iter().find(|part| part.feed() > directory.feed()) {
            Some(Part { group, feed_generation, feed, .. }) => Err(format!(
                "group {group} is at feed position {feed_generation}.{feed}, ahead of the directory at {}.{}: save again",
                directory.feed_generation, directory.feed
            )),
            None => Ok(()),
        }
    }
}

/// A backup whose checksums have been verified.
#[derive(Debug)]
pub struct Backup {
    path: PathBuf,
    file: Arc<File>,
    manifest: Manifest,
    /// `None` for a plain backup.
    lock: Option<Lock>,
}

/// What an encrypted backup adds.
#[derive(Debug)]
struct Lock {
    wrapped: WrappedKey,
    manifest_text: Vec<u8>,
    manifest_envelope: [u8; ENVELOPE_BYTES],
    /// Set by [`Backup::unlock`].
    key: Option<Arc<DataKey>>,
}

impl Backup {
    /// Opens a backup and verifies the whole file. This needs no key.
    ///
    /// # Errors
    /// [`BackupError`]: `Damaged` names the part.
    pub fn open(path: &Path) -> Result<Self, BackupError> {
        let io = disk("read", path);
        let owned = || path.to_owned();
        let damaged = |part: &str, why: String| BackupError::Damaged { file: owned(), part: part.to_owned(), why };
        let mut file = File::open(path).map_err(&io)?;
        let length = file.metadata().map_err(&io)?.len();
        let mut head = [0; HEAD_LEN];
        if length < HEAD_BYTES {
            return Err(BackupError::NoBackup { file: owned() });
        }
        file.read_exact(&mut head).map_err(&io)?;
        if head[..8] != MAGIC[..] {
            return Err(BackupError::NoBackup { file: owned() });
        }
        let version = u32::from_le_bytes(head[8..].try_into().expect("the range has 4 bytes"));
        if version != VERSION && version != VERSION_ENCRYPTED {
            return Err(BackupError::Version { file: owned(), found: version });
        }
        if length < HEAD_BYTES + TRAILER_BYTES {
            return Err(damaged("the end", format!("the file is truncated to {length} bytes")));
        }
        let mut trailer = [0; TRAILER_LEN];
        file.read_exact_at(&mut trailer, length - TRAILER_BYTES).map_err(&io)?;
        let number = |at: usize| u32::from_le_bytes(trailer[at..at + 4].try_into().expect("the range has 4 bytes"));
        let bytes = u64::from(number(0));
        let crc = number(4);
        let at =
            (length - TRAILER_BYTES).checked_sub(bytes).filter(|at| *at >= HEAD_BYTES && bytes <= MANIFEST_BYTES_MAX);
        let at = at.ok_or_else(|| damaged("the end", format!("a manifest of {bytes} bytes does not fit")))?;
        let mut text = vec![0; usize::try_from(bytes).expect("the manifest limit fits in usize")];
        file.read_exact_at(&mut text, at).map_err(&io)?;
        if crc32c::crc32c(&text) != crc {
            return Err(damaged("the manifest", "checksum mismatch".to_owned()));
        }
        let manifest: Manifest =
            serde_json::from_slice(&text).map_err(|error| damaged("the manifest", error.to_string()))?;
        manifest.check().map_err(|why| damaged("the manifest", why))?;
        let mut next = HEAD_BYTES;
        let mut at = at;
        let mut lock = None;
        if version == VERSION_ENCRYPTED {
            next += WRAPPED_KEY_BYTES as u64;
            let envelope_at = at.checked_sub(ENVELOPE_BYTES as u64).filter(|at| *at >= next);
            at = envelope_at.ok_or_else(|| damaged("the key", "it does not fit".to_owned()))?;
            let mut wrapped = [0; WRAPPED_KEY_BYTES];
            let mut manifest_envelope = [0; ENVELOPE_BYTES];
            file.read_exact_at(&mut wrapped, HEAD_BYTES).map_err(&io)?;
            file.read_exact_at(&mut manifest_envelope, at).map_err(&io)?;
            lock = Some(Lock { wrapped, manifest_text: text, manifest_envelope, key: None });
        }
        let backup = Self { path: owned(), file: Arc::new(file), manifest, lock };
        for part in &backup.manifest.groups {
            let name = Part::name(part.group);
            if part.offset != next || part.length > at - next {
                return Err(damaged(&name, format!("{} bytes at {} do not fit", part.length, part.offset)));
            }
            next += part.length;
            backup.digest(part.offset, part.length, Sha256::new()).map_err(&io).and_then(|found| {
                let fits = found == part.sha256;
                if fits { Ok(()) } else { Err(damaged(&name, format!("expected {}, found {found}", part.sha256))) }
            })?;
        }
        if next != at {
            return Err(damaged("the manifest", format!("{} bytes before it belong to no group", at - next)));
        }
        let file_digest = backup.digest(0, length - 32, Sha256::new()).map_err(&io)?;
        if file_digest != hex::encode(&trailer[8..]) {
            return Err(damaged("the end", "file digest mismatch".to_owned()));
        }
        Ok(backup)
    }

    /// Unwraps the data key of an encrypted backup, and authenticates its manifest. A plain backup needs no unlocking.
    ///
    /// # Errors
    /// [`BackupError::Keys`] names the needed master key; [`BackupError::Damaged`].
    pub fn unlock(&mut self, masters: &MasterKeys) -> Result<(), BackupError> {
        let Some(lock) = &mut self.lock else { return Ok(()) };
        let key = masters.unwrap_key(&lock.wrapped, &self.path.display().to_string())?;
        key.decrypt(&lock.manifest_text, &lock.manifest_envelope).map_err(|error| BackupError::Damaged {
            file: self.path.clone(),
            part: "the manifest".to_owned(),
            why: error.to_string(),
        })?;
        lock.key = Some(Arc::new(key));
        Ok(())
    }

    fn digest(&self, offset: u64, length: u64, mut digest: Sha256) -> io::Result<String> {
        let mut file = &*self.file;
        file.seek(SeekFrom::Start(offset))?;
        let mut left = length;
        let mut buffer = vec![0; 1 << 20];
        while left > 0 {
            let count = usize::try_from(left).unwrap_or(usize::MAX).min(buffer.len());
            file.read_exact(&mut buffer[..count])?;
            digest.update(&buffer[..count]);
            left -= count as u64;
        }
        Ok(hex::encode(digest.finalize()))
    }

    /// The metadata of the backup.
    #[must_use]
    pub const fn manifest(&self) -> &Manifest {
        &self.manifest
    }

    /// The plain bytes of a group's state.
    pub(crate) fn state(&self, part: &Part) -> Result<impl io::Read + use<>, BackupError> {
        let file = Arc::clone(&self.file);
        let range = part.offset..part.offset + part.length;
        let stream = match &self.lock {
            None => Stream::plain(file, range),
            Some(Lock { key: Some(key), .. }) => {
                Stream::encrypted(file, range, Arc::clone(key)).map_err(disk("decrypt", &self.path))?
            }
            Some(Lock { wrapped, .. }) => {
                return Err(BackupError::Locked { file: self.path.clone(), needed: wrapped_by(wrapped) });
            }
        };
        Ok(stream.reader(0..stream.length()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_encryption::MasterKey;
    use quarry_wire::ids::Generation;

    fn origin() -> Origin {
        Origin { cluster: "a cluster".into(), root: "00".into(), generation: 1, shards: 2, build: "1".into() }
    }

    fn head(group: u32, feed: u64) -> PartHead {
        let feed = FeedNumber::new(Generation(1), feed);
        PartHead { group, term: 3, applied: 70, log_time_ms: 5, feed }
    }

    fn write(path: &Path, parts: &[(u32, u64)]) -> Result<Manifest, BackupError> {
        fill(BackupWriter::create(path)?, parts)
    }

    fn fill(mut writer: BackupWriter, parts: &[(u32, u64)]) -> Result<Manifest, BackupError> {
        for (group, feed) in parts {
            // An aborted part must leave no trace.
            writer.begin(head(7, 7));
            writer.write(&[9; 3_000_000])?;
            writer.abort_part()?;
            writer.begin(head(*group, *feed));
            writer.write(format!("state of {group}, ").as_bytes())?;
            writer.write(b"in two pieces")?;
            writer.end()?;
        }
        writer.finish(origin())
    }

    fn read(backup: &Backup, part: &Part) -> Vec<u8> {
        let mut bytes = Vec::new();
        backup.state(part).unwrap().read_to_end(&mut bytes).unwrap();
        bytes
    }

    #[test]
    fn a_backup_round_trips_and_never_overwrites_a_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("b");
        let manifest = write(&path, &[(1, 4), (2, 3), (0, 4)]).unwrap();
        let backup = Backup::open(&path).unwrap();
        assert_eq!(*backup.manifest(), manifest);
        assert_eq!(read(&backup, &manifest.groups[1]), b"state of 2, in two pieces");
        assert!(matches!(write(&path, &[(1, 4), (2, 3), (0, 4)]), Err(BackupError::Exists { .. })));
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1, "no temporary file remains");
    }

    #[test]
    fn only_the_owner_may_read_a_backup_or_its_temporary_file() {
        use std::os::unix::fs::MetadataExt as _;
        let mode = |path: &Path| fs::metadata(path).unwrap().mode() & 0o777;
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("b");
        let writer = BackupWriter::create(&path).unwrap();
        assert_eq!(mode(&writer.temporary), 0o600);
        fill(writer, &[(1, 4), (2, 3), (0, 4)]).unwrap();
        assert_eq!(mode(&path), 0o600);
    }

    #[test]
    fn the_first_of_two_concurrent_writers_to_finish_wins() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("b");
        let mut slow = BackupWriter::create(&path).unwrap();
        slow.begin(head(1, 4));
        slow.write(&[9; 3_000_000]).unwrap();
        let manifest = write(&path, &[(1, 4), (2, 3), (0, 4)]).unwrap();
        slow.write(&[9; 3_000_000]).unwrap();
        slow.end().unwrap();
        for group in [2, 0] {
            slow.begin(head(group, 4));
            slow.end().unwrap();
        }
        assert!(matches!(slow.finish(origin()), Err(BackupError::Exists { .. })));
        let backup = Backup::open(&path).unwrap();
        assert_eq!(read(&backup, &manifest.groups[1]), b"state of 2, in two pieces");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1, "no temporary file remains");
    }

    #[test]
    fn inconsistent_states_produce_no_backup() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("b");
        // Cases: the directory is not last; a shard is missing; a shard is ahead of the directory.
        for parts in [&[(1, 4), (0, 4), (2, 4)][..], &[(1, 4), (0, 4)], &[(1, 5), (2, 4), (0, 4)]] {
            let error = write(&path, parts).unwrap_err();
            assert!(matches!(error, BackupError::Mixed { .. }), "{error}");
        }
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0, "nothing is left behind");
    }

    #[test]
    fn an_encrypted_backup_is_verified_without_its_master_key_and_read_only_with_it() {
        let dir = tempfile::tempdir().unwrap();
        let (path, key) = (dir.path().join("b"), DataKey::generate());
        let (master, later) = (MasterKey::generate(), MasterKey::generate());
        let (mut writer, wrapped) = (BackupWriter::create(&path).unwrap(), master.wrap(&key));
        writer.encrypt(key, &wrapped).unwrap();
        let manifest = fill(writer, &[(1, 4), (2, 3), (0, 4)]).unwrap();
        let (original, needed) = (fs::read(&path).unwrap(), master.id().to_string());
        assert!(!original.windows(8).any(|it| it == b"state of"));
        assert_eq!(manifest.master_key.as_ref(), Some(&needed));

        let mut backup = Backup::open(&path).unwrap();
        let locked = backup.state(&manifest.groups[1]).map(drop).unwrap_err();
        let wrong = backup.unlock(&MasterKeys::new(later.clone(), [])).unwrap_err();
        assert!(locked.to_string().contains(&needed) && wrong.to_string().contains(&needed), "{locked}; {wrong}");
        let masters = MasterKeys::new(later, [master]);
        backup.unlock(&masters).unwrap();
        assert_eq!(read(&backup, &manifest.groups[1]), b"state of 2, in two pieces");

        let file = File::options().write(true).open(&path).unwrap();
        for (at, byte) in (0_u64..).zip(&original).step_by(3) {
            file.write_all_at(&[byte ^ 1], at).unwrap();
            assert!(Backup::open(&path).is_err(), "byte {at}");
            file.write_all_at(&[*byte], at).unwrap();
        }
        // A changed manifest with matching checksums fails only its authentication.
        let text = serde_json::to_string(&manifest).unwrap().replace("\"applied\":70", "\"applied\":71");
        let mut changed = original[..original.len() - TRAILER_LEN - text.len()].to_vec();
        changed.extend(text.as_bytes());
        changed.extend(u32::try_from(text.len()).unwrap().to_le_bytes());
        changed.extend(crc32c::crc32c(text.as_bytes()).to_le_bytes());
        changed.extend(Sha256::digest(&changed));
        fs::write(&path, changed).unwrap();
        assert!(matches!(Backup::open(&path).unwrap().unlock(&masters), Err(BackupError::Damaged { .. })));
    }

    #[test]
    fn corruption_and_truncation_are_detected() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("b");
        let manifest = write(&path, &[(1, 4), (2, 3), (0, 4)]).unwrap();
        let original = fs::read(&path).unwrap();
        let file = File::options().write(true).open(&path).unwrap();
        for (at, byte) in (0_u64..).zip(&original) {
            file.write_all_at(&[byte ^ 1], at).unwrap();
            let error = Backup::open(&path).expect_err("a changed byte");
            let changed = manifest.groups.iter().find(|it| (it.offset..it.offset + it.length).contains(&at));
            if let Some(changed) = changed {
                let expected = Part::name(changed.group);
                assert!(matches!(&error, BackupError::Damaged { part, .. } if *part == expected), "{at}: {error}");
            }
            file.write_all_at(&[*byte], at).unwrap();
        }
        Backup::open(&path).unwrap();
        for length in 0..original.len() {
            file.set_len(length as u64).unwrap();
            assert!(Backup::open(&path).is_err(), "{length}");
            file.write_all_at(&original[length..], length as u64).unwrap();
        }
    }
}

//! A node's folder: its ownership, and the database of logs and votes.
//!
//! ```text
//! <dir>/FORMAT                    "quarry-raft 2\nnode 3\n", and "generation 2\n" if it is not the first;
//!                                 an encrypted folder has format 3, and a last line with its keys (encryption/)
//! <dir>/LOCK                      locked while a process uses the folder
//! <dir>/MARK                      the folder's id, and whether it is a member's (folder/mark.rs)
//! <dir>/log/                      sled database (keys.rs); crash leftovers are removed first (unfinished.rs)
//! <dir>/journal-{0,1}             its latest writes, synced before they are acknowledged (journal.rs)
//! <dir>/CHECKPOINT                what the database held at its last flush (checkpoint.rs)
//! <dir>/snapshots/group-<g>/      snapshot files (snapshot.rs) and a partial transfer (incoming.rs)
//! ```
//!
//! The database holds only logs and votes; the journal covers its unflushed writes. State machines live in memory,
//! because storing them in sled makes it grow without bound.

mod checkpoint;
pub(crate) mod committer;
pub(crate) mod database;
pub(crate) mod disk;
pub(crate) mod encryption;
mod file;
pub(crate) mod incoming;
pub(crate) mod journal;
pub(crate) mod keys;
pub(crate) mod log;
mod salvage;
pub(crate) mod snapshot;
#[cfg(test)]
mod tests;
pub(crate) mod unfinished;

use std::fs::{File, OpenOptions, TryLockError};
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use parking_lot::{Mutex, RwLock, RwLockWriteGuard};

use crate::config::HostConfig;
use crate::error::{IoContext, RaftError};
use crate::folder::generation::{self, Generation};
use crate::ids::{GroupId, RaftNodeId};
use checkpoint::Outline;
use committer::{Committer, Durable};
use database::{Backend, Batch, Tree};
use encryption::{DataKeys, KeyList, convert};
use journal::{Body, Contents, Journal, Kind};

const FORMAT: &str = "quarry-raft 2";
/// The format of an encrypted folder.
const FORMAT_ENCRYPTED: &str = "quarry-raft 3";
/// The older format, which has no journal.
const FORMAT_WITHOUT_JOURNAL: &str = "quarry-raft 1";
/// How many keys one batch of a purge removes.
const REMOVE_BATCH: usize = 1_000;

/// The open database. Dropped on close, so that the folder can be opened again by this process.
pub(crate) struct Open {
    pub(crate) log: Tree,
    pub(crate) meta: Tree,
    backend: Backend,
}

/// Shared with the committer thread.
struct Files {
    open: RwLock<Option<Open>>,
    /// Written while entries move to another data key. Taken before `open`; a sync of the journal does not take it.
    trees: RwLock<()>,
}

/// Retry limit and pause for opening a database that is still closing.
const CLOSING_TRIES: u32 = 100;
const CLOSING_PAUSE: Duration = Duration::from_millis(20);

/// One node's log database and its committer.
pub(crate) struct Store {
    dir: PathBuf,
    generation: Arc<Generation>,
    files: Arc<Files>,
    committer: Committer,
    /// `None` for a plain folder.
    data_keys: Option<Arc<DataKeys>>,
    closing: AtomicBool,
}

impl Store {
    pub(crate) fn open(config: &HostConfig) -> Result<Self, RaftError> {
        let dir = config.dir.clone();
        disk::create_dir_all(&dir).context(|| format!("make {}", dir.display()))?;
        let lock = lock(&dir)?;
        let FormatRecord { format, generation, key_list, .. } = check_format(config)?;
        let list = key_list.or_else(|| config.keys.as_deref().map(|store| KeyList::new(store, true)));
        let data_keys = data_keys(config, list.as_ref())?;
        let open = |has_journal| {
            Database::open(config, has_journal, data_keys.as_deref())
                .context(|| format!("open the log database {}", dir.join("log").display()))
        };
        let converting = || format!("encrypt the log in {}", dir.display());
        let plain_log = list.filter(|list| list.has_plain_log).zip(data_keys.as_deref());
        if plain_log.is_some() {
            convert::settle(&dir).context(converting)?;
        }
        let mut database = open(format != FORMAT_WITHOUT_JOURNAL)?;
        if let Some((list, keys)) = plain_log {
            tracing::info!(dir = %dir.display(), "encrypting the log");
            write_format(&dir, config.node, generation, Some(&list))?;
            convert::replace_log(config, database, keys).context(converting)?;
            write_format(&dir, config.node, generation, Some(&KeyList { has_plain_log: false, ..list }))?;
            database = open(true)?;
        } else if format == FORMAT_WITHOUT_JOURNAL {
            // Builds without a journal must no longer open this folder.
            write_format(&dir, config.node, generation, None)?;
        }
        let Database { log, meta, journal, db } = database;
        let backend = Backend::Folder { journal: Mutex::new(journal), db, _lock: lock };
        Self::start(config, generation, Open { log, meta, backend }, data_keys)
    }

    /// Opens the intact part of a damaged folder for reading. Also returns a sentence for each loss.
    pub(crate) fn salvage(config: &HostConfig) -> Result<(Self, Vec<String>), RaftError> {
        let lock = lock(&config.dir)?;
        let format = check_format(config)?;
        let data_keys = data_keys(config, format.key_list.as_ref())?;
        let salvage::Salvaged { log, meta, losses } = salvage::read(config, data_keys.as_ref())
            .context(|| format!("read the damaged folder {}", config.dir.display()))?;
        let open = Open { log, meta, backend: Backend::Salvaged { _lock: lock } };
        Ok((Self::start(config, format.generation, open, data_keys)?, losses))
    }

    fn start(
        config: &HostConfig,
        generation: u32,
        open: Open,
        data_keys: Option<Arc<DataKeys>>,
    ) -> Result<Self, RaftError> {
        let files = Files::new(open);
        let committer = Committer::start(Arc::clone(&files)).context(|| "start the committer thread".to_owned())?;
        let generation = Generation::persistent(&config.dir, config.node, generation);
        Ok(Self { dir: config.dir.clone(), generation, files, committer, data_keys, closing: AtomicBool::new(false) })
    }

    /// Creates a store on a simulated disk.
    #[cfg(feature = "sim")]
    pub(crate) fn simulated(config: &HostConfig, disk: &crate::sim::Disk) -> Self {
        let (log, meta, handle) = disk.open();
        let open = Open { log: Tree::Memory(log), meta: Tree::Memory(meta), backend: Backend::Memory };
        let files = Files::new(open);
        let committer = crate::sim::disk::start_committer(Arc::clone(&files), handle);
        let generation = Generation::in_memory(generation::FIRST);
        Self { dir: config.dir.clone(), generation, files, committer, data_keys: None, closing: AtomicBool::new(false) }
    }

    pub(crate) fn data_keys(&self) -> Option<Arc<DataKeys>> {
        self.data_keys.clone()
    }

    pub(crate) fn generation(&self) -> Arc<Generation> {
        Arc::clone(&self.generation)
    }

    /// Whether any group has a vote or an entry here.
    pub(crate) fn holds_log(&self) -> io::Result<bool> {
        let all = || [0]..=[u8::MAX];
        self.with(|open| Ok(open.meta.keys(all()).chain(open.log.keys(all())).next().transpose()?.is_some()))
    }

    pub(crate) fn committer(&self) -> &Committer {
        &self.committer
    }

    pub(crate) fn snapshot_dir(&self, group: GroupId) -> PathBuf {
        self.dir.join("snapshots").join(format!("group-{group}"))
    }

    /// Syncs all writes and unlocks the folder. Blocks.
    pub(crate) fn close(&self) {
        self.stop_rewriting();
        self.committer.stop();
        let open = self.files.open.write().take();
        if let Some(open) = open
            && !self.committer.has_failed()
        {
            open.backend.flush();
        }
    }

    pub(crate) fn with<R>(&self, work: impl FnOnce(&Open) -> io::Result<R>) -> io::Result<R> {
        self.files.shared(work)
    }
}

/// The database of a folder with its journal, replayed and verified. The fields drop in this order.
struct Database {
    log: Tree,
    meta: Tree,
    journal: Journal,
    db: sled::Db,
}

impl Database {
    /// `has_journal` is false for a folder of the format without one.
    fn open(config: &HostConfig, has_journal: bool, keys: Option<&DataKeys>) -> io::Result<Self> {
        let dir = &config.dir;
        let path = config.dir.join("log");
        unfinished::clear(dir)?;
        disk::create_dir_all(&path)?;
        // sled treats `sync_file_range` as a sync: its space reuse and recovery assume that earlier writes are
        // durable.
        if !disk::sync_each_write(&path.join("db"))? {
            tracing::warn!(
                dir = %path.display(),
                "this file system does not sync each write to a file (chattr +S): a power cut may damage the log; use ext4, XFS or Btrfs"
            );
        }
        let db = open_database(&path, config.log_cache_bytes)?;
        let (log, meta) = reading(&path, || Ok((db.open_tree("log")?, db.open_tree("meta")?)))?;
        let absent = unfinished::journals(dir).into_iter().find(|journal| !journal.exists());
        if let Some(journal) = absent
            && has_journal
            && !reading(&path, || Ok(log.is_empty() && meta.is_empty()))?
        {
            return Err(unfinished::lost(&journal, "is absent"));
        }
        db.flush()?;
        File::open(path.join("db"))?.sync_all()?;
        disk::sync_dir(&path)?;
        disk::sync_dir(dir)?;
        let log = Tree::Sled(log);
        let meta = Tree::Sled(meta);
        // Sync through a second handle: sled's `flush` only starts write-out, which a power loss can undo.
        let file = File::open(path.join("db"))?;
        let flushed = db.clone();
        let sync = Arc::clone(&config.disk);
        let flush = move || {
            flushed.flush()?;
            sync.sync_data(&file)
        };
        let journal = Contents::open(dir)?;
        let replayed =
            journal.replay(|kind, key, value| reading(&path, || replay_write(&log, &meta, kind, key, value)))?;
        let outline = reading(&path, || verify(&path, &log, &meta, &replayed.expected, keys))?;
        let journal = journal.begin(replayed, outline, flush, Arc::clone(&config.disk))?;
        Ok(Self { log, meta, journal, db })
    }
}

impl Files {
    fn new(open: Open) -> Arc<Self> {
        Arc::new(Self { open: RwLock::new(Some(open)), trees: RwLock::new(()) })
    }

    /// Runs `work` on the trees, between the steps of a rewrite.
    fn shared<R>(&self, work: impl FnOnce(&Open) -> io::Result<R>) -> io::Result<R> {
        let _trees = self.trees.read();
        self.with(work)
    }

    /// Runs `work` while nothing else reads or changes the trees.
    fn exclusively<R>(&self, work: impl FnOnce(&Open) -> io::Result<R>) -> io::Result<R> {
        let trees = self.trees.write();
        let result = self.with(work);
        RwLockWriteGuard::unlock_fair(trees);
        result
    }

    fn with<R>(&self, work: impl FnOnce(&Open) -> io::Result<R>) -> io::Result<R> {
        self.open.read().as_ref().map_or_else(|| Err(io::Error::other("the log is closed")), work)
    }
}

impl Durable for Arc<Files> {
    fn make_durable(&self, bodies: &[Body]) -> io::Result<()> {
        self.with(|open| match &open.backend {
            Backend::Folder { journal, .. } => journal.lock().write(bodies),
            Backend::Salvaged { .. } => Ok(()),
            #[cfg(feature = "sim")]
            Backend::Memory => Ok(()),
        })
    }

    fn purge(&self, group: GroupId, upto: u64) -> io::Result<bool> {
        self.shared(|open| {
            let range = keys::log_key(group, 0, 0)..=keys::log_key(group, upto, u8::MAX);
            remove_batch(&open.log, open.log.keys(range), REMOVE_BATCH)
        })
    }
}

/// The snapshot folders of a node, each with its group.
pub(crate) fn snapshot_dirs(dir: &Path) -> io::Result<Vec<(GroupId, PathBuf)>> {
    let items = match std::fs::read_dir(dir.join("snapshots")) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        items => items?,
    };
    let mut found = Vec::new();
    for item in items {
        let path = item?.path();
        let group = path.file_name().and_then(|name| name.to_str()?.strip_prefix("group-")?.parse().ok());
        found.extend(group.map(|group| (GroupId(group), path)));
    }
    Ok(found)
}

/// Checks that the database at `path` holds all that is `expected`, and returns its outline. Reads every page, so that
/// a damaged one stops the node before it votes.
fn verify(path: &Path, log: &Tree, meta: &Tree, expected: &Outline, keys: Option<&DataKeys>) -> io::Result<Outline> {
    let damaged = |why: String| Err(unfinished::lost(&path.join("db"), &format!("is damaged ({why})")));
    let (found, flaws) = Outline::scan(log, meta)?;
    if let Some(loss) = expected.losses(&found).first() {
        return damaged(format!("it lacks {loss}"));
    }
    if let Some(flaw) = flaws.iter().find(|flaw| !flaw.is_torn) {
        return damaged(format!("the log of group {} breaks at entry {}", flaw.group, flaw.index));
    }
    if let Some(keys) = keys
        && let Some(flaw) = encryption::altered_entries(log, meta, keys)?.first()
    {
        return damaged(format!("entry {} of group {} does not decrypt", flaw.index, flaw.group));
    }
    // Remove incomplete entries before the flush: a replay could otherwise mix their parts with a successor's.
    flaws.iter().try_for_each(|torn| cut(log, torn.group, torn.index))?;
    Ok(found)
}

/// Runs `work` on the database at `path` during startup. sled reports a damaged page by an error or by a panic.
fn reading<R>(path: &Path, work: impl FnOnce() -> io::Result<R>) -> io::Result<R> {
    let is_damage = |error: &io::Error| {
        matches!(error.kind(), io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof)
            && unfinished::finding(error).is_none()
    };
    match catch_unwind(AssertUnwindSafe(work)) {
        Ok(Err(error)) if is_damage(&error) => {
            Err(unfinished::lost(&path.join("db"), &format!("is damaged ({error})")))
        }
        Ok(outcome) => outcome,
        Err(_) => Err(unfinished::lost(&path.join("db"), "is damaged")),
    }
}

/// Removes the first `limit` keys of a range in one batch. Returns whether more may follow.
fn remove_batch(tree: &Tree, keys: impl Iterator<Item = io::Result<sled::IVec>>, limit: usize) -> io::Result<bool> {
    let mut batch = Batch::default();
    let mut count = 0;
    for key in keys.take(limit) {
        batch.remove(key?);
        count += 1;
    }
    tree.apply(batch)?;
    Ok(count == limit)
}

/// Applies one journal write to the database.
fn replay_write(log: &Tree, meta: &Tree, kind: Kind, key: &[u8], value: &[u8]) -> io::Result<()> {
    match kind {
        Kind::Log => log.insert(key, value),
        Kind::Meta => meta.insert(key, value),
        Kind::Cut => {
            let (group, from) = keys::group_and_index(key)?;
            cut(log, group, from)
        }
    }
}

/// Removes a group's entries from `from` on. One atomic batch ensures that a crash leaves no gap or partial entry. The
/// batch is small, because only uncommitted entries are removed.
fn cut(log: &Tree, group: GroupId, from: u64) -> io::Result<()> {
    let range = keys::log_key(group, from, 0)..=keys::log_key(group, u64::MAX, u8::MAX);
    remove_batch(log, log.keys(range), usize::MAX).map(drop)
}

/// Opens the database, retrying while sled's threads still hold the file after a close in this process. The LOCK file
/// excludes other processes.
fn open_database(path: &Path, cache_bytes: u64) -> io::Result<sled::Db> {
    let mut tries = 0;
    loop {
        let config = sled::Config::new().path(path).flush_every_ms(None).cache_capacity(cache_bytes);
        // sled panics on some truncated files.
        match catch_unwind(AssertUnwindSafe(|| config.open())) {
            Ok(Err(sled::Error::Io(error))) if tries < CLOSING_TRIES && error.to_string().contains("acquire lock") => {
                tries += 1;
                std::thread::park_timeout(CLOSING_PAUSE);
            }
            Ok(Err(sled::Error::Corruption { .. } | sled::Error::ReportableBug(_))) | Err(_) => {
                return Err(unfinished::lost(&path.join("db"), "is damaged"));
            }
            Ok(outcome) => return reading(path, || Ok(outcome?)),
        }
    }
}

fn lock(dir: &Path) -> Result<database::FolderLock, RaftError> {
    let path = dir.join("LOCK");
    let file = OpenOptions::new()
        .create(true)
        .truncate(false)
        .write(true)
        .open(&path)
        .context(|| format!("open {}", path.display()))?;
    match file.try_lock() {
        Ok(()) => Ok(database::FolderLock(file)),
        Err(TryLockError::WouldBlock) => Err(RaftError::Locked { dir: dir.to_owned() }),
        Err(TryLockError::Error(error)) => Err(error).context(|| format!("lock {}", path.display())),
    }
}

pub(crate) fn write_format(
    dir: &Path,
    node: RaftNodeId,
    generation: u32,
    key_list: Option<&KeyList>,
) -> Result<(), RaftError> {
    let path = dir.join("FORMAT");
    let format = if key_list.is_some() { FORMAT_ENCRYPTED } else { FORMAT };
    let mut text = format!("{format}\nnode {node}\n");
    if generation != generation::FIRST {
        text.push_str(&format!("generation {generation}\n"));
    }
    if let Some(list) = key_list {
        text.push_str(&format!("{}\n", list.line()));
    }
    disk::write_small(&path, text.as_bytes()).context(|| format!("write {}", path.display()))
}

/// The contents of the FORMAT file.
pub(crate) struct FormatRecord {
    pub(crate) format: &'static str,
    pub(crate) node: RaftNodeId,
    pub(crate) generation: u32,
    /// `None` for a plain folder.
    pub(crate) key_list: Option<KeyList>,
}

/// Reads the FORMAT file; `None` for an unused folder.
pub(crate) fn read_format(dir: &Path) -> Result<Option<FormatRecord>, RaftError> {
    let path = dir.join("FORMAT");
    let lost = |found: &str| RaftError::Storage {
        operation: "read the FORMAT file".to_owned(),
        source: unfinished::lost(&path, found),
    };
    let wrong_version = |found: &str| RaftError::WrongVersion {
        dir: dir.to_owned(),
        expected: format!("{FORMAT} or 3"),
        found: found.to_owned(),
    };
    let found = match std::fs::read_to_string(&path) {
        Ok(found) => found,
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            return if dir.join("log").exists() { Err(lost("is absent")) } else { Ok(None) };
        }
        Err(error) if error.kind() == io::ErrorKind::InvalidData => return Err(lost("is damaged")),
        Err(error) => return Err(error).context(|| format!("read {}", path.display())),
    };
    let mut lines = found.lines().peekable();
    let first = lines.next().unwrap_or_default();
    let known = [FORMAT, FORMAT_ENCRYPTED, FORMAT_WITHOUT_JOURNAL].into_iter().find(|known| *known == first);
    let node = lines.next().and_then(|line| line.strip_prefix("node ")).and_then(|id| id.parse().ok());
    let generation = match lines.next_if(|line| !line.starts_with("keys ")) {
        None => Some(generation::FIRST),
        Some(line) => line.strip_prefix("generation ").and_then(|number| number.parse().ok()),
    };
    let key_list = lines.next().and_then(KeyList::parse);
    match (known, node, generation) {
        (Some(format), Some(node), Some(generation)) if key_list.is_some() == (format == FORMAT_ENCRYPTED) => {
            Ok(Some(FormatRecord { format, node: RaftNodeId(node), generation, key_list }))
        }
        (Some(_), ..) => Err(lost("is cut short or damaged")),
        (None, ..) if FORMAT.starts_with(first) => Err(lost("is empty or cut short")),
        _ if first.strip_prefix("quarry-raft ").is_some_and(|version| version.parse::<u32>().is_ok()) => {
            Err(wrong_version(first))
        }
        _ => Err(lost("is damaged")),
    }
}

/// Checks the folder's owner and returns its format. Initializes an unused folder.
fn check_format(config: &HostConfig) -> Result<FormatRecord, RaftError> {
    let dir = &config.dir;
    let node = config.node;
    match read_format(dir)? {
        None => {
            let key_list = config.keys.as_deref().map(|store| KeyList::new(store, false));
            write_format(dir, node, generation::FIRST, key_list.as_ref())?;
            let format = if key_list.is_some() { FORMAT_ENCRYPTED } else { FORMAT };
            Ok(FormatRecord { format, node, generation: generation::FIRST, key_list })
        }
        Some(record) if record.node == node => Ok(record),
        Some(record) => Err(RaftError::WrongNode { dir: dir.clone(), expected: node, found: record.node }),
    }
}

/// Checks that the configuration has the keys of an encrypted folder.
fn data_keys(config: &HostConfig, list: Option<&KeyList>) -> Result<Option<Arc<DataKeys>>, RaftError> {
    let Some(list) = list else { return Ok(None) };
    let store = config.keys.as_ref().ok_or_else(|| RaftError::Encrypted { dir: config.dir.clone() })?;
    Ok(Some(DataKeys::new(store, list)?))
}

//! [`Store`], the handle to a node's open folder, which the logs of all its Raft groups share.
//!
//! The host opens it once. Opening locks the folder, checks its format, encrypts a plain log if the node has keys, and
//! starts the committer.

use std::fs::{OpenOptions, TryLockError};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use parking_lot::{Mutex, RwLock, RwLockWriteGuard};

use super::committer::{Committer, Durable};
use super::database::{self, Backend, Tree};
use super::encryption::{DataKeys, KeyList, convert};
use super::format::{FORMAT_WITHOUT_JOURNAL, FormatRecord, check_format, write_format};
use super::journal::Body;
use super::removal::remove_batch;
use super::startup::Database;
use super::{disk, keys, salvage, shrink};
use crate::config::HostConfig;
use crate::error::{IoContext, RaftError};
use crate::folder::generation::Generation;
use crate::ids::GroupId;

/// How many keys one batch of a purge removes.
const REMOVE_BATCH: usize = 1_000;

/// The open database. Dropped on close, so that the folder can be opened again by this process.
pub(crate) struct Open {
    pub(crate) log: Tree,
    pub(crate) meta: Tree,
    pub(super) backend: Backend,
}

/// Shared with the committer thread.
pub(super) struct Files {
    open: RwLock<Option<Open>>,
    /// Locked exclusively while entries are encrypted under another data key. Take it before `open`. A sync of the
    /// journal does not take it.
    trees: RwLock<()>,
}

/// One node's log database and its committer.
pub(crate) struct Store {
    pub(super) dir: PathBuf,
    pub(super) generation: Arc<Generation>,
    pub(super) files: Arc<Files>,
    pub(super) committer: Committer,
    /// `None` for a plain folder.
    pub(super) data_keys: Option<Arc<DataKeys>>,
    pub(super) closing: AtomicBool,
}

impl Store {
    pub(crate) fn open(config: &HostConfig) -> Result<Self, RaftError> {
        let dir = config.dir.clone();
        disk::create_dir_all(&dir).context(|| format!("make {}", dir.display()))?;
        let lock = lock(&dir)?;
        // Logs and snapshots hold secrets. A folder that belongs to another user keeps its mode, and must still open.
        if let Err(error) = disk::make_private(&dir) {
            tracing::warn!(%error, dir = %dir.display(), "cannot close the Raft folder to other users");
        }
        let FormatRecord { format, generation, key_list, .. } = check_format(config)?;
        // A plain folder whose node now has keys gets a new key list, which says that the log is still plain.
        let list = key_list.or_else(|| config.keys.as_deref().map(|store| KeyList::new(store, true)));
        let data_keys = data_keys(config, list.as_ref())?;
        let open = |has_journal| {
            Database::open(config, has_journal, data_keys.as_deref())
                .context(|| format!("open the log database {}", dir.join("log").display()))
        };
        let converting = || format!("encrypt the log in {}", dir.display());
        let plain_log = list.filter(|list| list.has_plain_log).zip(data_keys.as_deref());
        let replacing = || format!("replace the log database in {}", dir.display());
        convert::settle(&dir).context(replacing)?;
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
        if shrink::is_worthwhile(config, &database).context(replacing)? {
            tracing::info!(dir = %dir.display(), "shrinking the log database");
            shrink::replace_log(config, database).context(replacing)?;
            database = open(true)?;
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
        let generation = Generation::in_memory(crate::folder::generation::FIRST);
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
    pub(super) fn exclusively<R>(&self, work: impl FnOnce(&Open) -> io::Result<R>) -> io::Result<R> {
        let trees = self.trees.write();
        let result = self.with(work);
        RwLockWriteGuard::unlock_fair(trees);
        result
    }

    pub(super) fn with<R>(&self, work: impl FnOnce(&Open) -> io::Result<R>) -> io::Result<R> {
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

/// Checks that the configuration has the keys of an encrypted folder.
fn data_keys(config: &HostConfig, list: Option<&KeyList>) -> Result<Option<Arc<DataKeys>>, RaftError> {
    let Some(list) = list else { return Ok(None) };
    let store = config.keys.as_ref().ok_or_else(|| RaftError::Encrypted { dir: config.dir.clone() })?;
    Ok(Some(DataKeys::new(store, list)?))
}

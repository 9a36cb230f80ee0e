//! Rewrites the snapshots and entries that are plain or under older keys, while the groups run. This needs no leader
//! and no new entry, and the other nodes do not notice it.
//!
//! Each step is atomic, and the order keeps an older key for as long as a start could need it:
//! 1. The FORMAT file lists the new key, and new records use it.
//! 2. Each snapshot file is replaced by a copy.
//! 3. The journal moves past all its frames, so that no replay brings an old entry back.
//! 4. The entries are replaced in the database, which is then flushed.
//! 5. The FORMAT file drops the older keys. Only then may the key store destroy them.
//!
//! sled's file can still hold replaced entries, which nothing can decrypt once their key is destroyed.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures::executor::block_on;
use quarry_encryption::{DataKey, DataKeyId};

use super::{DataKeys, KeyList, LOG_START, empty_write, insert_encrypted, read_step, step_done};
use crate::error::{IoContext, RaftError};
use crate::ids::GroupId;
use crate::store::database::{Backend, Batch};
use crate::store::keys::log_key;
use crate::store::snapshot::Snapshots;
use crate::store::{Open, Store, snapshot_dirs};

/// Finds the snapshots of a running group. Returns `None` for a group that has not been started.
type Running<'a> = &'a dyn Fn(GroupId) -> io::Result<Option<Arc<Snapshots>>>;

impl Store {
    /// Moves the folder to the key store's current key, and destroys the older keys that are not in `kept`. A key that
    /// a writer or a snapshot transfer still holds stays until a later call. Blocks.
    pub(crate) fn retire_keys(&self, running: Running<'_>, kept: &[DataKeyId]) -> Result<(), RaftError> {
        let Some(keys) = &self.data_keys else { return Ok(()) };
        let mut listed = keys.listed.lock();
        self.check_open().context(|| "rewrite the folder".to_owned())?;
        let current = keys.store.current();
        if !listed.contains(&current.id()) {
            self.list_keys(&mut listed, |ids| ids.push(current.id()))?;
            *keys.current.write() = Arc::clone(&current);
            step_done();
        }
        let snapshots = || self.rewrite_snapshots(running).context(|| "rewrite the snapshots".to_owned());
        // Rewrite the snapshots before looking for unused keys. A transfer to a follower holds the key of its file, and
        // each new attempt would take the older key again.
        snapshots()?;
        let mut retiring = keys.store.unheld_older_keys();
        retiring.retain(|id| listed.contains(id));
        if !retiring.is_empty() {
            // A writer that held an older key until just now may have finished another snapshot under it.
            snapshots()?;
            self.rewrite_log(keys, &retiring, &current).context(|| "rewrite the log".to_owned())?;
            self.list_keys(&mut listed, |ids| ids.retain(|id| !retiring.contains(id)))?;
            step_done();
        }
        for data_key in keys.store.destroy_unused(|id| listed.contains(&id) || kept.contains(&id))? {
            tracing::info!(%data_key, "destroyed an older data key");
        }
        Ok(())
    }

    /// Ends a rewrite at its next step, and waits for that.
    pub(in crate::store) fn stop_rewriting(&self) {
        self.closing.store(true, Ordering::SeqCst);
        drop(self.data_keys.as_ref().map(|keys| keys.listed.lock()));
    }

    fn check_open(&self) -> io::Result<()> {
        if self.closing.load(Ordering::SeqCst) { Err(io::Error::other("the log is closed")) } else { Ok(()) }
    }

    fn list_keys(
        &self,
        listed: &mut Vec<DataKeyId>,
        change: impl FnOnce(&mut Vec<DataKeyId>),
    ) -> Result<(), RaftError> {
        let mut list = KeyList { ids: listed.clone(), has_plain_log: false };
        change(&mut list.ids);
        self.generation.write_key_list(&list)?;
        *listed = list.ids;
        Ok(())
    }

    fn rewrite_snapshots(&self, running: Running<'_>) -> io::Result<()> {
        for (group, dir) in snapshot_dirs(&self.dir)? {
            self.check_open()?;
            let snapshots = running(group)?.map_or_else(|| Snapshots::open(dir, group, self.data_keys()), Ok)?;
            while snapshots.rewrite_one()? {
                step_done();
            }
        }
        Ok(())
    }

    fn rewrite_log(&self, keys: &DataKeys, retiring: &[DataKeyId], current: &DataKey) -> io::Result<()> {
        self.renew_journal()?;
        let mut next = Some(LOG_START);
        while let Some(from) = next {
            self.check_open()?;
            next = self.files.exclusively(|open| {
                let step = read_step(&open.log, &open.meta, from)?;
                let mut batch = Batch::default();
                for (group, reader) in step.entries {
                    if reader.data_key().is_some_and(|id| retiring.contains(&id)) {
                        // The removal makes the batch atomic. The entry keeps its length, and so its number of parts.
                        batch.remove(&log_key(group, reader.index(), 0));
                        insert_encrypted(&mut batch, group, &reader.finish(group, Some(keys))?, current)?;
                    }
                }
                open.log.apply(batch)?;
                Ok(step.next)
            })?;
            step_done();
        }
        self.renew_journal()
    }

    /// Returns once the database has flushed all earlier writes, and both journal files hold only later frames.
    pub(super) fn renew_journal(&self) -> io::Result<()> {
        let end_file = |open: &Open| {
            if let Backend::Folder { journal, .. } = &open.backend {
                journal.lock().end_file();
            }
            Ok(())
        };
        // This write follows all queued ones, and keeps the first file from ending without a frame.
        block_on(self.committer.durable(empty_write()))?;
        // The first change of files begins a flush, and the second waits for it.
        for _ in 0..2 {
            self.files.with(end_file)?;
            block_on(self.committer.durable(empty_write()))?;
            step_done();
        }
        Ok(())
    }
}

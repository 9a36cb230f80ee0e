//! A node's data keys.
//!
//! The store keeps them in one file, each *wrapped* (encrypted) in a master key. The *source* is the operator's file or
//! command that lists the master keys. Its first key is the current one, and the others only unwrap. The *owner* is the
//! journal or log whose records the data keys encrypt.
//!
//! Keeps *A data key outlives its records*: a key is on disk before anything is encrypted with it, and is destroyed
//! only when no writer holds it and its owner has no record under it.
//!
//! The store never returns to a master key that it has left, because a leak is the usual reason for a rotation.

use crate::{
    DataKey, DataKeyId, KeyError, MasterKey, MasterKeyId, MasterKeySource, MasterKeys, WrappedKey,
    key_file::{self, KEYS_MAX},
    master_key::wrapped_by,
};
use parking_lot::{Mutex, RwLock};
use std::{
    fmt, fs, io,
    path::{Path, PathBuf},
    sync::Arc,
};

/// Holds a key store's file. `Display` names it in errors.
pub trait KeyStorage: Send + Sync + fmt::Display {
    /// The file, if it exists.
    ///
    /// # Errors
    /// It cannot be read.
    fn read(&self) -> io::Result<Option<Vec<u8>>>;

    /// Replaces the file atomically and durably.
    ///
    /// # Errors
    /// It cannot be written. The old or the new file remains.
    fn replace(&self, bytes: &[u8]) -> io::Result<()>;
}

/// A key store's file in the file system.
#[derive(Debug)]
pub struct KeyStoreFile(pub PathBuf);

impl KeyStoreFile {
    /// The file of a meta node's or data node's folder.
    #[must_use]
    pub fn in_folder(data_dir: &Path) -> Self {
        Self(data_dir.join("keys"))
    }
}

impl fmt::Display for KeyStoreFile {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.display().fmt(formatter)
    }
}

impl KeyStorage for KeyStoreFile {
    fn read(&self) -> io::Result<Option<Vec<u8>>> {
        match fs::read(&self.0) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            other => other.map(Some),
        }
    }

    fn replace(&self, bytes: &[u8]) -> io::Result<()> {
        // The temporary file of an interrupted change would preserve the keys that this one destroys. It lies
        // beside the target of a link.
        let path = fs::canonicalize(&self.0).unwrap_or_else(|_| self.0.clone());
        let leftover = path.with_added_extension("new-");
        let prefix = leftover.file_name().unwrap_or_default().as_encoded_bytes();
        for item in fs::read_dir(quarry_crashsafe::parent_dir(&path))? {
            let item = item?;
            if item.file_name().as_encoded_bytes().starts_with(prefix) {
                fs::remove_file(item.path())?;
            }
        }
        quarry_crashsafe::replace(&self.0, 0o600, bytes)
    }
}

/// The data keys of one node. Methods that change it block, but never delay [`Self::current`] or [`Self::get`].
pub struct KeyStore {
    storage: Box<dyn KeyStorage>,
    source: Arc<dyn MasterKeySource>,
    /// Held throughout every change.
    changing: Mutex<()>,
    /// Changed only after the file.
    state: RwLock<State>,
}

#[derive(Clone)]
struct State {
    master: MasterKey,
    /// The master keys that wrapped the store before, oldest first.
    retired: Vec<MasterKeyId>,
    /// The keys that followed the first one when the source was last used.
    listed: Vec<MasterKeyId>,
    /// Oldest first. The last one is current, so it is never empty.
    keys: Vec<Arc<DataKey>>,
}

impl State {
    fn new(masters: &MasterKeys) -> Self {
        let keys = vec![Arc::new(DataKey::generate())];
        Self { master: masters.current().clone(), retired: Vec::new(), listed: listed(masters), keys }
    }

    /// Unwraps a file, and moves on to the source's current key unless that is retired.
    fn of_file(file: &[u8], masters: &MasterKeys, place: &str) -> Result<Self, KeyError> {
        let key_file::Contents { keys: wrapped, retired } = key_file::decode(file, place)?;
        let keys = wrapped.iter().map(|key| masters.unwrap_key(key, place).map(Arc::new)).collect::<Result<_, _>>()?;
        let master = masters.all().iter().find(|key| key.id() == wrapped_by(&wrapped[0]));
        let master = master.expect("it has unwrapped the key").clone();
        let mut state = Self { master, retired, listed: Vec::new(), keys };
        // A stale file must not keep the node from starting.
        if let Err(error) = state.follow(masters) {
            tracing::warn!(master_key = %state.master.id(), %error, "the data keys stay under their master key");
        }
        Ok(state)
    }

    /// Moves on to the source's current key, or changes nothing.
    fn follow(&mut self, masters: &MasterKeys) -> Result<(), KeyError> {
        let in_use = self.master.id();
        let next = masters.current().id();
        if next != in_use {
            // Older builds did not record the keys that they retired, so `retired` may lack `next`. If `next` was
            // further down the source's list before, it is either an old key or one that was distributed in advance. In
            // the latter case the source still lists the key in use. If it does not, an old source is back.
            let is_older_file = self.listed.contains(&next) && !listed(masters).contains(&in_use);
            if is_older_file || self.retired.contains(&next) {
                return Err(KeyError::RetiredMasterKey(next));
            }
            self.retired.push(in_use);
            self.master = masters.current().clone();
        }
        self.listed = listed(masters);
        Ok(())
    }

    /// Whether `file` is whole and wrapped in this state's master key.
    fn is_saved_in(&self, file: &[u8]) -> bool {
        let is_current = |it: key_file::Contents| it.keys.iter().all(|key| wrapped_by(key) == self.master.id());
        key_file::has_both_copies(file) && key_file::decode(file, "").is_ok_and(is_current)
    }
}

fn listed(masters: &MasterKeys) -> Vec<MasterKeyId> {
    masters.all()[1..].iter().map(MasterKey::id).collect()
}

impl KeyStore {
    /// Opens the store, or creates it with one key. It is afterwards wrapped in the source's current key, unless that
    /// is retired.
    ///
    /// The caller must refuse a folder that has encrypted records but no file of keys, before it calls this.
    ///
    /// # Errors
    /// The master key is missing or wrong, or the file is unusable. Nothing was changed.
    pub fn open(storage: Box<dyn KeyStorage>, source: Arc<dyn MasterKeySource>) -> Result<Self, KeyError> {
        let masters = source.read().map_err(KeyError::Source)?;
        let file = storage.read().map_err(|source| io_error(&*storage, source))?;
        let state = match &file {
            Some(file) => State::of_file(file, &masters, &storage.to_string())?,
            None => State::new(&masters),
        };
        if !file.is_some_and(|file| state.is_saved_in(&file)) {
            save(&*storage, &state)?;
        }
        Ok(Self { storage, source, changing: Mutex::new(()), state: RwLock::new(state) })
    }

    /// Opens an existing store for inspection, and writes nothing.
    ///
    /// # Errors
    /// As [`Self::open`], or the file is missing.
    pub fn inspect(storage: Box<dyn KeyStorage>, source: Arc<dyn MasterKeySource>) -> Result<Self, KeyError> {
        let masters = source.read().map_err(KeyError::Source)?;
        let file = storage.read().and_then(|file| file.ok_or_else(|| io::ErrorKind::NotFound.into()));
        let file = file.map_err(|source| io_error(&*storage, source))?;
        let state = State::of_file(&file, &masters, &storage.to_string())?;
        Ok(Self { storage, source, changing: Mutex::new(()), state: RwLock::new(state) })
    }

    /// The master key that an existing store needs. Reading this needs no key.
    ///
    /// # Errors
    /// The file is missing or unusable.
    pub fn master_of(storage: &dyn KeyStorage) -> Result<MasterKeyId, KeyError> {
        let file = storage.read().and_then(|file| file.ok_or_else(|| io::ErrorKind::NotFound.into()));
        let file = file.map_err(|source| io_error(storage, source))?;
        Ok(wrapped_by(&key_file::decode(&file, &storage.to_string())?.keys[0]))
    }

    /// Rewrites the file if a copy is damaged or an earlier master key wraps it, as [`Self::open`] does. Call it after
    /// [`Self::inspect`], once the keys are known to belong to the folder.
    ///
    /// # Errors
    /// The file failed. The store still works.
    pub fn update_file(&self) -> Result<(), KeyError> {
        let _changing = self.changing.lock();
        let file = self.storage.read().map_err(|source| io_error(&*self.storage, source))?.unwrap_or_default();
        if self.state.read().is_saved_in(&file) {
            return Ok(());
        }
        self.commit(self.filtered(|_| true))
    }

    /// The key for new records. Hold it until the record counts as in use for [`Self::destroy_unused`].
    #[must_use]
    pub fn current(&self) -> Arc<DataKey> {
        Arc::clone(self.state.read().keys.last().expect("a store has a key"))
    }

    /// The key of an existing record, for reading only.
    ///
    /// # Errors
    /// The store lacks it.
    pub fn get(&self, id: DataKeyId) -> Result<Arc<DataKey>, KeyError> {
        self.state.read().keys.iter().find(|key| key.id() == id).cloned().ok_or(KeyError::MissingDataKey(id))
    }

    /// All keys, oldest first. The last one is current.
    #[must_use]
    pub fn ids(&self) -> Vec<DataKeyId> {
        self.state.read().keys.iter().map(|key| key.id()).collect()
    }

    /// The master key that wraps the store.
    #[must_use]
    pub fn master_id(&self) -> MasterKeyId {
        self.state.read().master.id()
    }

    /// Wraps a key that is stored elsewhere, such as that of a backup.
    #[must_use]
    pub fn wrap(&self, key: &DataKey) -> WrappedKey {
        self.state.read().master.wrap(key)
    }

    /// Reads the source again, and wraps all data keys in its current key.
    ///
    /// # Errors
    /// The source or the file failed, or that key is retired. The store still works.
    pub fn rewrap(&self) -> Result<MasterKeyId, KeyError> {
        let _changing = self.changing.lock();
        let masters = self.source.read().map_err(KeyError::Source)?;
        let mut next = self.filtered(|_| true);
        next.follow(&masters)?;
        self.commit(next)?;
        Ok(self.master_id())
    }

    /// Makes a new key current. The owner then rewrites the records of the older ones.
    ///
    /// # Errors
    /// The file failed, or too many keys await their retirement.
    pub fn rotate(&self) -> Result<DataKeyId, KeyError> {
        let _changing = self.changing.lock();
        let ids = self.ids();
        if ids.len() == KEYS_MAX {
            return Err(KeyError::TooManyKeys(KEYS_MAX));
        }
        let key = std::iter::repeat_with(DataKey::generate).find(|key| !ids.contains(&key.id()));
        let key = Arc::new(key.expect("the iterator is endless"));
        let mut next = self.filtered(|_| true);
        next.keys.push(Arc::clone(&key));
        self.commit(next)?;
        Ok(key.id())
    }

    /// Destroys the older keys that no writer holds and no record uses, and returns them. `is_in_use` must count every
    /// record that a start after a power cut could need.
    ///
    /// # Errors
    /// The file failed. The keys remain.
    pub fn destroy_unused(&self, mut is_in_use: impl FnMut(DataKeyId) -> bool) -> Result<Vec<DataKeyId>, KeyError> {
        let _changing = self.changing.lock();
        // Check for writers before records: a writer cannot get an older key again, so no record can appear in between.
        let mut unused = self.unheld_older_keys();
        unused.retain(|id| !is_in_use(*id));
        if !unused.is_empty() {
            self.commit(self.filtered(|id| !unused.contains(&id)))?;
        }
        Ok(unused)
    }

    /// The older keys that nothing outside this store holds. No new record can appear under them.
    #[must_use]
    pub fn unheld_older_keys(&self) -> Vec<DataKeyId> {
        let mut state = self.state.write();
        let (_, older) = state.keys.split_last_mut().expect("a store has a key");
        older.iter_mut().filter_map(Arc::get_mut).map(|key| key.id()).collect()
    }

    fn filtered(&self, keep: impl Fn(DataKeyId) -> bool) -> State {
        let mut state = self.state.read().clone();
        state.keys.retain(|key| keep(key.id()));
        state
    }

    fn commit(&self, next: State) -> Result<(), KeyError> {
        save(&*self.storage, &next)?;
        *self.state.write() = next;
        Ok(())
    }
}

impl fmt::Debug for KeyStore {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("KeyStore").field("master", &self.master_id()).field("keys", &self.ids()).finish()
    }
}

fn save(storage: &dyn KeyStorage, state: &State) -> Result<(), KeyError> {
    let wrapped: Vec<WrappedKey> = state.keys.iter().map(|key| state.master.wrap(key)).collect();
    storage.replace(&key_file::encode(&wrapped, &state.retired)).map_err(|source| io_error(storage, source))
}

fn io_error(storage: &dyn KeyStorage, source: io::Error) -> KeyError {
    KeyError::Io { place: storage.to_string(), source }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Clone, Default)]
    struct Memory(Arc<Mutex<Option<Vec<u8>>>>);

    impl fmt::Display for Memory {
        fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
            formatter.write_str("memory")
        }
    }

    impl KeyStorage for Memory {
        fn read(&self) -> io::Result<Option<Vec<u8>>> {
            Ok(self.0.lock().clone())
        }

        fn replace(&self, bytes: &[u8]) -> io::Result<()> {
            *self.0.lock() = Some(bytes.to_vec());
            Ok(())
        }
    }

    fn masters(keys: &[&MasterKey]) -> MasterKeys {
        MasterKeys::new(keys[0].clone(), keys[1..].iter().map(|key| (*key).clone()))
    }

    fn open(file: &Memory, keys: &[&MasterKey]) -> Result<KeyStore, KeyError> {
        KeyStore::open(Box::new(file.clone()), Arc::new(masters(keys)))
    }

    #[test]
    fn a_wrong_master_key_changes_nothing_and_a_new_one_rewraps_at_startup() {
        let (file, old, new) = (Memory::default(), MasterKey::generate(), MasterKey::generate());
        let envelope = open(&file, &[&old]).unwrap().current().encrypt(&[], b"page");
        let before = file.read().unwrap();
        assert!(matches!(open(&file, &[&new]), Err(KeyError::WrongMasterKey { .. })));
        assert_eq!(file.read().unwrap(), before);

        open(&file, &[&new, &old]).unwrap();
        assert_eq!(open(&file, &[&new]).unwrap().current().decrypt(&[], &envelope).unwrap(), b"page");
        assert!(matches!(open(&file, &[&old]), Err(KeyError::WrongMasterKey { .. })));
    }

    /// A source whose keys the operator replaces.
    #[derive(Debug)]
    struct Installed(Mutex<MasterKeys>);

    impl MasterKeySource for Installed {
        fn read(&self) -> Result<MasterKeys, String> {
            Ok(self.0.lock().clone())
        }
    }

    /// Opens a store with the keys `first`, and rotates it once `then` are installed.
    fn rotate(file: &Memory, first: &[&MasterKey], then: &[&MasterKey]) -> Result<MasterKeyId, KeyError> {
        let source = Arc::new(Installed(Mutex::new(masters(first))));
        let store = KeyStore::open(Box::new(file.clone()), Arc::clone(&source) as _).unwrap();
        *source.0.lock() = masters(then);
        store.rewrap()
    }

    #[test]
    fn neither_a_rotation_nor_a_restart_returns_to_a_retired_master_key() {
        let (file, [a, b, c]) = (Memory::default(), [(); 3].map(|()| MasterKey::generate()));
        assert_eq!(rotate(&file, &[&a], &[&b, &a]).unwrap(), b.id());
        for stale in [&[&a][..], &[&a, &b]] {
            assert!(matches!(rotate(&file, &[&b], stale), Err(KeyError::RetiredMasterKey(id)) if id == a.id()));
        }
        assert_eq!(open(&file, &[&a, &b]).unwrap().master_id(), b.id());
        assert_eq!(KeyStore::master_of(&file).unwrap(), b.id());
        // A restart retires a key too.
        assert_eq!(open(&file, &[&c, &b]).unwrap().master_id(), c.id());
        assert!(rotate(&file, &[&c], &[&b, &c]).is_err() && rotate(&file, &[&c], &[&a, &c]).is_err());
    }

    #[test]
    fn without_a_record_an_older_file_is_refused_but_not_a_prepared_or_replacing_key() {
        let [a, b, c] = [(); 3].map(|()| MasterKey::generate());
        assert!(rotate(&Memory::default(), &[&b, &a], &[&a]).is_err());
        assert_eq!(rotate(&Memory::default(), &[&b, &c], &[&c, &b]).unwrap(), c.id());
        assert_eq!(rotate(&Memory::default(), &[&b, &a], &[&c]).unwrap(), c.id());
    }

    #[test]
    fn a_running_node_replaces_a_master_key_that_is_lost() {
        let (file, lost, new) = (Memory::default(), MasterKey::generate(), MasterKey::generate());
        let envelope = open(&file, &[&lost]).unwrap().current().encrypt(&[], b"page");
        rotate(&file, &[&lost], &[&new]).unwrap();
        assert_eq!(open(&file, &[&new]).unwrap().current().decrypt(&[], &envelope).unwrap(), b"page");
    }

    #[test]
    fn a_key_is_destroyed_only_when_it_is_old_unheld_and_unused() {
        let (file, master) = (Memory::default(), MasterKey::generate());
        let store = open(&file, &[&master]).unwrap();
        let old = store.current().id();
        assert_eq!(store.destroy_unused(|_| false).unwrap(), []);

        let writer = store.current();
        let new = store.rotate().unwrap();
        assert_eq!(store.destroy_unused(|_| false).unwrap(), []);
        drop(writer);
        assert_eq!(store.destroy_unused(|id| id == old).unwrap(), []);
        assert_eq!(store.destroy_unused(|_| false).unwrap(), [old]);
        assert_eq!(open(&file, &[&master]).unwrap().ids(), [new]);
    }

    #[test]
    fn a_change_removes_the_leftover_of_an_interrupted_one() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("keys.new-77-0"), "older keys").unwrap();
        KeyStoreFile(dir.path().join("keys")).replace(b"keys").unwrap();
        let names: Vec<_> = fs::read_dir(&dir).unwrap().map(|item| item.unwrap().file_name()).collect();
        assert_eq!(names, ["keys"]);
    }

    #[test]
    fn a_change_through_a_link_removes_the_leftover_beside_its_target() {
        let dir = tempfile::tempdir().unwrap();
        let elsewhere = tempfile::tempdir().unwrap();
        fs::write(elsewhere.path().join("node-1"), "old keys").unwrap();
        fs::write(elsewhere.path().join("node-1.new-77-0"), "older keys").unwrap();
        std::os::unix::fs::symlink(elsewhere.path().join("node-1"), dir.path().join("keys")).unwrap();
        KeyStoreFile::in_folder(dir.path()).replace(b"keys").unwrap();
        let names: Vec<_> = fs::read_dir(&elsewhere).unwrap().map(|item| item.unwrap().file_name()).collect();
        assert_eq!(names, ["node-1"]);
    }

    #[test]
    fn damage_in_one_copy_is_mended_and_in_both_is_refused() {
        let (file, master) = (Memory::default(), MasterKey::generate());
        let ids = open(&file, &[&master]).unwrap().ids();
        let flip = |byte: usize| file.0.lock().as_mut().unwrap()[byte] ^= 1;
        for byte in [0, 5, 40, 4095, 4096, 4200] {
            flip(byte);
            assert_eq!(open(&file, &[&master]).unwrap().ids(), ids);
            assert!(key_file::has_both_copies(&file.read().unwrap().unwrap()));
        }
        flip(40);
        flip(4096 + 40);
        assert!(matches!(open(&file, &[&master]), Err(KeyError::Damaged(_))));
    }
}

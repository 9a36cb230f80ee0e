//! A value that is loaded from files again whenever they have changed.
//!
//! The gateway keeps its access keys and its TLS certificate this way, so that they can change without a restart.

use parking_lot::Mutex;
use std::{fs, os::unix::fs::MetadataExt as _, path::PathBuf, sync::Arc};
use tracing::{error, info};

/// The version of each watched file; `None` for a missing one.
type Stamp = Vec<Option<FileVersion>>;
type Load<T> = Box<dyn Fn() -> Result<T, String> + Send + Sync>;

pub(crate) struct Watched<T> {
    paths: Vec<PathBuf>,
    load: Load<T>,
    loaded: Mutex<Loaded<T>>,
}

struct Loaded<T> {
    stamp: Stamp,
    /// The result of the last load that succeeded.
    value: Arc<T>,
    is_current: bool,
}

/// The attributes that change when a file is written or replaced.
#[derive(PartialEq, Eq)]
struct FileVersion {
    inode: u64,
    length: u64,
    ctime: i64,
    ctime_nsec: i64,
}

impl<T> Watched<T> {
    pub(crate) fn new(
        paths: Vec<PathBuf>,
        load: impl Fn() -> Result<T, String> + Send + Sync + 'static,
    ) -> Result<Self, String> {
        let loaded = Loaded { stamp: stamp(&paths), value: Arc::new(load()?), is_current: true };
        Ok(Self { paths, load: Box::new(load), loaded: Mutex::new(loaded) })
    }

    /// The value of the files as they are now; `None` while they cannot be loaded.
    pub(crate) fn current(&self) -> Option<Arc<T>> {
        let (value, is_current) = self.refresh();
        is_current.then_some(value)
    }

    /// The last value that could be loaded.
    pub(crate) fn last_valid(&self) -> Arc<T> {
        self.refresh().0
    }

    fn refresh(&self) -> (Arc<T>, bool) {
        let mut loaded = self.loaded.lock();
        let stamp = stamp(&self.paths);
        let has_changed = stamp != loaded.stamp;
        // A load can also fail for a passing reason, such as a lack of descriptors.
        if has_changed || !loaded.is_current {
            loaded.stamp = stamp;
            match (self.load)() {
                Ok(value) => {
                    info!(files = ?self.paths, "reloaded");
                    loaded.value = Arc::new(value);
                    loaded.is_current = true;
                }
                Err(why) => {
                    if has_changed {
                        error!(why, "failed to reload");
                    }
                    loaded.is_current = false;
                }
            }
        }
        (Arc::clone(&loaded.value), loaded.is_current)
    }
}

fn stamp(paths: &[PathBuf]) -> Stamp {
    let of = |path: &PathBuf| {
        let file = fs::metadata(path).ok()?;
        Some(FileVersion { inode: file.ino(), length: file.len(), ctime: file.ctime(), ctime_nsec: file.ctime_nsec() })
    };
    paths.iter().map(of).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_shows_at_once_and_a_missing_file_has_no_current_value() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("file");
        fs::write(&path, "a").unwrap();
        let source = path.clone();
        let load = move || fs::read_to_string(&source).map_err(|error| error.to_string());
        let watched = Watched::new(vec![path.clone()], load).unwrap();
        fs::write(&path, "bb").unwrap();
        assert_eq!(*watched.current().unwrap(), "bb");
        fs::remove_file(&path).unwrap();
        assert_eq!((watched.current(), watched.last_valid().as_str()), (None, "bb"));
    }
}

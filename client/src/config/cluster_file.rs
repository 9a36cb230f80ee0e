//! Reads the cluster file again, so that a running client finds meta nodes that have all moved.
//!
//! Only addresses are taken from it, and only while it names the same cluster and root key.

use crate::config::cluster::Cluster;
use parking_lot::Mutex;
use quarry_wire::ids::ClusterUuid;
use std::{
    collections::BTreeMap,
    path::{self, Path, PathBuf},
    sync::Arc,
    thread::{self, JoinHandle},
    time::Duration,
};
use tokio::time::Instant;

const READ_INTERVAL: Duration = Duration::from_secs(1);

/// The file that each configuration came from, by its cluster and meta nodes. The path cannot be a field of
/// [`Cluster`], because a new field would break the programs that build that struct themselves.
static FILES: Mutex<BTreeMap<(ClusterUuid, Vec<String>), PathBuf>> = Mutex::new(BTreeMap::new());

pub(crate) fn remember(cluster: &Cluster, file: &Path) {
    // The process may change its working directory.
    let file = path::absolute(file).unwrap_or_else(|_| file.to_owned());
    FILES.lock().insert((cluster.uuid, cluster.metas.clone()), file);
}

/// The meta nodes that the client's configuration names.
#[derive(Debug)]
pub(crate) struct ConfiguredMetas {
    cluster: Arc<Mutex<Cluster>>,
    file: Option<PathBuf>,
    last_read: Mutex<Option<FileRead>>,
}

/// One read of the cluster file, which runs on a thread of its own.
#[derive(Debug)]
struct FileRead {
    began: Instant,
    thread: JoinHandle<()>,
}

impl ConfiguredMetas {
    pub(crate) fn new(cluster: Cluster) -> Self {
        let file = FILES.lock().get(&(cluster.uuid, cluster.metas.clone())).cloned();
        Self { cluster: Arc::new(Mutex::new(cluster)), file, last_read: Mutex::default() }
    }

    pub(crate) fn addresses(&self) -> Vec<String> {
        self.cluster.lock().metas.clone()
    }

    /// Starts to read the file, unless a read is recent or still runs. Every failed attempt calls this: a call with a
    /// short deadline never gets to try all addresses.
    pub(crate) fn reread(&self) {
        let Some(file) = self.file.clone() else { return };
        let mut last_read = self.last_read.lock();
        if last_read.as_ref().is_some_and(|read| read.began.elapsed() < READ_INTERVAL || !read.thread.is_finished()) {
            return;
        }
        let cluster = Arc::clone(&self.cluster);
        // A network file system may hang, which must delay neither a call nor the shutdown of the runtime.
        let thread = thread::Builder::new().name("quarry-cluster".to_owned()).spawn(move || update(&cluster, &file));
        *last_read = thread.ok().map(|thread| FileRead { began: Instant::now(), thread });
    }
}

fn update(cluster: &Mutex<Cluster>, file: &Path) {
    let read = match Cluster::read(file) {
        Ok(read) => read,
        Err(error) => return tracing::debug!(%error, "cannot read the cluster file again"),
    };
    let mut cluster = cluster.lock();
    if (read.uuid, read.root) != (cluster.uuid, cluster.root) {
        tracing::warn!(file = %file.display(), "the cluster file now names another cluster, and is ignored");
    } else if read.metas != cluster.metas {
        tracing::info!(metas = ?read.metas, "the cluster file names other meta nodes");
        cluster.metas = read.metas;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_wire::signed::SecretKey;

    #[test]
    fn only_a_valid_file_of_the_same_cluster_and_root_changes_the_addresses() {
        let cluster = |uuid, root, meta: &str| {
            let root = SecretKey::from_seed(&[root; 32]).public();
            Cluster::new(ClusterUuid([uuid; 16]), root, vec![meta.to_owned()]).unwrap()
        };
        let file = tempfile::NamedTempFile::new().unwrap();
        let held = Mutex::new(cluster(1, 1, "old:1"));
        for (text, expected) in [
            ("version = ".to_owned(), "old:1"),
            (cluster(2, 1, "new:1").to_toml(), "old:1"),
            (cluster(1, 2, "new:1").to_toml(), "old:1"),
            (cluster(1, 1, "new:1").without_tls().to_toml(), "new:1"),
        ] {
            std::fs::write(&file, text).unwrap();
            update(&held, file.path());
            assert_eq!(*held.lock(), cluster(1, 1, expected));
        }
    }
}

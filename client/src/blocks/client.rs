//! The handle of the block layer: it admits jobs, runs them on the current connection and counts them.
//!
//! A *job* is one lookup, load or store of a list of blocks, and `Route` names these three kinds.

use super::{
    BlockError, BlockKey, BlockOptions, BlockStats, Group, Outcome,
    budget::guard::Route,
    clear,
    hits::hit::Hit,
    link::{Connected, Link},
    read::load,
    store::job::store,
    uses::recent_groups::RecentGroups,
};
use crate::{Buffer, Client, Cluster, Key};
use bytes::Bytes;
use futures::{FutureExt as _, future::BoxFuture};
use parking_lot::Mutex;
use quarry_wire::ids::NamespaceId;
use std::{fmt, sync::Arc};
use tokio::{sync::Semaphore, time::Instant};
use tokio_util::task::TaskTracker;

/// Unfinished jobs of each kind. Further ones miss at once.
const JOBS_MAX: usize = 1024;

/// Stores KV-cache blocks in a namespace of class cache. Cloning is cheap; clones share everything.
///
/// Pass the blocks of a prompt in their order: eviction then takes its tail before its head.
///
/// The `group` of a lookup, load or store applies to the keys of [`BlockKey::new`]. `None` stands for the group `""`.
#[derive(Clone)]
pub struct BlockClient(Arc<Shared>);

struct Shared {
    link: Link,
    /// Limits the unfinished jobs of each kind. Indexed by [`Route`].
    room: [Semaphore; 3],
    jobs: TaskTracker,
    stats: Mutex<BlockStats>,
    groups: Mutex<RecentGroups>,
}

/// A load that has not started. It keeps the blocks that were locked when it was created.
#[must_use = "a load reads nothing until `read_into` is awaited"]
pub struct Load {
    client: BlockClient,
    heads: Vec<Key>,
    locked: Vec<Option<Arc<Hit>>>,
    /// The namespace of `locked`.
    locked_in: Option<NamespaceId>,
}

impl BlockClient {
    /// Connects. If the cluster does not respond, the client starts anyway, and its jobs miss until it has connected.
    ///
    /// # Errors
    /// [`BlockError`] for a fault that waiting cannot cure, such as a wrong option or namespace.
    pub async fn connect(cluster: Cluster, options: BlockOptions) -> Result<Self, BlockError> {
        options.check()?;
        let link = Link::open(cluster, options).boxed().await?;
        let room = std::array::from_fn(|_| Semaphore::new(JOBS_MAX));
        Ok(Self(Arc::new(Shared {
            link,
            room,
            jobs: TaskTracker::new(),
            stats: Mutex::default(),
            groups: Mutex::default(),
        })))
    }

    /// The connection, whose [`buffers`](Client::buffers) are the targets of loads.
    ///
    /// # Errors
    /// Why the client is not connected.
    pub fn client(&self) -> Result<Client, BlockError> {
        Ok(self.0.link.get()?.client.clone())
    }

    /// Finds and locks blocks. A locked block can be loaded despite eviction and deletes, without a meta node.
    /// [`BlockOptions::lease_hits`] makes one exception. A repeated key is looked up once, and locked each time.
    ///
    /// If too much of the cache is locked, only the leading hits are reported, with [`BlockError::Limited`].
    pub fn lookup(&self, keys: &[BlockKey], group: Option<Group>) -> BoxFuture<'_, Outcome> {
        let heads = self.job_heads(keys, group);
        let job =
            self.job(Route::Lookup, heads.len(), Vec::new(), move |it| async move { it.finder.lookup(heads).await });
        job.boxed()
    }

    /// Undoes one hit of a lookup per key. A lock that is never undone ends after [`BlockOptions::lock_ttl`].
    ///
    /// A key of [`BlockKey::new`] finds its lock in any group. If it has locks in several, all stay until its last unlock.
    pub fn unlock(&self, keys: &[BlockKey]) {
        if let Ok(connected) = self.0.link.get() {
            let mut locks = connected.finder.locks.lock();
            keys.iter().for_each(|key| locks.unlock(key));
        }
    }

    /// Prepares to load blocks, locked or not. They may be unlocked as soon as this returns.
    pub fn load(&self, keys: &[BlockKey], group: Option<Group>) -> Load {
        let heads = self.job_heads(keys, group);
        let connected = self.0.link.get().ok();
        let locks = connected.as_ref().map(|it| it.finder.locks.lock());
        let locked = heads.iter().map(|head| locks.as_ref()?.get(head)).collect();
        let locked_in = connected.as_ref().map(|it| it.index.namespace.info().id);
        Load { client: self.clone(), heads, locked, locked_in }
    }

    /// Writes the blocks that do not exist. An existing block counts as stored, and as used.
    pub fn store(&self, blocks: Vec<(BlockKey, Vec<Bytes>)>, group: Option<Group>) -> BoxFuture<'_, Outcome> {
        let sizes = blocks.iter().map(|(_, buffers)| buffers.iter().map(Bytes::len).sum()).collect();
        let heads = self.job_heads(blocks.iter().map(|(key, _)| key), group);
        let blocks = Vec::from_iter(heads.into_iter().zip(blocks).map(|(head, (_, buffers))| (head, buffers)));
        let job = self.job(Route::Store, blocks.len(), sizes, move |it| async move {
            store(&it.guard, &it.index, &it.uses, blocks).await
        });
        job.boxed()
    }

    /// Counts blocks as used, for an engine that has found them in its own memory. This happens in the background, and
    /// is skipped under overload.
    ///
    /// A key of [`BlockKey::new`] is touched in the group `""`, and in the last eight groups that this client's jobs have used.
    pub fn touch(&self, keys: &[BlockKey]) {
        let Ok(connected) = self.0.link.get() else { return };
        connected.uses.touch(keys.iter().map(|key| key.head.clone()).collect());
        if keys.iter().any(|key| key.is_plain) {
            for group in self.0.groups.lock().iter() {
                let plain = keys.iter().filter(|key| key.is_plain);
                connected.uses.touch(plain.map(|key| key.head_in(Some(group))).collect());
            }
        }
    }

    /// Deletes the blocks of `group`. Locked blocks [stay loadable](Self::lookup).
    ///
    /// # Errors
    /// Unlike a job, this call reports its failure. Each of its steps has the client's timeout.
    pub fn clear(&self, group: Group) -> BoxFuture<'_, Result<(), BlockError>> {
        let clear = async move {
            let connected = self.0.link.get()?;
            clear::clear(&connected.index.namespace, group).await.inspect_err(|error| connected.record_failure(error))
        };
        clear.boxed()
    }

    /// The number of locked blocks.
    #[must_use]
    pub fn locked(&self) -> usize {
        self.0.link.get().map_or(0, |it| it.finder.locks.lock().len())
    }

    /// Why some jobs currently miss at once, if they do.
    #[must_use]
    pub fn outage(&self) -> Option<BlockError> {
        self.0.link.get().and_then(|it| it.loss().map_or_else(|| it.guard.check(Route::Store), Err)).err()
    }

    /// The counts of the finished jobs.
    #[must_use]
    pub fn stats(&self) -> BlockStats {
        *self.0.stats.lock()
    }

    /// Waits for running jobs, releases all locks and disconnects. Later jobs of all clones miss.
    pub async fn close(&self) {
        self.0.jobs.close();
        self.0.link.close(self.0.jobs.wait()).await;
    }

    /// The head keys of a job that names `group`. Remembers the job's group for later touches.
    fn job_heads<'a>(&self, keys: impl IntoIterator<Item = &'a BlockKey>, group: Option<Group>) -> Vec<Key> {
        let heads = Vec::from_iter(keys.into_iter().map(|key| key.head_in(group)));
        if let Some(first) = heads.first() {
            self.0.groups.lock().record(Group::of(first));
        }
        heads
    }

    /// Runs `work` if the client is connected and has room, and otherwise misses all `blocks`.
    async fn job<F: Future<Output = Outcome>>(
        &self,
        route: Route,
        blocks: usize,
        sizes: Vec<usize>,
        work: impl FnOnce(Arc<Connected>) -> F,
    ) -> Outcome {
        let Shared { link, room, jobs, stats, .. } = &*self.0;
        let _running = jobs.token();
        let began = Instant::now();
        let room = room[route as usize].try_acquire().map_err(|_| BlockError::TooManyJobs { limit: JOBS_MAX });
        let outcome = match (room, link.get()) {
            (Ok(_room), Ok(connected)) => {
                let outcome = work(Arc::clone(&connected)).await;
                if let Some(error) = &outcome.error {
                    connected.record_failure(error);
                }
                outcome
            }
            (Err(error), _) | (_, Err(error)) => Outcome { error: Some(error), ..Outcome::misses(blocks) },
        };
        stats.lock().record(route, &outcome, &sizes, began.elapsed());
        outcome
    }
}

impl Load {
    /// Reads each block into buffers of the sizes that it was stored from, and returns them.
    pub fn read_into(self, buffers: Vec<Vec<Buffer>>) -> BoxFuture<'static, (Vec<Vec<Buffer>>, Outcome)> {
        let Self { client, heads, mut locked, locked_in } = self;
        let sizes = buffers.iter().map(|block| block.iter().map(Buffer::len).sum()).collect();
        let blocks = heads.len();
        let job = async move {
            let mut targets = load::Targets::new(buffers);
            let borrowed = &mut targets;
            let work = move |it: Arc<Connected>| async move {
                if locked_in != Some(it.index.namespace.info().id) {
                    locked.fill(None);
                }
                load::load(&it.guard, &it.finder, heads, locked, borrowed).await
            };
            let outcome = client.job(Route::Load, blocks, sizes, work).await;
            (targets.into_buffers(), outcome)
        };
        job.boxed()
    }
}

impl fmt::Debug for BlockClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BlockClient").field("outage", &self.outage()).finish_non_exhaustive()
    }
}

impl fmt::Debug for Load {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Load").field("blocks", &self.heads.len()).finish_non_exhaustive()
    }
}

//! `Objects`, through which applications and the gateway put, read, list and delete the objects of a namespace.
//!
//! Its methods check the key, count the call, and delegate to the modules beside this one.

use super::{
    Deletion, FolderPage, Object, ObjectError, ObjectOptions, ObjectPage, ObjectStat, ObjectWriter, PrefixDeletion,
    batch::Batches,
    delete,
    get::{page_reader::PageReader, recent::RecentReads},
    list::{self, Bookmarks},
    persist,
    put::{outage::Outage, source::FileWindow},
    requests::{
        origin::Origin,
        shards::{Lookup, Query, Shards},
    },
    types::Record,
};
use crate::{
    boxed,
    error::CallError,
    limits::{TimeLimit, queues::Queues},
    metrics,
    read::Access,
    session::{calls, view::NamespaceInfo},
    shared::Shared,
};
use bytes::Bytes;
use quarry_proto::v1;
use quarry_wire::object::{Digests, ObjectKey, ObjectPolicy, UploadState};
use std::{fs::File, ops::Range, sync::Arc, time::Duration};
use tokio::{io::AsyncRead, task::JoinError, time::Instant};

/// A handle to a namespace of objects. Cloning is cheap; clones share all state with their [`Client`](crate::Client).
///
/// ```no_run
/// # async fn example(client: quarry_client::Client) -> Result<(), Box<dyn std::error::Error>> {
/// use quarry_client::ObjectsSpec;
/// use std::time::Duration;
///
/// let saved = client.create_objects(ObjectsSpec::new("saved").origin("s3://bucket/run-7".parse()?)).await?;
/// let stat = saved.put("step-100/model", vec![7; 100 << 20]).await?;
/// for result in saved.persist(&[stat.key], Duration::from_secs(600)).await {
///     result?;
/// }
/// let model = saved.open("step-100/model").await?.expect("it was just written");
/// assert_eq!(model.read(0..8).await?, [7; 8][..]);
/// # Ok(())
/// # }
/// ```
///
/// # Concurrent calls
///
/// The calls of a handle and its clones share requests and log entries, up to 48 at a time, whatever their options. A
/// lone call waits for no other.
///
/// # Timeouts
///
/// [`Options::timeout`](crate::Options::timeout) limits each step without progress, so a transfer may take any time.
/// [`Options::until`](crate::Options::until) and [`with_deadline`](crate::with_deadline) limit a whole call.
///
/// # Dropped futures
///
/// A cancelled put stores the whole object or nothing. A cancelled delete or persist may still take effect.
#[derive(Clone, Debug)]
pub struct Objects {
    pub(crate) shared: Arc<Shared>,
    pub(super) namespace: Arc<ObjectNamespace>,
    pub(crate) options: Arc<ObjectOptions>,
    /// Whether keys may end with a slash.
    pub(super) has_folders: bool,
}

/// The state that a handle shares with its clones, whatever their options.
#[derive(Debug)]
pub(super) struct ObjectNamespace {
    info: NamespaceInfo,
    policy: ObjectPolicy,
    pub(super) overwrites: bool,
    pub(super) bookmarks: Bookmarks,
    pub(super) outage: Outage,
    pub(super) recent_reads: RecentReads,
    queues: Arc<Queues>,
    batches: Arc<Batches>,
}

impl Objects {
    pub(super) fn new(shared: Arc<Shared>, info: NamespaceInfo, policy: ObjectPolicy, overwrites: bool) -> Self {
        let namespace = Arc::new(ObjectNamespace {
            queues: shared.objects.queues(info.id, shared.session.options.attempt_timeout),
            batches: Arc::new(Batches::new(shared.runtime.clone())),
            info,
            policy,
            overwrites,
            bookmarks: Bookmarks::default(),
            outage: Outage::default(),
            recent_reads: RecentReads::default(),
        });
        Self { shared, namespace, options: Arc::default(), has_folders: false }
    }

    /// The settings that this namespace has in common with one of durable values.
    #[must_use]
    pub fn info(&self) -> &NamespaceInfo {
        &self.namespace.info
    }

    /// The origin and the defaults of this namespace, as they were when the handle was opened.
    #[must_use]
    pub fn policy(&self) -> &ObjectPolicy {
        &self.namespace.policy
    }

    /// Returns a handle that uses `options`. Its puts fail with [`ObjectError::InvalidOption`] if one is invalid.
    #[must_use]
    pub fn with_options(&self, options: ObjectOptions) -> Self {
        Self { options: Arc::new(options), ..self.clone() }
    }

    /// Stores `bytes` under a new key, or any key if the namespace [`overwrites`](Self::overwrites). Returns once
    /// the object is durable in the cluster.
    ///
    /// # Errors
    /// As for [`create`](Self::create) and [`ObjectWriter::finish`].
    pub async fn put(&self, key: impl AsRef<[u8]>, bytes: impl Into<Bytes>) -> Result<ObjectStat, ObjectError> {
        self.put_with(key, bytes, Digests::new()).await
    }

    /// Like [`put`](Self::put), and states the object's digests, as [`ObjectWriter::finish_with`] does.
    ///
    /// # Errors
    /// As for [`put`](Self::put).
    pub async fn put_with(
        &self,
        key: impl AsRef<[u8]>,
        bytes: impl Into<Bytes>,
        digests: Digests,
    ) -> Result<ObjectStat, ObjectError> {
        let key = self.key(key);
        let bytes = bytes.into();
        self.call("put_object", async {
            let mut writer = ObjectWriter::open(self, key?, Some(bytes.len() as u64)).await?;
            writer.append_bytes(bytes).await?;
            writer.publish(digests).await
        })
        .await
    }

    /// Like [`put`](Self::put), with all bytes up to the end of `reader`. No timeout applies while the reader waits.
    ///
    /// # Errors
    /// [`ObjectError::Source`] if the reader fails; otherwise as for [`put`](Self::put).
    pub async fn put_reader(
        &self,
        key: impl AsRef<[u8]>,
        reader: impl AsyncRead + Unpin + Send,
    ) -> Result<ObjectStat, ObjectError> {
        let key = self.key(key);
        self.call("put_object", async {
            let mut writer = ObjectWriter::open(self, key?, self.options.expected_length).await?;
            writer.append_reader(reader).await?;
            writer.publish(Digests::new()).await
        })
        .await
    }

    /// Like [`put`](Self::put), with a range of a regular file or memfd. The kernel copies the bytes directly into
    /// registered memory. The file's position is neither used nor changed.
    ///
    /// # Errors
    /// [`ObjectError::Source`] if the file is not regular, ends before the range does, or changes its length or
    /// modification time during the put; otherwise as for [`put`](Self::put).
    pub async fn put_file(
        &self,
        key: impl AsRef<[u8]>,
        file: &File,
        range: Range<u64>,
    ) -> Result<ObjectStat, ObjectError> {
        let key = self.key(key);
        self.call("put_object", async {
            let window = FileWindow::open(file, range.clone(), self.limit()?.step()).await?;
            let mut writer = ObjectWriter::open(self, key?, Some(range.end - range.start)).await?;
            writer.append_file(&window).await?;
            writer.publish(Digests::new()).await
        })
        .await
    }

    /// Begins a put. Several puts of one key may be open, and the first to finish wins. If the namespace
    /// [`overwrites`](Self::overwrites), the last one does, and only another program's object takes a key.
    ///
    /// If the origin stays unavailable for some seconds, the put goes on unchecked. Its object then gets no hold, and
    /// comes into conflict if the origin turns out to have the key. With [`ObjectOptions::if_absent`], it fails instead.
    ///
    /// # Errors
    /// [`ObjectError::Exists`] if the cluster or the origin has the key; [`ObjectError::DeletePending`] if a delete of
    /// the key outlasts the timeout; [`ObjectError::Origin`] if the origin refuses the check or may not be written.
    pub async fn create(&self, key: impl AsRef<[u8]>) -> Result<ObjectWriter, ObjectError> {
        let key = self.key(key);
        self.call("create_object", async { ObjectWriter::open(self, key?, self.options.expected_length).await }).await
    }

    /// Opens an object for reading; `None` if neither the cluster nor the origin has it.
    ///
    /// # Errors
    /// [`ObjectError::Origin`] if the origin cannot be queried; [`ObjectError::Expired`] if the object's bytes are gone.
    pub async fn open(&self, key: impl AsRef<[u8]>) -> Result<Option<Object>, ObjectError> {
        let key = self.key(key);
        self.call("open_object", async { self.open_key(&key?, Query::Stat).await }).await
    }

    /// Like [`open`](Self::open), for a caller that reads at once. The reads of an object of up to 64 KiB then need no
    /// further call to a meta node, and so may still succeed after a delete that follows the open.
    ///
    /// # Errors
    /// As for [`open`](Self::open).
    pub async fn open_to_read(&self, key: impl AsRef<[u8]>) -> Result<Option<Object>, ObjectError> {
        let key = self.key(key);
        self.call("open_object", async { self.open_key(&key?, Query::Read).await }).await
    }

    /// Reads a whole object; `None` if it does not exist. Starts over if the object is replaced meanwhile.
    ///
    /// # Errors
    /// As for [`open`](Self::open) and [`Object::read`].
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Bytes>, ObjectError> {
        let key = self.key(key);
        self.call("get_object", async { self.get_latest(&key?).await }).await
    }

    /// Returns an object's metadata; `None` if neither the cluster nor the origin has it.
    ///
    /// # Errors
    /// [`ObjectError::Origin`] if the cluster does not know the key and the origin cannot be queried.
    pub async fn stat(&self, key: impl AsRef<[u8]>) -> Result<Option<ObjectStat>, ObjectError> {
        let key = self.key(key);
        self.call("stat_object", async { Ok(self.find(&key?, self.limit()?).await?.0) }).await
    }

    /// Lists the objects of the cluster and the origin whose keys start with `prefix` and sort after `after`.
    ///
    /// `limit` is clamped to the range 1 to 1,000. A short page is not necessarily the last: check
    /// [`ObjectPage::after`]. There is no common snapshot across shards, the origin or pages. The origin's
    /// objects that Quarry cannot read are named in [`ObjectPage::left_out`].
    ///
    /// # Errors
    /// [`ObjectError::Origin`] or [`ObjectError::Call`] if the origin or a shard does not answer.
    /// [`ObjectOptions::cluster_only`] lists without the origin.
    pub async fn list(
        &self,
        prefix: impl AsRef<[u8]>,
        after: Option<&ObjectKey>,
        limit: usize,
    ) -> Result<ObjectPage, ObjectError> {
        self.call("list_objects", list::list(self, prefix.as_ref(), after, limit)).await
    }

    /// Like [`list`](Self::list), but keys with a slash after `prefix` appear only as their folder. The listing skips
    /// the rest of a large folder. A page may be empty although more follow.
    ///
    /// # Errors
    /// As for [`list`](Self::list).
    pub async fn list_folder(
        &self,
        prefix: impl AsRef<[u8]>,
        after: Option<&ObjectKey>,
        limit: usize,
    ) -> Result<FolderPage, ObjectError> {
        let prefix = prefix.as_ref();
        let page = self.list(prefix, after, list::folders::limit_after(after, limit)).await?;
        Ok(list::folders::fold(page, prefix.len(), after))
    }

    /// Starts the uploads that are manual or have failed, and waits at most `timeout` until the origin has the objects.
    ///
    /// An uploaded object that the origin has lost is uploaded again, if it still has its pages.
    ///
    /// Returns one result per key, in order. An object that only the origin has counts as persisted. The usual errors
    /// are [`ObjectError::NotFound`], [`ObjectError::NotUploaded`] and [`ObjectError::UploadTimeout`].
    pub async fn persist(&self, keys: &[ObjectKey], timeout: Duration) -> Vec<Result<ObjectStat, ObjectError>> {
        self.persist_by(Query::Persist, keys, timeout).await
    }

    pub(crate) async fn persist_by(
        &self,
        start: Query,
        keys: &[ObjectKey],
        timeout: Duration,
    ) -> Vec<Result<ObjectStat, ObjectError>> {
        let results =
            calls::call(&self.shared.session, "persist", Box::pin(persist::persist(self, keys, start, timeout))).await;
        metrics::record_object_call("persist", results.iter().all(Result::is_ok));
        results
    }

    /// Deletes an object from the cluster, and waits until the timeout for its removal from the origin. Idempotent.
    ///
    /// # Errors
    /// [`ObjectError::OnlyInOrigin`] if only the origin has it, without [`ObjectOptions::include_origin_only`];
    /// [`ObjectError::VersionMismatch`] if it does not meet [`ObjectOptions::if_unchanged`];
    /// [`ObjectError::DeleteRefused`] if the origin refuses to remove it;
    /// [`ObjectError::Indeterminate`] if the shard's reply was lost.
    pub async fn delete(&self, key: impl AsRef<[u8]>) -> Result<Deletion, ObjectError> {
        let key = self.key(key);
        self.call("delete_object", async { delete::delete(self, key?).await }).await
    }

    /// Deletes all objects whose keys start with `prefix`, which is not empty. `run/1` also covers `run/10`: end the
    /// prefix with a slash for a folder. Objects fail independently, as in [`delete`](Self::delete). It ends with
    /// [`delete_folders`](Self::delete_folders).
    ///
    /// A prefix that ends in `step-10`, as [`Run::key`](crate::Run::key) returns it, spares the folders of other
    /// steps, such as `step-100/`.
    ///
    /// # Errors
    /// As for [`list`](Self::list). Nothing is deleted unless the listing is complete.
    pub async fn delete_prefix(&self, prefix: impl AsRef<[u8]>) -> Result<PrefixDeletion, ObjectError> {
        Box::pin(delete::delete_prefix(self, prefix.as_ref())).await
    }

    pub(super) async fn get_once(&self, key: &ObjectKey) -> Result<Option<Bytes>, ObjectError> {
        let Some(object) = self.open_key(key, Query::Read).await? else { return Ok(None) };
        // The shard has just confirmed the version, and its pages never change.
        object.collect(0..u64::MAX, Access::Leased).await.map(Some)
    }

    pub(super) async fn open_key(&self, key: &ObjectKey, query: Query) -> Result<Option<Object>, ObjectError> {
        let limit = self.limit()?;
        // The shard loads the pages that it locates, which a single read does not repay.
        let query = if self.options.read_once { Query::Stat } else { query };
        let mut lookup = self.shards().query(key, query, limit.step()).await?;
        let only_page = lookup.page.take();
        let (Some(stat), mark) = self.complete(key, lookup, limit).await? else { return Ok(None) };
        let mut reader = PageReader::open(self, stat, mark, limit).await?;
        reader.only_page = only_page;
        Ok(Some(Object::new(reader)))
    }

    /// Queries the shard, and the origin if the shard has neither a manifest nor a tombstone. Also returns the shard's
    /// miss mark, which keeps later reads of the origin from using a reply that was cached before a delete.
    #[boxed]
    pub(super) async fn find(
        &self,
        key: &ObjectKey,
        limit: TimeLimit,
    ) -> Result<(Option<ObjectStat>, Option<v1::MissMark>), ObjectError> {
        self.complete(key, self.shards().stat(key, limit.step()).await?, limit).await
    }

    /// Adds what the origin knows to the shard's reply.
    #[boxed]
    async fn complete(
        &self,
        key: &ObjectKey,
        lookup: Lookup,
        limit: TimeLimit,
    ) -> Result<(Option<ObjectStat>, Option<v1::MissMark>), ObjectError> {
        let Lookup { record, mark, .. } = lookup;
        let stat = match record {
            Some(Record::Object(stat)) if stat.state == Some(UploadState::Uploaded) && !stat.cached => {
                Some(Box::pin(self.origin().revalidate(stat, mark, limit.step())).await?)
            }
            Some(Record::Object(stat)) => Some(stat),
            Some(Record::Tombstone { .. }) => None,
            None if self.options.cluster_only => None,
            None => self.stat_origin(key, mark, limit.step()).await?,
        };
        Ok((stat, mark))
    }

    /// What the origin stores under `key`; `None` without an origin.
    pub(super) async fn stat_origin(
        &self,
        key: &ObjectKey,
        mark: Option<v1::MissMark>,
        deadline: Instant,
    ) -> Result<Option<ObjectStat>, ObjectError> {
        if self.may_be_in_origin(key) { self.origin().stat(key, mark, deadline).await } else { Ok(None) }
    }

    /// Runs and counts the public call `name`.
    pub(super) fn call<T>(
        &self,
        name: &'static str,
        work: impl Future<Output = Result<T, ObjectError>>,
    ) -> impl Future<Output = Result<T, ObjectError>> {
        let work = Box::pin(work);
        calls::call(&self.shared.session, name, async move {
            let result = work.await;
            metrics::record_object_call(name, result.is_ok());
            result
        })
    }

    /// The limits of a call that begins now. Fails once the client is closing.
    pub(crate) fn limit(&self) -> Result<TimeLimit, ObjectError> {
        let session = &self.shared.session;
        if session.is_closing() {
            return Err(CallError::Closed.into());
        }
        Ok(TimeLimit::new(&session.options, self.options.timeout))
    }

    pub(crate) fn shards(&self) -> Shards {
        Shards {
            session: Arc::clone(&self.shared.session),
            namespace: self.info().id,
            batches: Arc::clone(&self.namespace.batches),
            queues: Arc::clone(&self.namespace.queues),
        }
    }

    pub(crate) fn origin(&self) -> Origin<'_> {
        Origin { shared: &self.shared, namespace: self.info().id }
    }
}

/// The output of a task. A task is cancelled only when its runtime shuts down.
pub(super) fn task_output<T>(result: Result<T, JoinError>) -> Result<T, ObjectError> {
    result.map_err(|error| match error.try_into_panic() {
        Ok(panic) => std::panic::resume_unwind(panic),
        Err(_) => CallError::Closed.into(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Client, ObjectsSpec, Removal, Retention, Run};

    fn send<T: Send>(_: T) {}

    /// Compiles only if every future can move between threads.
    fn calls(client: &Client, objects: &Objects, object: &Object, mut writer: ObjectWriter, file: &File) {
        send(client.create_objects(ObjectsSpec::new("a")));
        send((client.objects("a"), client.object_policy("a")));
        send(client.check_origin(&"folder://a".parse().unwrap(), true));
        send((objects.put("a", "b"), objects.put_reader("a", &b"b"[..]), objects.put_file("a", file, 0..1)));
        send((objects.create("a"), objects.open("a"), objects.get("a"), objects.stat("a"), objects.delete("a")));
        send(objects.open_to_read("a"));
        send((objects.list("", None, 1), objects.persist(&[], Duration::ZERO)));
        send((objects.list_folder("", None, 1), objects.delete_prefix("a")));
        send((object.read(0..1), object.read_into(0, &mut []), object.stream(0..1)));
        send((objects.put_many([("a", "b")]), objects.get_many(["a"])));
        send((objects.stat_many(["a"]), objects.delete_many(["a"])));
        send(writer.write(b"b"));
        send((writer.write_file(file, 0..1), objects.completed_parts(object.stat())));
        let run = Run::new(objects.clone(), "a").unwrap();
        send((objects.named_by("a"), run.latest(), run.steps(), run.wait_for(1, Duration::ZERO)));
        send((run.prune(Retention::last(1)), run.persist(1, Duration::ZERO)));
        send((run.delete(1, Removal::new()), run.rewind(1, Removal::new())));
        send(writer.write_page(0, "b"));
        send(writer.finish());
    }

    const _: fn(&Client, &Objects, &Object, ObjectWriter, &File) = calls;
}

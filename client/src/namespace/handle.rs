//! `Namespace`, through which applications and the block client put, get, pin and delete values.
//!
//! Its methods check keys and record metrics. `write/` and `read/` move the bytes.

use super::{
    pins::{self, Pin},
    remove,
    reserve::{self, Reserved, ReservedMany},
};
use crate::{
    endpoints::buffers::Buffer,
    error::{CallError, DeleteError, GetError, PinError, PutError},
    limits::deadline::Timeout,
    read,
    session::{calls, view::NamespaceInfo},
    shared::Shared,
    types::{Got, Page, PutItem, PutMode, Stat, Status, Value},
    write::{Put, put_options::PutOptions},
};
use bytes::Bytes;
use quarry_wire::{key::Key, version::Version};
use std::{sync::Arc, time::Duration};
use tokio::time::Instant;

/// A handle to a namespace. Cloning is cheap; clones share all state with their [`Client`](crate::Client).
///
/// # Dropped futures
///
/// - A cancelled put takes effect completely or not at all: a value becomes visible only through its commit, which
///   follows the complete write. A cancelled `put_many` may write only some of its items.
/// - A cancelled get, delete or resolve leaks nothing. The delete may still take effect.
/// - An in-flight fabric operation keeps its memory until it completes. One that sends a large payload from the caller's
///   memory ends instead, and the other puts to its node repeat their writes.
///
/// # Order
///
/// Two writes of one key in the same `put_many` take effect in any order. A get that starts after a put or delete has
/// returned sees that write or a later one. On a [`cached`](Self::cached) handle, that holds only for the client's own
/// writes.
#[derive(Clone, Debug)]
pub struct Namespace {
    shared: Arc<Shared>,
    info: Arc<NamespaceInfo>,
    fresh: bool,
    timeout: Timeout,
    put_options: PutOptions,
}

impl Namespace {
    pub(crate) fn new(shared: Arc<Shared>, info: NamespaceInfo) -> Self {
        Self { shared, info: Arc::new(info), fresh: true, timeout: Timeout::WholeCall, put_options: PutOptions::new() }
    }

    /// Returns a handle whose gets and puts go on for as long as their bytes move.
    pub(crate) fn patient(&self) -> Self {
        Self { timeout: Timeout::TimeWithoutProgress, ..self.clone() }
    }

    pub(crate) const fn shared(&self) -> &Arc<Shared> {
        &self.shared
    }

    /// Starts to open the slabs that puts of these keys and lengths would wait for.
    pub(crate) fn prepare_puts<'a>(&self, items: impl Iterator<Item = (&'a Key, usize)>) {
        if let Ok(terms) = self.put_options.check(self.info.class) {
            self.shared.writer.prepare(self.info.id, terms, items);
        }
    }

    /// The settings of this namespace.
    #[must_use]
    pub fn info(&self) -> &NamespaceInfo {
        &self.info
    }

    /// Whether the namespace has the class `memory`, whose values are never evicted.
    #[must_use]
    pub fn is_memory(&self) -> bool {
        self.shared.session.control.view().read().is_memory(self.info.id)
    }

    /// Returns a handle whose gets see every write acknowledged before they start. Each asks a majority of the key's
    /// shard. This is the default.
    #[must_use]
    pub fn fresh(&self) -> Self {
        Self { fresh: true, ..self.clone() }
    }

    /// Returns a handle whose gets ask no meta node while they have a [lease](crate::Options::lease) on the value. For
    /// that long, they may miss another client's replace or delete.
    #[must_use]
    pub fn cached(&self) -> Self {
        Self { fresh: false, ..self.clone() }
    }

    /// Returns a handle whose puts and reservations use `options`. They fail with [`PutError::InvalidOption`] if an
    /// option is out of range, or is set for a cache namespace.
    #[must_use]
    pub fn with_put_options(&self, options: PutOptions) -> Self {
        Self { put_options: options, ..self.clone() }
    }

    /// Writes a value under a new key. Returns its version once the copies are committed.
    ///
    /// # Errors
    /// [`PutError::Exists`] if the key exists; otherwise see [`PutError`].
    pub async fn put(&self, key: impl AsRef<[u8]>, bytes: impl Into<Bytes>) -> Result<Version, PutError> {
        self.put_with(key, bytes, PutMode::Create).await
    }

    /// Writes a value with the given mode.
    ///
    /// # Errors
    /// See [`PutError`].
    pub async fn put_with(
        &self,
        key: impl AsRef<[u8]>,
        bytes: impl Into<Bytes>,
        mode: PutMode,
    ) -> Result<Version, PutError> {
        let item = PutItem { key: Key::new(key)?, bytes: bytes.into(), mode };
        let mut results = self.put_many(vec![item]).await;
        results.pop().unwrap_or(Err(PutError::Call(CallError::Closed)))
    }

    /// Writes many values. Returns one result per item, in order. Items fail independently.
    pub async fn put_many(&self, items: Vec<PutItem>) -> Vec<Result<Version, PutError>> {
        self.put_versions(items.into_iter().map(|item| Put::new(item, self.next_version())).collect()).await
    }

    /// A version that this client has not used yet.
    pub(crate) fn next_version(&self) -> Version {
        self.shared.writer.next_version()
    }

    /// Like [`Self::put_many`], with the version that each value gets unless its key has a later one.
    pub(crate) async fn put_versions(&self, items: Vec<Put>) -> Vec<Result<Version, PutError>> {
        let session = &self.shared.session;
        let began = Instant::now();
        let lengths: Vec<usize> = items.iter().map(|item| item.payload.len()).collect();
        calls::call(session, "put", async {
            let results = match self.put_options.check(self.info.class) {
                Ok(terms) => self.shared.writer.put_many(self.info.id, terms, items, self.timeout).await,
                Err(error) => vec![Err(error); items.len()],
            };
            session.counters.meters.record_put(began.elapsed(), &lengths, &results);
            results
        })
        .await
    }

    /// Reserves a frame in registered memory. Building the payload there saves a copy.
    ///
    /// The frame counts against [`Options::window_bytes`](crate::Options::window_bytes) until it is put or dropped.
    ///
    /// # Errors
    /// [`PutError::TooLarge`], [`PutError::InvalidKey`], or [`PutError::Deadline`] if the window stays full.
    pub async fn reserve(&self, key: impl AsRef<[u8]>, payload_bytes: usize) -> Result<Reserved, PutError> {
        let wanted = [(Key::new(key)?, payload_bytes)];
        let one = self.reserve_many(&wanted).await?;
        Ok(Reserved::try_from(one).expect("one frame was requested"))
    }

    /// Reserves many frames, all or none; see [`reserve`](Self::reserve). Frames of the same size are adjacent and are
    /// written together.
    ///
    /// # Errors
    /// As for [`reserve`](Self::reserve), and [`PutError::WindowExceeded`] if the frames exceed the window size.
    pub async fn reserve_many(&self, wanted: &[(Key, usize)]) -> Result<ReservedMany, PutError> {
        reserve::reserve_many(&self.shared, self.info.id, self.put_options.check(self.info.class)?, wanted).await
    }

    /// Reads a value; `None` if the key does not exist.
    ///
    /// A durable value without a readable copy in memory is read from a holder's journal.
    ///
    /// # Errors
    /// See [`GetError`]. Unverified data is never returned.
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Value>, GetError> {
        let keys = [Key::new(key)?];
        let mut results = self.get_many(&keys).await;
        results.pop().unwrap_or(Err(GetError::Call(CallError::Closed)))
    }

    /// Reads many values. One result per key, in order.
    pub async fn get_many(&self, keys: &[Key]) -> Vec<Result<Option<Value>, GetError>> {
        let session = &self.shared.session;
        let began = Instant::now();
        calls::call(session, "get", async {
            let results = self.shared.reader.get_many(self.info.id, keys, self.fresh, self.timeout).await;
            let length = |value: &Option<Value>| value.as_ref().map(|value| value.bytes.len());
            session.counters.meters.record_get(began.elapsed(), results.iter().map(|it| it.as_ref().map(length)));
            results
        })
        .await
    }

    /// Reads a value directly into `buffer` and verifies it in place; `None` if the key does not exist.
    ///
    /// Unless the result is `Ok(Some(_))`, the contents of the buffer are **undefined**: it may hold partial or
    /// unverified data. If the call is cancelled, the buffer returns to its pool when the fabric operation completes.
    ///
    /// ```no_run
    /// # async fn example(client: quarry_client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// let blocks = client.namespace("kv").await?;
    /// let buffers = client.buffers(64 << 20)?;
    /// let buffer = buffers.take(1 << 20).await?;
    /// let (mut buffer, result) = blocks.get_into("layer-7/block-42", buffer).await;
    /// if let Some(got) = result? {
    ///     let payload = &buffer.bytes()[..got.len];
    ///     assert_eq!(payload.len(), got.len);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`GetError::BufferTooSmall`] with the required length; otherwise see [`GetError`].
    pub async fn get_into(&self, key: impl AsRef<[u8]>, buffer: Buffer) -> (Buffer, Result<Option<Got>, GetError>) {
        let key = match Key::new(key) {
            Ok(key) => key,
            Err(error) => return (buffer, Err(error.into())),
        };
        let mut results = self.get_into_many(vec![(key, buffer)]).await;
        results.pop().expect("one result per item")
    }

    /// Like [`get_into`](Self::get_into) for many values, read concurrently. Returns one result per item, in order.
    /// Small adjacent values share one read and are copied once.
    pub async fn get_into_many(&self, items: Vec<(Key, Buffer)>) -> Vec<(Buffer, Result<Option<Got>, GetError>)> {
        let session = &self.shared.session;
        let began = Instant::now();
        calls::call(session, "get_into", async {
            let results = self.shared.reader.get_into_many(self.info.id, items, self.fresh, self.timeout).await;
            let length = |got: &Option<Got>| got.map(|got| got.len);
            session.counters.meters.record_get(began.elapsed(), results.iter().map(|(_, it)| it.as_ref().map(length)));
            results
        })
        .await
    }

    /// Checks whether a key exists. Takes no lease, reads no data and does not count as a use for eviction.
    ///
    /// # Errors
    /// See [`GetError`].
    pub async fn exists(&self, key: impl AsRef<[u8]>) -> Result<bool, GetError> {
        Ok(self.exists_many(&[Key::new(key)?]).await? == 1)
    }

    /// Counts the leading keys that exist, up to the first missing one.
    ///
    /// Calls the shards concurrently, with up to 4,096 keys per call. Has the consistency of a [`fresh`](Self::fresh)
    /// get.
    ///
    /// # Errors
    /// [`GetError::Call`] if the call for the next key of the run failed.
    pub async fn exists_many(&self, keys: &[Key]) -> Result<usize, GetError> {
        let session = &self.shared.session;
        let run = Box::pin(read::probe::leading_run(session, self.info.id, keys));
        Ok(calls::call(session, "exists", run).await?)
    }

    /// Returns a value's metadata; `None` if the key does not exist. Has the consistency of a [`fresh`](Self::fresh)
    /// get.
    ///
    /// # Errors
    /// See [`GetError`].
    pub async fn stat(&self, key: impl AsRef<[u8]>) -> Result<Option<Stat>, GetError> {
        let mut results = self.stat_many(&[Key::new(key)?]).await;
        results.pop().unwrap_or(Err(GetError::Call(CallError::Closed)))
    }

    /// Like [`stat`](Self::stat) for many keys, batched by shard. Returns one result per key, in order.
    pub async fn stat_many(&self, keys: &[Key]) -> Vec<Result<Option<Stat>, GetError>> {
        let session = &self.shared.session;
        calls::call(session, "stat", Box::pin(read::probe::stat_many(session, self.info.id, keys))).await
    }

    /// Returns a value's availability and holders; `None` if the key does not exist. Has the consistency of a
    /// [`fresh`](Self::fresh) get, but neither loads the value nor waits for a holder.
    ///
    /// # Errors
    /// See [`GetError`]. A waiting or lost value is not an error here.
    pub async fn status(&self, key: impl AsRef<[u8]>) -> Result<Option<Status>, GetError> {
        let mut results = self.status_many(&[Key::new(key)?]).await;
        results.pop().unwrap_or(Err(GetError::Call(CallError::Closed)))
    }

    /// Like [`status`](Self::status) for many keys, batched by shard. Returns one result per key, in order.
    pub async fn status_many(&self, keys: &[Key]) -> Vec<Result<Option<Status>, GetError>> {
        let session = &self.shared.session;
        calls::call(session, "status", Box::pin(read::probe::status_many(session, &self.info, keys))).await
    }

    /// Lists the keys that start with `prefix` and sort after `after`, in byte order.
    ///
    /// `limit` is clamped to the range 1 to 4,096. A short page is not necessarily the last: check [`Page::after`].
    ///
    /// Within a page, the entries of one shard (see [`Key::shard`]) are a snapshot taken during the call. There is no
    /// common snapshot across shards or pages.
    ///
    /// # Errors
    /// [`GetError::InvalidKey`] if the prefix is longer than any key; [`GetError::Call`] if a shard does not answer.
    pub async fn list(&self, prefix: impl AsRef<[u8]>, after: Option<&Key>, limit: usize) -> Result<Page, GetError> {
        let session = &self.shared.session;
        calls::call(session, "list", Box::pin(read::probe::list(session, self.info.id, prefix.as_ref(), after, limit)))
            .await
    }

    /// Pins the current values of `keys` for `duration`, at most ten minutes. The pin can be renewed.
    ///
    /// The values stay readable through the pin even if their keys are replaced or deleted. Only reads that outlast a
    /// lease need a pin. Keys of one shard are pinned atomically if they fit one call: at most 512 keys.
    ///
    /// ```no_run
    /// # async fn example(client: quarry_client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// use quarry_client::Key;
    /// use std::time::Duration;
    ///
    /// let weights = client.namespace("weights").await?;
    /// let keys = [Key::new("layer-0")?, Key::new("layer-1")?];
    /// let pin = weights.pin(&keys, Duration::from_secs(60)).await?;
    /// for key in &keys {
    ///     let value = pin.get(key).await?.expect("it had a value when it was pinned");
    ///     assert_eq!(Some(value.version), pin.version(key));
    ///     pin.renew(Duration::from_secs(60)).await?;
    /// }
    /// pin.release().await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`PinError::TooMany`] if the shard or this client holds too many pins; otherwise see [`PinError`]. After an
    /// error nothing stays pinned.
    pub async fn pin(&self, keys: &[Key], duration: Duration) -> Result<Pin, PinError> {
        let work = Box::pin(pins::pin(&self.shared, self.info.id, keys, duration));
        calls::call(&self.shared.session, "pin", work).await
    }

    /// Deletes a key. Returns the deleted version, or `None` if the key did not exist.
    ///
    /// # Errors
    /// See [`DeleteError`].
    pub async fn delete(&self, key: impl AsRef<[u8]>) -> Result<Option<Version>, DeleteError> {
        self.delete_with(key, None).await
    }

    /// Deletes a key if it is at version `expected`, or unconditionally if `expected` is `None`.
    ///
    /// # Errors
    /// [`DeleteError::CompareFailed`] if the version differs; otherwise see [`DeleteError`].
    pub async fn delete_with(
        &self,
        key: impl AsRef<[u8]>,
        expected: Option<Version>,
    ) -> Result<Option<Version>, DeleteError> {
        let items = vec![(Key::new(key)?, expected)];
        let mut results = self.delete_items(items).await;
        results.pop().unwrap_or(Err(DeleteError::Call(CallError::Closed)))
    }

    /// Deletes many keys unconditionally. Returns one result per key, in order.
    pub async fn delete_many(&self, keys: &[Key]) -> Vec<Result<Option<Version>, DeleteError>> {
        let items = keys.iter().map(|key| (key.clone(), None)).collect();
        self.delete_items(items).await
    }

    async fn delete_items(&self, items: Vec<(Key, Option<Version>)>) -> Vec<Result<Option<Version>, DeleteError>> {
        let session = &self.shared.session;
        calls::call(session, "delete", Box::pin(remove::delete_many(session, &self.shared.cache, self.info.id, items)))
            .await
    }
}

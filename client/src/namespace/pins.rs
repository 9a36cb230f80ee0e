//! Pins keep values in place for reads that outlast a lease.
//!
//! Like a lease, a pin is timed on the boot clock from when its request was sent, less one percent (*Leases hold*).
//! Pinned reads use the normal read path but never resolve, so they cannot return another version. The shard's reply is
//! kept so that it can be verified again after a revocation.
//!
//! A pin consists of *parts*, one for each call to a shard. The block client also uses [`Pin`] for the replies of its
//! lookups, whose parts it renews and releases itself.

use crate::{
    boxed,
    endpoints::buffers::Buffer,
    error::{CallError, GetError, PinError},
    read,
    read::resolve::{
        cache::{Resolved, ValueLocation},
        runs::LeasedRuns,
        signatures::Checks,
    },
    read::scatter::Scatter,
    session::{
        Session, calls,
        paths::{Direction, Traffic},
        request_ids::Duplicate,
    },
    shared::Shared,
    types::{Got, Value},
};
use bytes::Bytes;
use futures::future::join_all;
use parking_lot::Mutex;
use quarry_proto::{refusal::Refusal, rpc, v1};
use quarry_wire::{
    ids::{NamespaceId, NodeId, ShardId},
    key::Key,
    limits::{KEYS_PER_PIN_MAX, PIN_KEY_BYTES_MAX, PIN_MAX},
    units::millis,
    version::Version,
};
use std::{collections::HashMap, sync::Arc, time::Duration};
use tokio::time::Instant;

/// A snapshot of values, created by [`Namespace::pin`](crate::Namespace::pin). Their memory is not reused until the pin
/// expires, even if their keys are replaced or deleted.
///
/// The pin expires after the requested duration, counted from the request, unless it is [renewed](Self::renew). It
/// holds cluster memory, so release it after reading. Dropping it releases it in the background;
/// [`release`](Self::release) waits for the result.
///
/// A pin does not protect copies against a restart of their holders. A durable value is then read from a journal as
/// long as its pinned version is current; otherwise the read fails.
#[derive(Debug)]
pub struct Pin {
    shared: Arc<Shared>,
    namespace: NamespaceId,
    parts: Vec<ShardPin>,
    positions: HashMap<Key, KeyPosition>,
    /// The values that a lookup has leased in runs. They belong to no part.
    pub(crate) runs: LeasedRuns,
}

/// Where a pin has the value of one key.
#[derive(Clone, Copy, Debug)]
struct KeyPosition {
    /// The index in the pin's `parts`.
    part: usize,
    /// The index among the keys of that part.
    index: usize,
}

/// The keys that one shard pins under one pin ID.
#[derive(Debug)]
struct ShardPin {
    shard: ShardId,
    /// The pin ID. `None` if no key had a value, or for a part that was [`Described`].
    pin: Option<v1::Ordinal>,
    /// When the request was sent, on the boot clock.
    sent: Duration,
    /// When the pin expires, on the boot clock.
    end: Mutex<Duration>,
    keys: Vec<Key>,
    /// The shard's unverified reply.
    reply: v1::ResolveReply,
    /// `None` until the reply is first verified.
    verified: Mutex<Option<VerifiedReply>>,
}

/// The result of verifying a shard's reply.
#[derive(Clone, Debug)]
struct VerifiedReply {
    /// The revocation epoch at verification.
    revocations: u64,
    /// One result per key.
    values: Arc<[Resolved]>,
}

/// The values that one lookup has pinned for `ms`.
pub(crate) struct Described {
    pub(crate) shard: ShardId,
    /// When the request was sent, on the boot clock.
    pub(crate) sent: Duration,
    pub(crate) ms: u32,
    pub(crate) keys: Vec<Key>,
    pub(crate) reply: v1::ResolveReply,
}

/// The keys of one call.
struct PinBatch {
    shard: ShardId,
    bytes: usize,
    keys: Vec<Key>,
}

/// Validates a pin duration and converts it to milliseconds.
fn duration_ms(duration: Duration) -> Result<u32, PinError> {
    let ms = millis(duration);
    if ms == 0 || duration > PIN_MAX {
        return Err(PinError::Duration { most: PIN_MAX, found: duration });
    }
    Ok(u32::try_from(ms).expect("PIN_MAX in milliseconds fits in a u32"))
}

/// The local expiry time of a pin or lease requested at `sent`. It is early, to allow for clock drift.
pub(crate) fn end(sent: Duration, ms: u32) -> Duration {
    let duration = Duration::from_millis(ms.into());
    sent + duration - duration / 100
}

#[boxed]
pub(crate) async fn pin(
    shared: &Arc<Shared>,
    namespace: NamespaceId,
    keys: &[Key],
    duration: Duration,
) -> Result<Pin, PinError> {
    let session = &shared.session;
    let ms = duration_ms(duration)?;
    let deadline = session.deadline()?;
    loop {
        let shards = session.control.shards();
        let pinned = pin_once(shared, namespace, keys, ms, deadline).await;
        // A restore may have changed the number of shards meanwhile. The keys must then be grouped again.
        if session.control.shards() == shards {
            return pinned;
        }
    }
}

async fn pin_once(
    shared: &Arc<Shared>,
    namespace: NamespaceId,
    keys: &[Key],
    ms: u32,
    deadline: Instant,
) -> Result<Pin, PinError> {
    let session = &shared.session;
    let calls = group(session, namespace, keys);
    let sent = calls.into_iter().map(|batch| call(session, namespace, batch, ms, deadline));
    let mut pin = Pin::described(shared, namespace, Vec::new());
    let mut failure = None;
    for result in join_all(sent).await {
        match result {
            Ok(part) => {
                failure = part.verify(session, namespace, deadline).await.err().or(failure);
                pin.push(part);
            }
            Err(error) => failure = Some(error),
        }
    }
    // Dropping `pin` releases the parts that succeeded.
    if let Some(error) = failure {
        return Err(error.into());
    }
    match pin.parts.iter().find_map(ShardPin::unpinned_key) {
        Some(key) => Err(PinError::NotResident { key: key.clone() }),
        None => Ok(pin),
    }
}

/// Groups keys by shard into batches that fit the limits of one pin.
fn group(session: &Session, namespace: NamespaceId, keys: &[Key]) -> Vec<PinBatch> {
    let mut calls: Vec<PinBatch> = Vec::new();
    for (shard, positions) in read::resolve::by_shard(&session.control, namespace, keys) {
        let first = calls.len();
        for key in positions.into_iter().map(|position| &keys[position]) {
            let length = key.as_bytes().len();
            let has_room =
                |call: &&mut PinBatch| call.keys.len() < KEYS_PER_PIN_MAX && call.bytes + length <= PIN_KEY_BYTES_MAX;
            match calls[first..].last_mut().filter(has_room) {
                Some(call) => {
                    call.bytes += length;
                    call.keys.push(key.clone());
                }
                None => calls.push(PinBatch { shard, bytes: length, keys: vec![key.clone()] }),
            }
        }
    }
    calls
}

async fn call(
    session: &Session,
    namespace: NamespaceId,
    batch: PinBatch,
    ms: u32,
    deadline: Instant,
) -> Result<ShardPin, CallError> {
    let PinBatch { shard, keys, .. } = batch;
    let seen = session.control.view().read().seen();
    let make = |request| v1::PinRequest {
        shard: shard.0,
        request: Some(request),
        owner: session.writer_bytes.clone(),
        namespace: namespace.0,
        keys: keys.iter().map(|key| Bytes::copy_from_slice(key.as_bytes())).collect(),
        duration_ms: ms,
        seen,
    };
    // Read the clock before the first attempt, so that `sent` precedes whichever attempt executes.
    let sent = session.options.clock.boot();
    let reply = session.control.command(shard.0, Duplicate::Harmful, |id| rpc::pin(&make(id)), deadline).await?;
    let pin = reply.pin;
    let mut reply = reply.values.unwrap_or_default();
    session.control.record_reply(shard.0, reply.applied_ms, reply.changes.take());
    let end = Mutex::new(end(sent, ms.min(reply.lease_ms)));
    let unverified = Mutex::new(None);
    Ok(ShardPin { shard, pin, sent, end, keys, reply, verified: unverified })
}

impl Pin {
    /// A pin whose creator renews and releases its `parts`. They are unverified.
    pub(crate) fn described(shared: &Arc<Shared>, namespace: NamespaceId, parts: Vec<Described>) -> Self {
        let mut pin = Self {
            shared: Arc::clone(shared),
            namespace,
            parts: Vec::new(),
            positions: HashMap::new(),
            runs: LeasedRuns::default(),
        };
        for Described { shard, sent, ms, keys, reply } in parts {
            let end = Mutex::new(end(sent, ms.min(reply.lease_ms)));
            pin.push(ShardPin { shard, pin: None, sent, end, keys, reply, verified: Mutex::new(None) });
        }
        pin
    }

    fn push(&mut self, part: ShardPin) {
        let positions = (0..).map(|index| KeyPosition { part: self.parts.len(), index });
        self.positions.extend(part.keys.iter().cloned().zip(positions));
        self.parts.push(part);
    }

    #[boxed]
    pub(crate) async fn verify(&self, deadline: Instant) -> Result<(), CallError> {
        for part in &self.parts {
            part.verify(self.session(), self.namespace, deadline).await?;
        }
        Ok(())
    }

    /// Records that a request that was `sent` at this time has renewed `part` for `ms`.
    pub(crate) fn record_renewal(&self, part: usize, sent: Duration, ms: u32) {
        self.parts[part].record_renewal(sent, ms);
    }

    /// The pinned version of `key`; `None` if the key had no value or is not part of the pin.
    #[must_use]
    pub fn version(&self, key: &Key) -> Option<Version> {
        self.location(key).map(|found| found.version)
    }

    /// The size in bytes of the pinned value of `key`.
    #[must_use]
    pub fn payload_bytes(&self, key: &Key) -> Option<u64> {
        self.runs.payload_bytes(key).or_else(|| Some(self.location(key)?.payload_bytes))
    }

    /// Whether the pinned value of `key` has a copy on a node that is not [silent](crate::Client::skip_silent_nodes).
    #[doc(hidden)]
    #[must_use]
    pub fn is_reachable(&self, key: &Key) -> bool {
        self.location(key).is_some_and(|found| found.copies.iter().any(|copy| self.reads_from(copy.region.node)))
    }

    /// The time until the first part of the pin expires.
    #[must_use]
    pub fn remaining(&self) -> Duration {
        let ends = self.parts.iter().filter(|part| part.pin.is_some()).map(|part| *part.end.lock());
        ends.min().map_or(Duration::ZERO, |end| end.saturating_sub(self.session().options.clock.boot()))
    }

    /// Reads a pinned value; `None` if the key had no value or is not part of the pin.
    ///
    /// # Errors
    /// [`GetError::PinOver`] if the pin expired before the data was verified; otherwise see [`GetError`].
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Value>, GetError> {
        let keys = [Key::new(key)?];
        let mut results = self.get_many(&keys).await;
        results.pop().unwrap_or(Err(GetError::Call(CallError::Closed)))
    }

    /// Reads many pinned values. One result per key, in order.
    pub async fn get_many(&self, keys: &[Key]) -> Vec<Result<Option<Value>, GetError>> {
        let session = self.session();
        let began = Instant::now();
        calls::call(session, "get_pinned", async {
            let found = self.find(keys.iter()).await;
            let items = keys.iter().cloned().zip(found).collect();
            let results = self.shared.reader.get_pinned(self.namespace, items).await;
            let length = |value: &Option<Value>| value.as_ref().map(|value| value.bytes.len());
            session.counters.meters.record_get(began.elapsed(), results.iter().map(|it| it.as_ref().map(length)));
            results
        })
        .await
    }

    /// Reads a pinned value directly into `buffer`, like [`Namespace::get_into`](crate::Namespace::get_into).
    ///
    /// # Errors
    /// As [`get`](Self::get), and [`GetError::BufferTooSmall`].
    pub async fn get_into(&self, key: impl AsRef<[u8]>, buffer: Buffer) -> (Buffer, Result<Option<Got>, GetError>) {
        let key = match Key::new(key) {
            Ok(key) => key,
            Err(error) => return (buffer, Err(error.into())),
        };
        let mut results = self.get_into_many(vec![(key, buffer)]).await;
        results.pop().expect("one result per item")
    }

    /// Like [`get_into`](Self::get_into) for many values. Returns one result per item, in order.
    pub async fn get_into_many(&self, items: Vec<(Key, Buffer)>) -> Vec<(Buffer, Result<Option<Got>, GetError>)> {
        let items = items.into_iter().map(|(key, buffer)| (key, buffer.into())).collect();
        self.get_scattered(items).await.into_iter().map(|(buffers, got)| (buffers.into_single(), got)).collect()
    }

    /// Like [`Self::get_into_many`], but a value of a cache namespace may fill several buffers.
    pub(crate) async fn get_scattered(
        &self,
        items: Vec<(Key, Scatter)>,
    ) -> Vec<(Scatter, Result<Option<Got>, GetError>)> {
        let session = self.session();
        let began = Instant::now();
        calls::call(session, "get_pinned", async {
            let found = self.find(items.iter().map(|(key, _)| key)).await;
            let items = items.into_iter().zip(found).map(|((key, buffer), found)| (key, buffer, found)).collect();
            let results = self.shared.reader.get_pinned_into(self.namespace, items).await;
            let length = |got: &Option<Got>| got.map(|got| got.len);
            session.counters.meters.record_get(began.elapsed(), results.iter().map(|(_, it)| it.as_ref().map(length)));
            results
        })
        .await
    }

    /// Extends the pin to at least `duration` from now. Renewal never shortens a pin.
    ///
    /// # Errors
    /// [`PinError::Over`] if a part of the pin has expired; earlier reads and the other parts stay valid. After any
    /// other [`PinError`] the pin may be partly renewed.
    pub async fn renew(&self, duration: Duration) -> Result<(), PinError> {
        let session = self.session();
        let ms = duration_ms(duration)?;
        let deadline = session.deadline()?;
        let work = join_all(self.parts.iter().map(|part| part.renew(session, self.namespace, ms, deadline)));
        calls::call(session, "renew_pin", work).await.into_iter().collect()
    }

    /// Releases the pin and waits for the shards to confirm.
    ///
    /// # Errors
    /// [`PinError::Call`] if the call to a shard failed. That shard's part remains until it expires.
    pub async fn release(mut self) -> Result<(), PinError> {
        let session = self.session();
        let deadline = session.deadline()?;
        let work = join_all(self.parts.iter().map(|part| part.release(session, self.namespace, deadline)));
        let released: Result<(), CallError> = calls::call(session, "release_pin", work).await.into_iter().collect();
        // Keep `Drop` from releasing the parts again.
        self.parts.clear();
        Ok(released?)
    }

    fn session(&self) -> &Arc<Session> {
        &self.shared.session
    }

    /// When the first part or run expires, on the boot clock. `None` without any.
    pub(crate) fn end(&self) -> Option<Duration> {
        self.parts.iter().map(|part| *part.end.lock()).chain(self.runs.end()).min()
    }

    /// Like [`Self::is_reachable`], but finds a value in the runs by its `position`.
    pub(crate) fn is_reachable_at(&self, position: usize, key: &Key) -> bool {
        self.runs.has_holder(position, |node| self.reads_from(node))
            || (self.positions.contains_key(key) && self.is_reachable(key))
    }

    fn reads_from(&self, node: NodeId) -> bool {
        !self.session().control.paths.skips(node, Traffic::Transfer(Direction::Read))
    }

    /// The pinned location of `key`.
    pub(crate) fn location(&self, key: &Key) -> Option<Arc<ValueLocation>> {
        self.resolved(key).ok()?.or_else(|| self.runs.location(key))
    }

    /// Like [`Self::location`], but says why a descriptor is invalid, and ignores the runs.
    pub(crate) fn resolved(&self, key: &Key) -> Resolved {
        let Some(&KeyPosition { part, index }) = self.positions.get(key) else { return Ok(None) };
        self.parts[part].verified.lock().as_ref().map_or(Ok(None), |verified| verified.values[index].clone())
    }

    /// The locations of `keys`, each leased until its part of the pin expires.
    async fn find(&self, keys: impl Iterator<Item = &Key>) -> Vec<Resolved> {
        let session = self.session();
        let verified = match session.deadline() {
            Ok(deadline) => {
                join_all(self.parts.iter().map(|part| part.verify(session, self.namespace, deadline))).await
            }
            Err(error) => vec![Err(error); self.parts.len()],
        };
        let view = session.control.view().read();
        let find = |key: &Key| {
            let Some(KeyPosition { part, index }) = self.positions.get(key) else {
                return self.runs.readable(&view, key);
            };
            let values = verified[*part].clone()?;
            let lease_end = *self.parts[*part].end.lock();
            let renewed = |found: Arc<ValueLocation>| Arc::new(ValueLocation { lease_end, ..(*found).clone() });
            values[*index].clone().map(|found| found.map(renewed))
        };
        keys.map(find).collect()
    }
}

impl Drop for Pin {
    fn drop(&mut self) {
        let parts: Vec<ShardPin> = self.parts.drain(..).filter(|part| part.pin.is_some()).collect();
        if parts.is_empty() {
            return;
        }
        let session = Arc::clone(self.session());
        let deadline = Instant::now() + session.options.timeout;
        let tasks = session.tasks.clone();
        let namespace = self.namespace;
        self.shared.runtime.spawn(tasks.track_future(async move {
            for outcome in join_all(parts.iter().map(|part| part.release(&session, namespace, deadline))).await {
                if let Err(error) = outcome {
                    tracing::debug!(%error, "pin not released, it will expire");
                }
            }
        }));
    }
}

impl ShardPin {
    /// A key that has a value, but no copy in memory for the pin to keep.
    fn unpinned_key(&self) -> Option<&Key> {
        self.keys
            .iter()
            .zip(&self.reply.items)
            .find(|(_, item)| item.found && item.copies.is_empty())
            .map(|(key, _)| key)
    }

    /// Verifies the shard's reply under the newest revocation list. Returns one result per key.
    #[boxed]
    async fn verify(
        &self,
        session: &Session,
        namespace: NamespaceId,
        deadline: Instant,
    ) -> Result<Arc<[Resolved]>, CallError> {
        let revocations = session.control.view().read().revocation_epoch();
        if let Some(verified) = self.verified.lock().as_ref().filter(|verified| verified.revocations >= revocations) {
            return Ok(Arc::clone(&verified.values));
        }
        let keys: Vec<&Key> = self.keys.iter().collect();
        let end = *self.end.lock();
        let values = read::resolve::verify_reply(
            session,
            namespace,
            &keys,
            &self.reply,
            (self.sent, end),
            Checks::OneCopy,
            deadline,
        )
        .await?;
        let values: Arc<[Resolved]> = values.into();
        *self.verified.lock() = Some(VerifiedReply { revocations, values: Arc::clone(&values) });
        Ok(values)
    }

    #[boxed]
    async fn renew(
        &self,
        session: &Session,
        namespace: NamespaceId,
        ms: u32,
        deadline: Instant,
    ) -> Result<(), PinError> {
        let Some(pin) = self.pin else { return Ok(()) };
        let request = v1::KeepPinsRequest { renew: vec![pin], ..self.keep_request(session, namespace, ms) };
        let sent = session.options.clock.boot();
        let reply = session.control.call_leader(self.shard.0, rpc::keep_pins(&request), deadline).await?;
        if !reply.ended.is_empty() {
            return Err(PinError::Over);
        }
        self.record_renewal(sent, ms);
        Ok(())
    }

    fn record_renewal(&self, sent: Duration, ms: u32) {
        let mut pin_end = self.end.lock();
        *pin_end = end(sent, ms).max(*pin_end);
    }

    #[boxed]
    async fn release(&self, session: &Session, namespace: NamespaceId, deadline: Instant) -> Result<(), CallError> {
        let Some(pin) = self.pin else { return Ok(()) };
        // The shard demands a valid duration even if it renews nothing.
        let request = v1::KeepPinsRequest { release: vec![pin], ..self.keep_request(session, namespace, 1) };
        session.control.call_leader(self.shard.0, rpc::keep_pins(&request), deadline).await.map(drop)
    }

    /// A request that names no pin yet.
    fn keep_request(&self, session: &Session, namespace: NamespaceId, pin_ms: u32) -> v1::KeepPinsRequest {
        let owner = session.writer_bytes.clone();
        v1::KeepPinsRequest { shard: self.shard.0, namespace: namespace.0, owner, pin_ms, ..Default::default() }
    }
}

impl From<CallError> for PinError {
    fn from(error: CallError) -> Self {
        match error {
            CallError::Refused(refusal) => match *refusal {
                Refusal::TooManyRequests(it) => Self::TooMany {
                    resource: it.resource,
                    limit: it.limit,
                    retry_after: Duration::from_millis(it.retry_after_ms),
                },
                other => Self::Call(CallError::Refused(Box::new(other))),
            },
            other => Self::Call(other),
        }
    }
}

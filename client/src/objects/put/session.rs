//! The session of one put: it is opened, renewed in the background, and published or aborted.
//!
//! A shard ignores the abort of a published session, so no order of lost replies and aborts harms an object.

use super::outage::Outage;
use crate::{
    boxed,
    error::{CallError, PutError, untrusted},
    limits::{TimeLimit, deadline::Deadline, poll_pause},
    objects::{
        Objects,
        batch::Turn,
        error::{ObjectError, OriginFailure, is_transient},
        options::ObjectOptions,
        overwrite::mismatch,
        requests::shards::{Shards, key_bytes},
        types::{ObjectStat, Record, named_count},
    },
    session::{calls::Scope, request_ids::Duplicate},
};
use quarry_proto::{
    objects::named_digests,
    refusal::Refusal,
    rpc,
    v1::{self, open_object_reply, publish_object_reply},
};
use quarry_wire::{
    ids::ShardId,
    object::{Checksum, Digests, ObjectKey, SESSION_TTL, UploadMode},
    units::millis,
    version::Version,
};
use std::time::Duration;
use tokio::{
    sync::oneshot,
    time::{Instant, sleep, sleep_until},
};

/// Several renewals may fail before the session expires.
const RENEW_PERIOD: Duration = Duration::from_secs(SESSION_TTL.as_secs() / 6);
/// Timeout of the abort of a dropped session. A session that is not aborted expires.
const ABORT_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a publish waits for the repair of a page that has lost a holder: twice the default holder grace.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Clone, Debug)]
pub(crate) struct PutSession {
    pub(crate) shards: Shards,
    pub(crate) key: ObjectKey,
    pub(crate) version: Version,
}

/// Keeps a session open. Dropping it aborts the session.
#[derive(Debug)]
pub(crate) struct SessionGuard(oneshot::Sender<()>);

impl SessionGuard {
    /// Stops the renewals without an abort.
    pub(crate) fn release(self) {
        // The task has ended if the session has.
        let _ = self.0.send(());
    }
}

impl PutSession {
    /// Opens a session for `key` under a new version.
    pub(crate) async fn begin(objects: &Objects, key: ObjectKey, options: &ObjectOptions) -> Result<Self, ObjectError> {
        let writer = &objects.shared.writer;
        let limit = objects.limit()?;
        let mut session = Self { shards: objects.shards(), key, version: writer.next_version() };
        let policy = objects.policy();
        if options.needs_check
            && policy.origin.is_some()
            && options.upload.unwrap_or(policy.upload) == UploadMode::Never
        {
            Box::pin(objects.check_origin_only(&session.key, session.version)).await?;
        }
        let mut has_recovered = false;
        loop {
            let opened = session.open(options, &objects.namespace.outage, limit).await;
            if let Err(ObjectError::Call(CallError::Refused(refusal))) = &opened
                && let Refusal::VersionAhead(ahead) = &**refusal
                && !has_recovered
                && writer.recover_versions(ahead)
            {
                has_recovered = true;
                session.version = writer.next_version();
            } else {
                return opened.map(|()| session);
            }
        }
    }

    /// Opens the session. Waits until the timeout for a pending delete of the key, and for an unavailable origin as long
    /// as `outage` says, unless the put needs its answer.
    async fn open(&self, options: &ObjectOptions, outage: &Outage, limit: TimeLimit) -> Result<(), ObjectError> {
        let began = Instant::now();
        let deadline = Deadline::moving(limit);
        let attempt_timeout = self.shards.session.options.attempt_timeout;
        let mut wait_end = None;
        let mut last = None;
        loop {
            let attempt = async {
                let mut permit = self.shards.queues.opens.take(&deadline).await?;
                let now = Instant::now();
                let wait_end = *wait_end.get_or_insert_with(|| outage.wait_end(now, deadline.at(), attempt_timeout));
                // A batch always waits for the origin, and leaves a failed check to a request of its own.
                let may_share = last.is_none() && !outage.is_known(now);
                let needs_check = options.needs_check || now < wait_end;
                let reply = self.send_open(options, needs_check, may_share, deadline.at()).await;
                if reply.as_ref().is_ok_and(has_waited_for_origin) {
                    // The queue must not take a slow origin for a slow shard.
                    permit.restart_clock();
                }
                self.judge_open(permit.end(reply)?, outage)
            };
            let error = match attempt.await {
                Ok(Ok(())) => return Ok(()),
                Ok(Err(error)) => error,
                // At the deadline, report the previous reply: it names the cause, and the timeout does not.
                Err(error) if is_transient(&error) => return Err(last.unwrap_or_else(|| not_opened(error))),
                Err(error) => return Err(error.into()),
            };
            if !error.is_retryable() || !self.pause(began, deadline.at()).await {
                return Err(error);
            }
            last = Some(error);
        }
    }

    /// Interprets the reply to an open. The outer error is a malformed reply, and the inner one says why the put cannot
    /// begin.
    fn judge_open(&self, reply: v1::OpenObjectReply, outage: &Outage) -> Result<Result<(), ObjectError>, CallError> {
        use open_object_reply::Outcome;
        Ok(match reply.outcome.ok_or_else(|| untrusted("the reply has no outcome"))? {
            Outcome::TtlMs(_) => {
                outage.record_open(Instant::now(), reply.unchecked);
                Ok(())
            }
            Outcome::Exists(info) => Err(self.taken(Record::decode(info)?)),
            Outcome::InOrigin(_) => Err(ObjectError::Exists { key: self.key.clone(), version: None }),
            Outcome::Mismatch(it) => Err(mismatch(&self.key, it)?),
            Outcome::OriginFailure(it) => Err(OriginFailure::from_message(it).into()),
        })
    }

    async fn send_open(
        &self,
        options: &ObjectOptions,
        needs_check: bool,
        may_share: bool,
        deadline: Instant,
    ) -> Result<v1::OpenObjectReply, CallError> {
        let control = self.shards.control();
        // The namespace's default may have changed since the options were checked.
        let upload = match options.upload {
            None if options.wait_for_origin.is_some() => Some(UploadMode::Auto),
            stated => stated,
        };
        let call = |shard: ShardId| async move {
            let make = |request| v1::OpenObjectRequest {
                session: Some(self.message(shard)),
                request: Some(request),
                upload: upload.map_or(v1::UploadMode::Unspecified, Into::into).into(),
                hold_ms: options.hold.map_or(0, millis),
                copies: options.copies.map_or(0, Into::into),
                content_type: options.content_type.clone(),
                seen: self.shards.seen(),
                multipart: options.multipart,
                needs_check,
                condition: Some(options.condition()),
                named: named_count(&options.after),
                metadata: options.metadata.clone().into(),
            };
            let turn = if may_share {
                Box::pin(self.shards.open_in_batch(shard, make, deadline)).await
            } else {
                Turn::alone()
            };
            let reply = match turn {
                Turn::Answered(reply) => reply,
                Turn::Alone(_flight) => {
                    control.command(shard.0, Duplicate::Harmless, |id| rpc::open_object(&make(id)), deadline).await?
                }
            };
            control.record_reply(shard.0, reply.applied_ms, None);
            Ok(reply)
        };
        self.shards.routed(&self.key, call).await
    }

    /// Starts the task that renews the session. It calls `on_end` if the session ends or the client closes.
    pub(crate) fn keep(&self, on_end: impl FnOnce(ObjectError) + Send + 'static) -> SessionGuard {
        let (sender, released) = oneshot::channel();
        let this = self.clone();
        self.shards.session.tasks.spawn(Scope::current().run(async move {
            let session = &this.shards.session;
            let renewals = async {
                sleep(RENEW_PERIOD).await;
                loop {
                    let next = Instant::now() + RENEW_PERIOD;
                    match this.renew(next).await {
                        Ok(true) => {}
                        Ok(false) => return,
                        Err(error) => tracing::debug!(key = %this.key, %error, "session not renewed"),
                    }
                    sleep_until(next).await;
                }
            };
            tokio::select! {
                biased;
                // An error means that the guard was dropped without a release, so the session is aborted below.
                released = released => if released.is_ok() { return },
                () = session.closing() => on_end(CallError::Closed.into()),
                () = renewals => return on_end(this.ended()),
            }
            if let Err(error) = this.abort(Instant::now() + ABORT_TIMEOUT.min(session.options.timeout)).await {
                tracing::debug!(key = %this.key, %error, "session not aborted, it will expire");
            }
        }));
        SessionGuard(sender)
    }

    /// Extends the session. Returns false if it has ended.
    async fn renew(&self, deadline: Instant) -> Result<bool, CallError> {
        let call = |shard: ShardId| async move {
            self.shards.control().call_leader(shard.0, rpc::renew_object(&self.message(shard)), deadline).await
        };
        Ok(self.shards.routed(&self.key, call).await?.ttl_ms > 0)
    }

    #[boxed]
    pub(crate) async fn abort(&self, deadline: Instant) -> Result<(), CallError> {
        let call = |shard: ShardId| async move {
            self.shards.control().call_leader(shard.0, rpc::abort_object(&self.message(shard)), deadline).await
        };
        self.shards.routed(&self.key, call).await.map(drop)
    }

    /// Makes the stored pages an object. Waits for restarted holders to confirm their pages, or for the repair.
    pub(crate) async fn publish(
        &self,
        length: u64,
        checksum: Checksum,
        digests: &Digests,
        limit: TimeLimit,
    ) -> Result<ObjectStat, ObjectError> {
        self.await_publish(checksum, limit, |deadline| self.send_publish(length, checksum, digests, deadline)).await
    }

    /// Like [`Self::publish`], by the request that `send` makes.
    pub(crate) async fn await_publish<F: Future<Output = Result<publish_object_reply::Outcome, CallError>>>(
        &self,
        checksum: Checksum,
        limit: TimeLimit,
        send: impl Fn(Instant) -> F,
    ) -> Result<ObjectStat, ObjectError> {
        use publish_object_reply::Outcome;
        let mut awaited_page = None;
        let began = Instant::now();
        let deadline = Deadline::moving(limit);
        let key = self.key.clone();
        loop {
            let permit = self.shards.queues.changes.take(&deadline).await?;
            let outcome = match permit.end(send(deadline.at()).await) {
                Ok(outcome) => outcome,
                Err(error) if is_transient(&error) => {
                    return Err(ObjectError::Indeterminate { key, why: error.to_string() });
                }
                Err(error) => return Err(error.into()),
            };
            return match outcome {
                Outcome::Published(info) | Outcome::Exists(info) => match Record::decode(info)? {
                    Record::Object(stat) if stat.version == Some(self.version) => Ok(stat),
                    Record::Tombstone { version, .. } if version == self.version => Err(self.ended()),
                    other => Err(self.taken(other)),
                },
                Outcome::Mismatch(it) => Err(mismatch(&key, it)?),
                Outcome::Ended(_) => Err(self.ended()),
                Outcome::WrongPage(page) => Err(ObjectError::Lost { key, page }),
                Outcome::WrongPart(number) => {
                    let why = "is missing or lost, or has another checksum or a later attempt: put it again".to_owned();
                    Err(ObjectError::InvalidPart { number, why })
                }
                Outcome::WrongChecksum(it) => {
                    let what = format!("its pages have the checksum {:08x}, not {:08x}", it.found, checksum.0);
                    Err(ObjectError::Corrupt { key, what })
                }
                Outcome::UnconfirmedPage(page) => {
                    // The shard names the first such page, so a higher number shows that the repair advances.
                    if awaited_page < Some(page) && Box::pin(self.has_nodes_for_repair(deadline.at())).await {
                        deadline.postpone(Instant::now() + REPAIR_TIMEOUT);
                    }
                    awaited_page = awaited_page.max(Some(page));
                    if self.pause(began, deadline.at()).await {
                        continue;
                    }
                    let last = format!("a holder of page {page} is down or recovering: see raft-admin health");
                    Err(PutError::Deadline { last }.into())
                }
            };
        }
    }

    /// Whether enough data nodes are alive to give a page its minimum number of copies again.
    async fn has_nodes_for_repair(&self, deadline: Instant) -> bool {
        let control = self.shards.control();
        if control.describe(deadline).await.is_err() {
            return false;
        }
        let view = control.view().read();
        let least = view.namespaces().find(|it| it.id == self.shards.namespace).map(|it| it.least);
        least.is_some_and(|least| view.live_nodes().len() >= usize::from(least.max(2)))
    }

    async fn send_publish(
        &self,
        length: u64,
        Checksum(checksum): Checksum,
        digests: &Digests,
        deadline: Instant,
    ) -> Result<publish_object_reply::Outcome, CallError> {
        let control = self.shards.control();
        let call = |shard: ShardId| async move {
            let digests = named_digests(digests);
            let request = v1::PublishObjectRequest { session: Some(self.message(shard)), length, checksum, digests };
            let reply = match self.shards.publish_in_batch(shard, &request, deadline).await {
                Turn::Answered(reply) => reply,
                Turn::Alone(_flight) => control.call_leader(shard.0, rpc::publish_object(&request), deadline).await?,
            };
            control.record_reply(shard.0, reply.applied_ms, None);
            reply.outcome.ok_or_else(|| untrusted("the reply has no outcome"))
        };
        self.shards.routed(&self.key, call).await
    }

    /// Pauses before another attempt. Returns false if that attempt would be short of time.
    pub(super) async fn pause(&self, began: Instant, deadline: Instant) -> bool {
        let pause = poll_pause(began.elapsed());
        let has_time = Instant::now() + 2 * pause < deadline && !self.shards.session.is_closing();
        if has_time {
            self.shards.control().pause(pause).await;
        }
        has_time
    }

    pub(crate) fn ended(&self) -> ObjectError {
        ObjectError::SessionEnded { key: self.key.clone() }
    }

    fn taken(&self, record: Record) -> ObjectError {
        let key = self.key.clone();
        match record {
            Record::Object(stat) => ObjectError::Exists { key, version: stat.version },
            Record::Tombstone { since, detail, .. } => ObjectError::DeletePending { key, since, detail },
        }
    }

    pub(crate) fn message(&self, shard: ShardId) -> v1::ObjectSession {
        let namespace = self.shards.namespace.0;
        let version = Some(self.version.into());
        v1::ObjectSession { shard: shard.0, namespace, key: key_bytes(&self.key), version }
    }
}

const fn has_waited_for_origin(reply: &v1::OpenObjectReply) -> bool {
    reply.unchecked || matches!(reply.outcome, Some(open_object_reply::Outcome::OriginFailure(_)))
}

/// A session that may have opened has no pages and expires, so the put has definitely failed.
fn not_opened(error: CallError) -> ObjectError {
    match error {
        CallError::Indeterminate { why } => CallError::Deadline { last: why }.into(),
        other => other.into(),
    }
}

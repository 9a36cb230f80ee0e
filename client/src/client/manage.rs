//! The client's calls that change, clear and delete namespaces.
//!
//! A delete has phases. While the namespace is *closing*, the shards check for objects that are not uploaded, which can
//! put it back *in use*. Once it is *purging*, the delete is certain. The *leftovers* count those objects, and the
//! *unsettled* uploads and deletes that still wait for the origin.

use super::Client;
use crate::{
    boxed,
    error::{CallError, NamespaceError, untrusted},
    limits::poll_pause,
    session::{Session, calls, control::DIRECTORY, request_ids::Duplicate, view::NamespaceInfo},
};
use bytes::Bytes;
use futures::future::try_join_all;
use quarry_proto::{
    cause::Cause,
    refusal::Refusal,
    rpc,
    v1::{self, delete_progress_reply::Phase},
};
use quarry_wire::{ids::NamespaceId, object::UploadMode, units::millis};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The settings that [`Client::set_namespace`] changes. All but the quota need a namespace of objects.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[must_use]
pub struct NamespaceChange {
    // `None` leaves a setting as it is, and `Some(None)` removes a limit.
    quota_bytes: Option<Option<u64>>,
    upload: Option<UploadMode>,
    hold: Option<Option<Duration>>,
    upload_rate: Option<Option<u64>>,
    upload_parts: Option<u32>,
    revalidate_after: Option<Duration>,
    overwrite: Option<bool>,
}

impl NamespaceChange {
    /// Changes nothing.
    pub fn new() -> Self {
        Self::default()
    }

    /// Sets or removes the quota. One below the present usage takes effect with the next put.
    pub const fn quota_bytes(mut self, quota_bytes: Option<u64>) -> Self {
        self.quota_bytes = Some(quota_bytes);
        self
    }

    /// Sets the default upload mode of later puts.
    pub const fn upload(mut self, upload: UploadMode) -> Self {
        self.upload = Some(upload);
        self
    }

    /// Sets or removes the default TTL of later puts.
    pub const fn ttl(mut self, ttl: Option<Duration>) -> Self {
        self.hold = Some(ttl);
        self
    }

    /// Sets or removes the limit of what one node uploads per second, also for running uploads.
    pub const fn upload_rate(mut self, bytes_per_second: Option<u64>) -> Self {
        self.upload_rate = Some(bytes_per_second);
        self
    }

    /// Sets the number of parts that one node uploads at once.
    pub const fn upload_parts(mut self, parts: u32) -> Self {
        self.upload_parts = Some(parts);
        self
    }

    /// Sets how long a node relies on the origin's metadata.
    pub const fn revalidate_after(mut self, period: Duration) -> Self {
        self.revalidate_after = Some(period);
        self
    }

    /// Sets whether later puts may replace objects; see [`ObjectsSpec::overwrite`](crate::ObjectsSpec::overwrite).
    pub const fn overwrite(mut self, overwrite: bool) -> Self {
        self.overwrite = Some(overwrite);
        self
    }

    /// The request, without its IDs. On the wire a zero removes a limit, so a limit of zero is refused here.
    fn request(&self) -> Result<v1::SetNamespaceRequest, NamespaceError> {
        let limit = |field: &str, limit: Option<Option<u64>>| match limit {
            Some(Some(0)) => Err(NamespaceError::Invalid {
                field: field.into(),
                expected: "above 0, or none".into(),
                found: "0".into(),
            }),
            _ => Ok(limit.map(Option::unwrap_or_default)),
        };
        Ok(v1::SetNamespaceRequest {
            quota_bytes: limit("the quota", self.quota_bytes)?,
            upload: self.upload.map(v1::UploadMode::from).unwrap_or_default().into(),
            hold_ms: limit("the hold in ms", self.hold.map(|hold| hold.map(millis)))?,
            upload_bytes_per_second: limit("the upload rate", self.upload_rate)?,
            upload_parts: self.upload_parts,
            revalidate_after_ms: self.revalidate_after.map(millis),
            overwrite: self.overwrite,
            ..Default::default()
        })
    }
}

/// What [`Client::clear_namespace`] and [`Client::delete_namespace`] may do with objects that the origin lacks.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub enum Unuploaded {
    /// Fail with [`NamespaceError::NotUploaded`].
    #[default]
    Refuse,
    /// Drop them, and abort their uploads.
    Drop,
}

impl Client {
    /// Changes the settings of a namespace, and returns them. They also apply to open handles, which still show the
    /// old ones and check a put's options against those.
    ///
    /// # Errors
    /// [`NamespaceError::Invalid`]; [`CallError::UnknownNamespace`] inside [`NamespaceError::Call`].
    pub async fn set_namespace(&self, name: &str, change: NamespaceChange) -> Result<NamespaceInfo, NamespaceError> {
        let session = self.session();
        let work = async {
            let message = change.request()?;
            let deadline = session.deadline()?;
            let namespace = confirmed(session, name, deadline).await?.id.0;
            let make = |request| v1::SetNamespaceRequest { request: Some(request), namespace, ..message };
            let sent =
                session.control.command(DIRECTORY, Duplicate::Harmful, |id| rpc::set_namespace(&make(id)), deadline);
            session.control.record_reply(DIRECTORY, sent.await.map_err(refused)?.applied_ms, None);
            confirmed(session, name, deadline).await
        };
        calls::call(session, "set_namespace", Box::pin(work)).await
    }

    /// Drops all values or objects from the cluster, and returns their number. The origin keeps its objects, so reads
    /// still find those. A concurrent put may survive. The timeout limits each batch.
    ///
    /// # Errors
    /// [`NamespaceError::NotUploaded`], before anything is dropped unless a concurrent put is the cause;
    /// [`NamespaceError::Pending`]; otherwise as for [`set_namespace`](Self::set_namespace). A repeat completes a
    /// clear that has failed midway.
    pub async fn clear_namespace(&self, name: &str, unuploaded: Unuploaded) -> Result<u64, NamespaceError> {
        let session = self.session();
        let drop_unuploaded = unuploaded == Unuploaded::Drop;
        let work = async {
            let namespace = confirmed(session, name, session.deadline()?).await?.id;
            let v1::Leftovers { unuploaded: objects, heads, .. } =
                clear_progress(session, namespace, session.deadline()?).await?;
            if objects > 0 && !drop_unuploaded {
                return Err(NamespaceError::NotUploaded { name: name.to_owned(), objects });
            }
            if heads > 0 {
                remove_heads(session, namespace).await?;
            }
            let shards = (1..=session.control.shards()).map(|it| clear_shard(session, it, namespace, drop_unuploaded));
            let cleared = try_join_all(shards).await;
            self.forget_descriptors(namespace);
            let (dropped, kept) = cleared?
                .into_iter()
                .fold((0, 0), |(all_dropped, all_kept), (dropped, kept)| (all_dropped + dropped, all_kept + kept));
            if kept > 0 {
                return Err(NamespaceError::NotUploaded { name: name.to_owned(), objects: kept });
            }
            let mut wait = Wait::new(name, session.deadline()?);
            loop {
                let leftovers = clear_progress(session, namespace, wait.deadline).await;
                let leftovers = leftovers.map_err(|error| wait.failed(error))?;
                if leftovers.unsettled == 0 {
                    return Ok(dropped);
                }
                wait.pause(Some(leftovers)).await?;
            }
        };
        calls::call(session, "clear_namespace", Box::pin(work)).await
    }

    /// Deletes a namespace with all its values or objects, and returns its ID once its name is free. The origin keeps
    /// its objects, but earlier deletes of objects are finished there. Open handles fail with
    /// [`CallError::NamespaceDeleted`], at the latest when their leases end.
    ///
    /// # Errors
    /// [`NamespaceError::NotUploaded`], after which the namespace is unchanged; [`NamespaceError::Pending`], after
    /// which the cluster finishes the delete by itself; otherwise as for [`set_namespace`](Self::set_namespace).
    pub async fn delete_namespace(&self, name: &str, unuploaded: Unuploaded) -> Result<NamespaceId, NamespaceError> {
        calls::call(self.session(), "delete_namespace", Box::pin(self.remove(name, unuploaded, false))).await
    }

    /// Like [`delete_namespace`](Self::delete_namespace), for an origin that is gone for good. Also ends a delete that
    /// waits for it. Deleted objects and the parts of unfinished uploads may stay in the origin.
    ///
    /// # Errors
    /// As for [`delete_namespace`](Self::delete_namespace).
    pub async fn abandon_namespace(&self, name: &str, unuploaded: Unuploaded) -> Result<NamespaceId, NamespaceError> {
        calls::call(self.session(), "abandon_namespace", Box::pin(self.remove(name, unuploaded, true))).await
    }

    #[boxed]
    async fn remove(
        &self,
        name: &str,
        unuploaded: Unuploaded,
        abandon_origin: bool,
    ) -> Result<NamespaceId, NamespaceError> {
        let session = self.session();
        let mut wait = Wait::new(name, session.deadline()?);
        let namespace = begin_delete(session, name, unuploaded, abandon_origin, wait.deadline).await?;
        loop {
            let reply = delete_progress(session, namespace, wait.deadline).await.map_err(|error| wait.failed(error))?;
            let phase = reply.phase();
            let leftovers = reply.leftovers.unwrap_or_default();
            if matches!(phase, Phase::Purging | Phase::Gone) {
                session.control.view().write().remove_namespace(namespace);
                self.forget_descriptors(namespace);
            }
            match phase {
                Phase::Gone => return Ok(namespace),
                Phase::InUse if leftovers.unuploaded > 0 => {
                    return Err(NamespaceError::NotUploaded { name: name.to_owned(), objects: leftovers.unuploaded });
                }
                // The uploads that called the delete off have ended since.
                Phase::InUse => {
                    wait.pause(None).await?;
                    begin_delete(session, name, unuploaded, abandon_origin, wait.deadline).await?;
                }
                Phase::Closing => wait.pause(None).await?,
                Phase::Purging => wait.pause(Some(leftovers)).await?,
                Phase::Unspecified => return Err(untrusted("the reply has an unknown phase").into()),
            }
        }
    }

    fn forget_descriptors(&self, namespace: NamespaceId) {
        self.shared.cache.lock().invalidate_namespace(namespace, self.session().options.clock.boot());
    }
}

/// Paces the polls for the end of a clear or delete.
struct Wait<'a> {
    name: &'a str,
    began: Instant,
    deadline: Instant,
    /// What the last poll found, if the cluster is certain to finish the work.
    last: Option<v1::Leftovers>,
}

impl<'a> Wait<'a> {
    fn new(name: &'a str, deadline: Instant) -> Self {
        Self { name, began: Instant::now(), deadline, last: None }
    }

    async fn pause(&mut self, found: Option<v1::Leftovers>) -> Result<(), NamespaceError> {
        self.last = found;
        let pause = poll_pause(self.began.elapsed());
        if Instant::now() + pause >= self.deadline {
            let why = "the shards have not yet shown whether all objects are uploaded".to_owned();
            return Err(self.failed(CallError::Indeterminate { why }.into()));
        }
        sleep(pause).await;
        Ok(())
    }

    /// The error with which the wait ends after `error`.
    fn failed(&self, error: NamespaceError) -> NamespaceError {
        let Some(v1::Leftovers { unsettled, detail, .. }) = self.last.clone() else { return error };
        NamespaceError::Pending { name: self.name.to_owned(), unsettled, detail }
    }
}

/// The namespace that has this name now.
async fn confirmed(session: &Session, name: &str, deadline: Instant) -> Result<NamespaceInfo, NamespaceError> {
    session.check_allowed(name)?;
    session.control.describe_confirmed(deadline).await?;
    let found = session.control.view().read().namespace(name).cloned();
    Ok(found.ok_or_else(|| CallError::UnknownNamespace { what: name.to_owned() })?)
}

async fn begin_delete(
    session: &Session,
    name: &str,
    unuploaded: Unuploaded,
    abandon_origin: bool,
    deadline: Instant,
) -> Result<NamespaceId, NamespaceError> {
    let drop_unuploaded = unuploaded == Unuploaded::Drop;
    let make = |request| v1::DeleteNamespaceRequest {
        request: Some(request),
        name: name.to_owned(),
        drop_unuploaded,
        abandon_origin,
    };
    let sent = session.control.command(DIRECTORY, Duplicate::Harmful, |id| rpc::delete_namespace(&make(id)), deadline);
    let reply = sent.await.map_err(refused)?;
    session.control.record_reply(DIRECTORY, reply.applied_ms, None);
    Ok(NamespaceId(reply.namespace))
}

async fn delete_progress(
    session: &Session,
    namespace: NamespaceId,
    deadline: Instant,
) -> Result<v1::DeleteProgressReply, NamespaceError> {
    let request = v1::DeleteProgressRequest { namespace: namespace.0 };
    Ok(session.control.call_leader(DIRECTORY, rpc::delete_progress(&request), deadline).await?)
}

/// The leftovers of all shards.
#[boxed]
async fn clear_progress(
    session: &Session,
    namespace: NamespaceId,
    deadline: Instant,
) -> Result<v1::Leftovers, NamespaceError> {
    let seen = session.control.view().read().seen();
    let of_shard = |shard| async move {
        let request = v1::ClearProgressRequest { shard, namespace: namespace.0, seen };
        session.control.call_leader(shard, rpc::clear_progress(&request), deadline).await
    };
    let mut total = v1::Leftovers::default();
    for shard in try_join_all((1..=session.control.shards()).map(of_shard)).await.map_err(refused)? {
        total.unuploaded += shard.unuploaded;
        total.unsettled += shard.unsettled;
        total.heads = total.heads.max(shard.heads);
    }
    Ok(total)
}

/// Removes the heads of all models, whose values are about to go. One that changes meanwhile stays.
#[boxed]
async fn remove_heads(session: &Session, NamespaceId(namespace): NamespaceId) -> Result<(), NamespaceError> {
    let list = rpc::list_heads(&v1::ListHeadsRequest { namespace });
    for head in session.control.call_leader(DIRECTORY, list, session.deadline()?).await?.heads {
        let v1::Head { name, revision: expected, write_format, .. } = head;
        let request = v1::SwapHeadRequest { namespace, name, expected, write_format, ..Default::default() };
        session.control.call_leader(DIRECTORY, rpc::swap_head(&request), session.deadline()?).await?;
    }
    Ok(())
}

/// Makes one pass over a shard. Returns the numbers of dropped and of kept keys.
#[boxed]
async fn clear_shard(
    session: &Session,
    shard: u32,
    namespace: NamespaceId,
    drop_unuploaded: bool,
) -> Result<(u64, u64), NamespaceError> {
    let mut dropped = 0;
    let mut kept = 0;
    let mut after = Bytes::new();
    loop {
        let make = |request| v1::ClearNamespaceRequest {
            shard,
            request: Some(request),
            namespace: namespace.0,
            after: after.clone(),
            drop_unuploaded,
        };
        let deadline = session.deadline()?;
        let sent = session.control.command(shard, Duplicate::Harmless, |id| rpc::clear_namespace(&make(id)), deadline);
        let reply = sent.await.map_err(refused)?;
        session.control.record_reply(shard, reply.applied_ms, None);
        dropped += reply.dropped;
        kept += reply.kept;
        if reply.after.is_empty() {
            return Ok((dropped, kept));
        }
        if reply.after <= after {
            return Err(untrusted("a batch of a clear ends before its start").into());
        }
        after = reply.after;
    }
}

fn refused(error: CallError) -> NamespaceError {
    let CallError::Refused(refusal) = error else { return error.into() };
    match *refusal {
        _ if Cause::of(&refusal) == Cause::StateVersion => NamespaceError::UpgradeUnfinished,
        Refusal::Malformed(it) => NamespaceError::Invalid { field: it.field, expected: it.expected, found: it.found },
        other => CallError::Refused(Box::new(other)).into(),
    }
}

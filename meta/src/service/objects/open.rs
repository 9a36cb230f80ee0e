//! `OpenObject`: validates a put, checks its key, and starts its session.
//!
//! This file reads the shard, asks the origin and proposes. `key_check.rs` decides what the origin's answers mean.

use super::{
    ObjectsService,
    key_check::{KeyCheck, Listing, Verdict, not_checked},
    keys,
    markers::announced,
    overwrite,
    records::info,
    refused,
};
use crate::{
    datanodes::holders::reply_deadline,
    objects::Access,
    service::validate::{check_version, copies, request_id},
    shard::HostedShard,
};
use quarry_meta_state::{
    Shard,
    shard::objects::{Condition, ExtraTerms, ObjectCommand, ObjectId, ObjectRefusal, ObjectTerms},
};
use quarry_proto::{
    convert::required,
    objects,
    refusal::Refusal,
    v1::{self, open_object_reply::Outcome as Opened},
};
use quarry_trust::Caller;
use quarry_wire::{
    object::{CONTENT_TYPE_BYTES_MAX, ObjectPolicy, SESSION_TTL, UploadMode, is_content_type},
    units::{LogTime, millis},
};
use tokio::time::Instant;

impl ObjectsService {
    pub(super) fn open_object(
        &self,
        request: v1::OpenObjectRequest,
        caller: Caller,
        deadline: Instant,
    ) -> impl Future<Output = Result<v1::OpenObjectReply, Refusal>> {
        self.open(request, caller, Listing::Unknown, deadline)
    }

    /// Opens one object, alone or as an item of a batch.
    pub(super) async fn open(
        &self,
        mut request: v1::OpenObjectRequest,
        caller: Caller,
        listing: Listing,
        deadline: Instant,
    ) -> Result<v1::OpenObjectReply, Refusal> {
        let (shard, object) = self.session(required("session", request.session.take())?, &caller, "OpenObject")?;
        let request_id = request_id(request.request, 0)?;
        check_version(object.version.clock, self.config.wall.agreed_ms(), None)?;
        let (_, policy) = self.enter(shard.id.0, object.namespace, request.seen, deadline).await?;

        let mut extra = extra_terms(&request)?;
        let overwrites = self.groups.directory.read(|directory| directory.overwrites(object.namespace));
        extra.overwrite = overwrite::requested(&request, overwrites)?;
        let is_plain = extra == ExtraTerms::default();
        let needs_check = request.needs_check;
        let mut terms = keys::admit(&object.key, object_terms(request, &policy)?, extra.multipart, &policy)?;

        let check = KeyCheck { requested: extra.overwrite, upload: terms.upload, needs_check, listing };
        let (overwrite, unchecked) = match self.check_key(shard, &object, &check, deadline).await? {
            Verdict::Passed(overwrite) => (overwrite, false),
            Verdict::Unchecked(overwrite) => (overwrite, true),
            Verdict::Reply(outcome) => return Ok(open_reply(*outcome, shard.hosted.read(Shard::log_time))),
        };
        extra.overwrite = overwrite;
        // The outage or a conflict may outlast any hold, and the journals have the only copy until the upload.
        if unchecked {
            terms.hold = None;
        }

        let opened = object.clone();
        let command = if is_plain {
            ObjectCommand::Open { request: request_id, object, terms }
        } else {
            ObjectCommand::OpenWith { request: request_id, object, terms, extra }
        };
        let done = shard.propose_object(command, deadline).await?;

        // The shard has checked the key again, because another put may have been published meanwhile.
        let (outcome, unchecked) = match done.outcome {
            Ok(_) => match Box::pin(self.confirm_found(shard, &opened, deadline)).await? {
                None => (Opened::TtlMs(millis(SESSION_TTL)), unchecked),
                Some(refusal) => (refusal, false),
            },
            Err(ObjectRefusal::VersionMismatch(found)) => (Opened::Mismatch(overwrite::mismatch(found)), false),
            Err(ObjectRefusal::Exists(record)) => (Opened::Exists(info(&shard.objects, &record, done.at)), false),
            Err(refusal) => return Err(refused(refusal, done.at)),
        };
        Ok(v1::OpenObjectReply { unchecked, ..open_reply(outcome, done.at) })
    }

    /// Checks the key in the shard, and then in the origin.
    async fn check_key(
        &self,
        shard: &HostedShard,
        object: &ObjectId,
        check: &KeyCheck,
        deadline: Instant,
    ) -> Result<Verdict, Refusal> {
        // An object without pages exists only in the origin. If it has vanished there, the recheck frees its key.
        if let Some(record) = shard.hosted.read(|state| state.object(object.namespace, &object.key).cloned())
            && check.needs_free_key()
            && !record.has_pages()
            && let Some(failure) = Box::pin(self.recheck(shard, &record, deadline)).await?
            && check.ends_at_failed_recheck(failure.cause)
        {
            return not_checked(failure).map(Verdict::reply);
        }

        // This object cannot clash in the origin, and the shard checks the key when it applies the open.
        if check.upload == UploadMode::Never {
            return Ok(Verdict::Passed(check.requested));
        }

        // The shard comes first, because its answer may spare the request to the origin.
        let read = |state: &Shard, now| {
            let record = state.object(object.namespace, &object.key).cloned();
            let outcome = match state.admit_put(object, check.upload, check.terms(record.as_deref())) {
                Err(ObjectRefusal::Exists(record)) => Some(Opened::Exists(info(&shard.objects, &record, now))),
                Err(ObjectRefusal::VersionMismatch(found)) => Some(Opened::Mismatch(overwrite::mismatch(found))),
                // An earlier attempt of this call has opened the session, perhaps unchecked. Its terms must stay.
                _ => state.session_end(object).map(|end| Opened::TtlMs(millis(end.since(now)))),
            };
            (record, outcome)
        };
        let (record, outcome) = shard.hosted.read_linearized(deadline, read).await?;
        if let Some(outcome) = outcome {
            let is_open = matches!(outcome, Opened::TtlMs(_));
            let refusal = if is_open { Box::pin(self.confirm_found(shard, object, deadline)).await? } else { None };
            return Ok(Verdict::reply(refusal.unwrap_or(outcome)));
        }

        // The origin may have an object that the shard does not know.
        if let Some(verdict) = check.without_head(record.as_deref()) {
            return Ok(verdict);
        }
        match self.origins.head(object, Access::Write, reply_deadline(deadline)).await {
            Ok((_, reply)) => Ok(check.after_head(record.as_deref(), reply.object)),
            Err(failure) => {
                let failure = failure.excused_if(self.origins.proven.contains(object.namespace));
                check.after_failed_head(record.as_deref(), object.version, failure)
            }
        }
    }

    /// Repeats the HEAD for an open session that expects a version which only the origin has. The shard notices a
    /// delete only from the open on. Returns the reply if the put must not go on.
    async fn confirm_found(
        &self,
        shard: &HostedShard,
        object: &ObjectId,
        deadline: Instant,
    ) -> Result<Option<Opened>, Refusal> {
        let terms = shard.hosted.read(|state: &Shard| state.session_overwrite(object));
        if !terms.is_some_and(|it| matches!(it.condition, Condition::Found(_))) {
            return Ok(None);
        }

        let refusal = match self.origins.head(object, Access::Read, reply_deadline(deadline)).await {
            Ok((_, reply)) => overwrite::after_head(terms, None, reply.object).err(),
            // The client repeats the call, which finds the session open and gets here again.
            Err(failure) => return not_checked(failure).map(Some),
        };
        if refusal.is_some() {
            drop(shard.propose_object(ObjectCommand::Abort(object.clone()), deadline).await?);
        }
        Ok(refusal.map(|reply| *reply))
    }
}

const fn open_reply(outcome: Opened, applied_at: LogTime) -> v1::OpenObjectReply {
    v1::OpenObjectReply { outcome: Some(outcome), applied_ms: applied_at.0, unchecked: false }
}

/// Validates the options of a put and fills in the namespace's defaults.
fn object_terms(request: v1::OpenObjectRequest, policy: &ObjectPolicy) -> Result<ObjectTerms, Refusal> {
    let upload = objects::upload_mode(request.upload)?.unwrap_or(policy.upload);
    if policy.origin.is_none() && upload != UploadMode::Never {
        return Err(Refusal::malformed("upload", "never, as the namespace has no origin", "another mode"));
    }
    let content_type = request.content_type;
    if !is_content_type(&content_type) {
        let expected =
            format_args!("at most {CONTENT_TYPE_BYTES_MAX} printable ASCII characters, without outer spaces");
        return Err(Refusal::malformed("content_type", expected, format_args!("{:?}", format!("{content_type:.64}"))));
    }
    let hold = objects::hold(request.hold_ms)?.or(policy.hold);
    Ok(ObjectTerms { upload, hold, copies: copies(request.copies)?, content_type })
}

/// Validates the options that a plain put lacks.
fn extra_terms(request: &v1::OpenObjectRequest) -> Result<ExtraTerms, Refusal> {
    let metadata = objects::metadata(&request.metadata)?;
    Ok(ExtraTerms { multipart: request.multipart, metadata, named: announced(request)?, overwrite: None })
}

//! `OpenObject`, `RenewObject`, `AbortObject` and `PublishObject`: the session of one put.
//!
//! The open checks the key in the shard, and by a HEAD in the origin. If the origin is unavailable and the client
//! allows it, the put goes on *unchecked*, and its upload finds any conflict later.

use super::{
    ObjectsService, keys,
    markers::announced,
    overwrite,
    records::{info, require_feature, supports},
    refused,
};
use crate::{
    calls::refusals::{self, unexpected_outcome},
    datanodes::holders::reply_deadline,
    objects::{Cause, OriginError},
    replica::proposer::AppliedCommand,
    service::validate::{check_not_deleted, check_version, copies, request_id},
    shard::{HostedShard, objects::ObjectWork},
};
use quarry_meta_state::{
    Feature, Shard,
    shard::objects::{
        Condition, ExtraTerms, ObjectCommand, ObjectId, ObjectOutcome, ObjectRefusal, ObjectResult, ObjectTerms,
        Overwrite,
    },
};
use quarry_proto::{
    convert::required,
    objects,
    refusal::Refusal,
    v1::{self, open_object_reply::Outcome as Opened, origin_failure::Kind, publish_object_reply as published},
};
use quarry_trust::Caller;
use quarry_wire::{
    ids::{NamespaceId, ShardId},
    object::{CONTENT_TYPE_BYTES_MAX, ObjectPolicy, SESSION_TTL, UploadMode, is_content_type},
    units::millis,
    version::Version,
};
use tokio::time::Instant;

/// How a put's key is checked in the origin.
#[derive(Clone, Copy)]
struct OriginCheck {
    /// The put fails if the origin is unavailable.
    needs_check: bool,
    /// The origin has lacked the key during this call.
    is_absent: bool,
}

/// The result of checking a put's key.
pub(super) enum KeyCheck {
    Passed,
    /// The shard does not know the key, and the origin is unavailable. The upload will find any clash.
    Unanswered,
    /// The call ends without a new session.
    Reply(Box<Opened>),
}

impl KeyCheck {
    fn reply(outcome: Opened) -> Self {
        Self::Reply(Box::new(outcome))
    }
}

impl ObjectsService {
    /// `is_absent` is set if the origin has lacked the key during this call.
    pub(crate) async fn open(
        &self,
        mut request: v1::OpenObjectRequest,
        caller: Caller,
        is_absent: bool,
        deadline: Instant,
    ) -> Result<v1::OpenObjectReply, Refusal> {
        let (shard, object) = self.session(required("session", request.session.take())?, &caller, "OpenObject")?;
        let request_id = request_id(request.request, 0)?;
        check_version(object.version.clock, self.config.wall.agreed_ms(), None)?;
        let (_, policy) = self.enter(shard.id.0, object.namespace, request.seen, deadline).await?;
        let origin = OriginCheck { needs_check: request.needs_check, is_absent };
        let mut extra = extra_terms(&request)?;
        let overwrites = self.groups.directory.read(|directory| directory.overwrites(object.namespace));
        extra.overwrite = overwrite::requested(&request, overwrites)?;
        let is_plain = extra == ExtraTerms::default();
        if !is_plain {
            require_feature(&shard.hosted, Feature::ObjectExtras, "put an object with these options")?;
        }
        let mut terms = keys::admit(&object.key, object_terms(request, &policy)?, extra.multipart, &policy)?;
        let unchecked =
            match self.check_key(shard, &object, terms.upload, &mut extra.overwrite, origin, deadline).await? {
                KeyCheck::Passed => false,
                KeyCheck::Unanswered => true,
                KeyCheck::Reply(outcome) => {
                    let applied_ms = shard.hosted.read(Shard::log_time).0;
                    return Ok(v1::OpenObjectReply {
                        outcome: Some(*outcome),
                        applied_ms,
                        unchecked: false,
                        knows_options: true,
                    });
                }
            };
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
        let (outcome, unchecked) = match done.outcome {
            Ok(_) => match Box::pin(self.confirm_found(shard, &opened, deadline)).await? {
                None => (Opened::TtlMs(millis(SESSION_TTL)), unchecked),
                Some(refusal) => (refusal, false),
            },
            Err(ObjectRefusal::VersionMismatch(found)) => (Opened::Mismatch(overwrite::mismatch(found)), false),
            Err(ObjectRefusal::Exists(record)) => (Opened::Exists(info(&shard.objects, &record, done.at)), false),
            Err(refusal) => return Err(refused(refusal, done.at)),
        };
        Ok(v1::OpenObjectReply { outcome: Some(outcome), applied_ms: done.at.0, unchecked, knows_options: true })
    }

    /// Checks the key in the shard and then in the origin, and adds what it finds there to `replace`.
    async fn check_key(
        &self,
        shard: &HostedShard,
        object: &ObjectId,
        upload: UploadMode,
        replace: &mut Option<Overwrite>,
        OriginCheck { needs_check, is_absent }: OriginCheck,
        deadline: Instant,
    ) -> Result<KeyCheck, Refusal> {
        let known = shard.hosted.read(|state| state.object(object.namespace, &object.key).cloned());
        let needs_free_key = replace.is_none_or(|it| it.condition == Condition::Absent);
        // An object without pages exists only in the origin. If it has vanished there, the recheck frees its key.
        if let Some(record) = known.filter(|record| needs_free_key && !record.has_pages())
            && let Some(failure) = Box::pin(self.recheck(shard, &record, deadline)).await?
            && needs_check
            && matches!(failure.cause, Cause::Origin(Kind::Unavailable) | Cause::Unreachable)
        {
            return not_checked(failure);
        }
        if upload == UploadMode::Never {
            return Ok(KeyCheck::Passed);
        }
        let asked = *replace;
        let read = |state: &Shard, now| {
            let record = state.object(object.namespace, &object.key).cloned();
            let terms = if record.is_none() { asked.map(overwrite::expecting_origin) } else { asked };
            let outcome = match state.admit_put(object, upload, terms) {
                Err(ObjectRefusal::Exists(record)) => Some(Opened::Exists(info(&shard.objects, &record, now))),
                Err(ObjectRefusal::VersionMismatch(found)) => Some(Opened::Mismatch(overwrite::mismatch(found))),
                // An earlier attempt of this call has opened the session, perhaps unchecked. Its terms must stay.
                _ => state.session_end(object).map(|end| Opened::TtlMs(millis(end.since(now)))),
            };
            (record, terms, outcome)
        };
        let (record, terms, outcome) = shard.hosted.read_linearized(deadline, read).await?;
        if let Some(outcome) = outcome {
            let is_open = matches!(outcome, Opened::TtlMs(_));
            let refusal = if is_open { Box::pin(self.confirm_found(shard, object, deadline)).await? } else { None };
            return Ok(KeyCheck::reply(refusal.unwrap_or(outcome)));
        }
        if is_absent && record.is_none() && overwrite::after_head(terms, None, None).is_ok() {
            *replace = terms;
            return Ok(KeyCheck::Passed);
        }
        let head = self.origins.head(object, true, reply_deadline(deadline)).await;
        match head.map_err(|failure| failure.excused_if(self.origins.proven.contains(object.namespace))) {
            Ok((_, reply)) => Ok(match overwrite::after_head(terms, record.as_deref(), reply.object) {
                Ok(checked) => {
                    *replace = checked;
                    KeyCheck::Passed
                }
                Err(outcome) => KeyCheck::Reply(outcome),
            }),
            Err(failure) if failure.cause == Cause::Origin(Kind::Unavailable) && !needs_check => {
                *replace = terms.and_then(|it| overwrite::unchecked(it, object.version));
                let needs_origin = terms.is_some() && replace.is_none();
                if needs_origin { not_checked(failure) } else { Ok(KeyCheck::Unanswered) }
            }
            Err(failure) => not_checked(failure),
        }
    }

    pub(crate) async fn renew(
        &self,
        session: v1::ObjectSession,
        caller: Caller,
        deadline: Instant,
    ) -> Result<v1::RenewObjectReply, Refusal> {
        let (shard, object) = self.session(session, &caller, "RenewObject")?;
        let done = propose_for_session(shard, object.namespace, ObjectCommand::Renew(object), deadline).await?;
        match done.outcome {
            Ok(_) => Ok(v1::RenewObjectReply { ttl_ms: millis(SESSION_TTL) }),
            Err(ObjectRefusal::Ended) => Ok(v1::RenewObjectReply { ttl_ms: 0 }),
            Err(refusal) => Err(refused(refusal, done.at)),
        }
    }

    pub(crate) async fn abort(
        &self,
        session: v1::ObjectSession,
        caller: Caller,
        deadline: Instant,
    ) -> Result<v1::AbortObjectReply, Refusal> {
        let (shard, object) = self.session(session, &caller, "AbortObject")?;
        let done = propose_for_session(shard, object.namespace, ObjectCommand::Abort(object), deadline).await?;
        match done.outcome {
            Ok(_) | Err(ObjectRefusal::Ended) => Ok(v1::AbortObjectReply {}),
            Err(refusal) => Err(refused(refusal, done.at)),
        }
    }

    pub(crate) async fn publish(
        &self,
        v1::PublishObjectRequest { session, length, checksum, digests }: v1::PublishObjectRequest,
        caller: Caller,
        deadline: Instant,
    ) -> Result<v1::PublishObjectReply, Refusal> {
        let (shard, object) = self.session(required("session", session)?, &caller, "PublishObject")?;
        objects::layout(length)?;
        if object.key.is_folder() && length > 0 {
            return Err(keys::folder_with_bytes());
        }
        let digests = objects::digests(&digests)?;
        overwrite::yield_to_upload(&shard.hosted, &object, deadline).await;
        let namespace = object.namespace;
        let command = if !digests.is_empty() && supports(&shard.hosted, Feature::Digests, deadline).await? {
            ObjectCommand::PublishWith { object, length, checksum, digests }
        } else {
            ObjectCommand::Publish { object, length, checksum }
        };
        let done = propose_for_session(shard, namespace, command, deadline).await?;
        publish_reply(&shard.objects, done)
    }

    /// Parses a session of the caller, in a shard that this node leads.
    pub(super) fn session(
        &self,
        session: v1::ObjectSession,
        caller: &Caller,
        method: &str,
    ) -> Result<(&HostedShard, ObjectId), Refusal> {
        let (shard, object) = self.own_session(session, caller, method)?;
        shard.hosted.leads()?;
        keys::check_version(&shard.hosted, &object.key)?;
        shard.check_history(object.namespace)?;
        self.groups.directory.read(|directory| check_not_deleted(directory, object.namespace))?;
        Ok((shard, object))
    }

    /// Parses a session of the caller.
    pub(super) fn own_session(
        &self,
        session: v1::ObjectSession,
        caller: &Caller,
        method: &str,
    ) -> Result<(&HostedShard, ObjectId), Refusal> {
        let version = Version::try_from(required("version", session.version)?)?;
        caller.is_writer(version.writer, method)?;
        let shard = self.groups.shard(ShardId(session.shard))?;
        let namespace = NamespaceId(session.namespace);
        let key = self.key(shard.id, namespace, &session.key)?;
        Ok((shard, ObjectId { namespace, key, version }))
    }
}

/// Converts the result of a publish or a completion.
pub(super) fn publish_reply(
    work: &ObjectWork,
    done: AppliedCommand<ObjectResult>,
) -> Result<v1::PublishObjectReply, Refusal> {
    use published::Outcome;
    let outcome = match done.outcome {
        Ok(ObjectOutcome::Published(record)) => {
            let due = if record.due_at.is_some() { Some(record.id.clone()) } else { None };
            work.request(due);
            Outcome::Published(info(work, &record, done.at))
        }
        Ok(other) => return Err(unexpected_outcome(&other)),
        Err(ObjectRefusal::Exists(record)) => Outcome::Exists(info(work, &record, done.at)),
        Err(ObjectRefusal::VersionMismatch(found)) => Outcome::Mismatch(overwrite::mismatch(found)),
        Err(ObjectRefusal::Ended) => Outcome::Ended(published::Ended {}),
        Err(ObjectRefusal::WrongPage(number)) => Outcome::WrongPage(number),
        Err(ObjectRefusal::UnconfirmedPage(number)) => Outcome::UnconfirmedPage(number),
        Err(ObjectRefusal::WrongChecksum { found }) => Outcome::WrongChecksum(published::WrongChecksum { found }),
        Err(refusal) => return Err(refused(refusal, done.at)),
    };
    Ok(v1::PublishObjectReply { outcome: Some(outcome), applied_ms: done.at.0 })
}

/// Ends an open whose HEAD has failed.
pub(super) fn not_checked(OriginError { cause, why }: OriginError) -> Result<KeyCheck, Refusal> {
    match cause {
        Cause::Origin(kind) => Ok(KeyCheck::reply(Opened::OriginFailure(v1::OriginFailure { kind: kind.into(), why }))),
        _ => Err(refusals::not_ready(format!("the origin was not checked: {why:.500}"), refusals::RETRY)),
    }
}

/// Proposes a command for an existing session. A shard without objects has none, and must keep its state version.
pub(super) async fn propose_for_session(
    shard: &HostedShard,
    namespace: NamespaceId,
    command: ObjectCommand,
    deadline: Instant,
) -> Result<AppliedCommand<ObjectResult>, Refusal> {
    if !shard.hosted.read(|state| state.holds_objects(namespace)) {
        let read = |state: &Shard, _| if state.holds_objects(namespace) { None } else { Some(state.log_time()) };
        if let Some(at) = shard.hosted.read_linearized(deadline, read).await? {
            return Ok(AppliedCommand { at, outcome: Err(ObjectRefusal::Ended) });
        }
    }
    shard.propose_object(command, deadline).await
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

/// Validates the options of a put that need state version 9.
fn extra_terms(request: &v1::OpenObjectRequest) -> Result<ExtraTerms, Refusal> {
    let metadata = objects::metadata(&request.metadata)?;
    Ok(ExtraTerms { multipart: request.multipart, metadata, named: announced(request)?, overwrite: None })
}

//! `OpenObject`, `RenewObject`, `AbortObject` and `PublishObject`: the session of one put.

use super::{ObjectsService, records::info, refused};
use crate::{
    datanodes::holders::reply_deadline,
    groups::proposer::AppliedCommand,
    objects::{Cause, OriginError},
    service::{
        rpc::{self, unexpected_outcome},
        validate::{check_version, copies, request_id},
    },
    shard::HostedShard,
};
use quarry_meta_state::{
    Shard,
    shard::objects::{ObjectCommand, ObjectId, ObjectOutcome, ObjectRefusal, ObjectResult, ObjectTerms},
};
use quarry_proto::{
    convert::required,
    objects,
    refusal::Refusal,
    v1::{self, open_object_reply::Outcome as Opened, publish_object_reply as published},
};
use quarry_trust::Caller;
use quarry_wire::{
    ids::{NamespaceId, ShardId},
    object::{CONTENT_TYPE_BYTES_MAX, ObjectPolicy, SESSION_TTL, UploadMode, is_content_type},
    units::millis,
    version::Version,
};
use tokio::time::Instant;

impl ObjectsService {
    pub(crate) async fn open(
        &self,
        mut request: v1::OpenObjectRequest,
        caller: Caller,
        deadline: Instant,
    ) -> Result<v1::OpenObjectReply, Refusal> {
        let (shard, object) = self.session(required("session", request.session.take())?, &caller, "OpenObject")?;
        let request_id = request_id(request.request, 0)?;
        check_version(object.version.clock, self.config.wall.now_ms(), None)?;
        let (_, policy) = self.enter(shard.id.0, object.namespace, request.seen, deadline).await?;
        let terms = object_terms(request, &policy)?;
        if terms.upload != UploadMode::Never
            && let Some(outcome) = self.find_existing(shard, &object, deadline).await?
        {
            return Ok(v1::OpenObjectReply {
                outcome: Some(outcome),
                applied_ms: shard.hosted.read(Shard::log_time).0,
            });
        }
        let done = shard.propose_object(ObjectCommand::Open { request: request_id, object, terms }, deadline).await?;
        let outcome = match done.outcome {
            Ok(_) => Opened::TtlMs(millis(SESSION_TTL)),
            Err(ObjectRefusal::Exists(record)) => Opened::Exists(info(shard, &record, done.at)),
            Err(refusal) => return Err(refused(refusal, done.at)),
        };
        Ok(v1::OpenObjectReply { outcome: Some(outcome), applied_ms: done.at.0 })
    }

    /// Checks the key in the shard and then in the origin. Returns what prevents the put.
    async fn find_existing(
        &self,
        shard: &HostedShard,
        object: &ObjectId,
        deadline: Instant,
    ) -> Result<Option<Opened>, Refusal> {
        let read = |state: &Shard, now| {
            let known = state.object(object.namespace, &object.key).map(|record| info(shard, record, now));
            (known, state.session_end(object).is_some())
        };
        match shard.hosted.read_linearized(deadline, read).await? {
            (Some(known), _) => return Ok(Some(Opened::Exists(known))),
            // An earlier attempt of this call has passed the check.
            (None, true) => return Ok(None),
            (None, false) => {}
        }
        match self.origins.head(object, true, reply_deadline(deadline)).await {
            Ok((_, reply)) => Ok(reply.object.map(Opened::InOrigin)),
            Err(OriginError { cause: Cause::Origin(kind), why }) => {
                Ok(Some(Opened::OriginFailure(v1::OriginFailure { kind: kind.into(), why })))
            }
            Err(OriginError { why, .. }) => {
                Err(rpc::not_ready(format!("the origin was not checked: {why:.500}"), rpc::RETRY))
            }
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
        v1::PublishObjectRequest { session, length, checksum }: v1::PublishObjectRequest,
        caller: Caller,
        deadline: Instant,
    ) -> Result<v1::PublishObjectReply, Refusal> {
        use published::Outcome;
        let (shard, object) = self.session(required("session", session)?, &caller, "PublishObject")?;
        objects::layout(length)?;
        let namespace = object.namespace;
        let command = ObjectCommand::Publish { object, length, checksum };
        let done = propose_for_session(shard, namespace, command, deadline).await?;
        let outcome = match done.outcome {
            Ok(ObjectOutcome::Published(record)) => {
                shard.objects.request(record.due_at.map(|_| record.id.clone()));
                Outcome::Published(info(shard, &record, done.at))
            }
            Ok(other) => return Err(unexpected_outcome(&other)),
            Err(ObjectRefusal::Exists(record)) => Outcome::Exists(info(shard, &record, done.at)),
            Err(ObjectRefusal::Ended) => Outcome::Ended(published::Ended {}),
            Err(ObjectRefusal::WrongPage(number)) => Outcome::WrongPage(number),
            Err(ObjectRefusal::UnconfirmedPage(number)) => Outcome::UnconfirmedPage(number),
            Err(ObjectRefusal::WrongChecksum { found }) => Outcome::WrongChecksum(published::WrongChecksum { found }),
            Err(refusal) => return Err(refused(refusal, done.at)),
        };
        Ok(v1::PublishObjectReply { outcome: Some(outcome), applied_ms: done.at.0 })
    }

    /// Parses a session of the caller, in a shard that this node leads.
    fn session(
        &self,
        session: v1::ObjectSession,
        caller: &Caller,
        method: &str,
    ) -> Result<(&HostedShard, ObjectId), Refusal> {
        let version = Version::try_from(required("version", session.version)?)?;
        caller.is_writer(version.writer, method)?;
        let shard = self.groups.shard(ShardId(session.shard))?;
        let namespace = NamespaceId(session.namespace);
        let key = self.key(shard, namespace, &session.key)?;
        shard.hosted.leads()?;
        Ok((shard, ObjectId { namespace, key, version }))
    }
}

/// Proposes a command for an existing session. A shard without objects has none, and must keep its state version.
async fn propose_for_session(
    shard: &HostedShard,
    namespace: NamespaceId,
    command: ObjectCommand,
    deadline: Instant,
) -> Result<AppliedCommand<ObjectResult>, Refusal> {
    if !shard.hosted.read(|state| state.holds_objects(namespace)) {
        let read = |state: &Shard, _| (!state.holds_objects(namespace)).then(|| state.log_time());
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

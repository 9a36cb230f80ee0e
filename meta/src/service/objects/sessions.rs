//! `GrantPages`, `RenewObject`, `AbortObject` and `PublishObject`: the calls of a put after its open (`open.rs`).
//!
//! The open has started a *session*, in which the writer stores the object's pages. The session ends with the publish,
//! which makes the object visible, with an abort, or when the writer stops renewing it.

use super::{ObjectsService, keys, overwrite, records::info, refused};
use crate::{
    calls::refusals::unexpected_outcome,
    replica::proposer::AppliedCommand,
    service::{
        control::grant::{Contents, Waiter},
        validate::{check_not_deleted, terms},
    },
    shard::{HostedShard, objects::ObjectWork},
};
use quarry_meta_state::{
    Shard,
    shard::objects::{ObjectCommand, ObjectId, ObjectOutcome, ObjectRefusal, ObjectResult},
};
use quarry_proto::{
    convert::{self, required},
    objects,
    refusal::Refusal,
    v1::{self, publish_object_reply as published},
};
use quarry_sharing::Host;
use quarry_trust::Caller;
use quarry_wire::{
    ids::{NamespaceId, ShardId},
    limits::STREAMED_BYTES_MAX,
    object::SESSION_TTL,
    units::millis,
    version::Version,
};
use tokio::time::Instant;

/// The slot of a small page, which also holds its header, is smaller than this.
const SMALL_SLOT_BYTES_END: u64 = 2 * STREAMED_BYTES_MAX;

impl ObjectsService {
    pub(super) async fn grant_pages(
        &self,
        request: v1::GrantWithRequest,
        caller: Caller,
        host: Host,
        deadline: Instant,
    ) -> Result<v1::GrantReply, Refusal> {
        if request.hold_ms != 0 {
            return Err(Refusal::malformed("hold_ms", "0: the hold belongs to the object", request.hold_ms));
        }
        let mut terms = terms(&request)?;
        let waiter = Waiter::of(&request, host);
        let grant = required("grant", request.grant)?;
        caller.is_writer(convert::writer_id(&grant.writer)?, "GrantPages")?;
        let (shard, policy) = self.enter(grant.shard, NamespaceId(grant.namespace), grant.seen, deadline).await?;
        // Small pages stay in memory for their first read. The planner makes the grant bulk again if memory is half full.
        terms.bulk = u64::from(grant.slot_size) >= SMALL_SLOT_BYTES_END || !shard.admission.admits_speculative();

        // Without an origin no page awaits an upload, so the limit on such pages does not apply.
        let unuploaded_percent = if policy.origin.is_some() { Some(self.settings.unuploaded_percent) } else { None };
        self.allocator.grant(grant, terms, Contents::Pages { unuploaded_percent }, waiter, deadline).await
    }

    pub(super) async fn renew_object(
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

    pub(super) async fn abort_object(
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

    pub(super) async fn publish_object(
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
        let command = if digests.is_empty() {
            ObjectCommand::Publish { object, length, checksum }
        } else {
            ObjectCommand::PublishWith { object, length, checksum, digests }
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

/// Proposes a command for an existing session. A shard without objects has none, and the command would make it keep a catalog.
pub(super) async fn propose_for_session(
    shard: &HostedShard,
    namespace: NamespaceId,
    command: ObjectCommand,
    deadline: Instant,
) -> Result<AppliedCommand<ObjectResult>, Refusal> {
    if !shard.hosted.read(|state| state.holds_objects(namespace)) {
        // A new leader may not have applied all entries yet, so only a linearized read proves that there are none.
        let read = |state: &Shard, _| if state.holds_objects(namespace) { None } else { Some(state.log_time()) };
        if let Some(at) = shard.hosted.read_linearized(deadline, read).await? {
            return Ok(AppliedCommand { at, outcome: Err(ObjectRefusal::Ended) });
        }
    }
    shard.propose_object(command, deadline).await
}

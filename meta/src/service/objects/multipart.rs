//! The calls of a multipart upload after its `OpenObject`. Any writer may make them, not only the one that opened it.

use super::{ObjectsService, refused, sessions::publish_reply};
use crate::{
    groups::proposer::AppliedCommand,
    service::{
        rpc::{self, unexpected_outcome},
        validate::list_bounds,
    },
    shard::HostedShard,
};
use quarry_meta_state::{
    Shard,
    shard::objects::{
        Completion, Condition, MultipartStep, ObjectCommand, ObjectId, ObjectOutcome, ObjectRefusal, ObjectResult,
        OpenUpload, RecordedPart,
    },
};
use quarry_proto::{
    convert::required,
    objects,
    refusal::Refusal,
    v1::{self, end_part_reply as end, publish_object_reply::Outcome as Published},
};
use quarry_wire::{
    ids::NamespaceId,
    object::{OBJECT_BYTES_MAX, PAGE_PAYLOAD_BYTES, PARTS_MAX, PartPages},
    units::millis,
    version::Version,
};
use std::collections::BTreeMap;
use tokio::time::Instant;

impl ObjectsService {
    pub(crate) async fn open_attempt(
        &self,
        request: v1::BeginPartRequest,
        deadline: Instant,
    ) -> Result<v1::BeginPartReply, Refusal> {
        let pages_max = OBJECT_BYTES_MAX.div_ceil(PAGE_PAYLOAD_BYTES);
        if !(1..=pages_max).contains(&request.pages.into()) {
            return Err(Refusal::malformed("pages", format_args!("1 to {pages_max}"), request.pages));
        }
        let (shard, id) = self.parse_upload(required("session", request.session)?, deadline).await?;
        let done = propose(shard, &id, MultipartStep::BeginPart(request.pages), deadline).await?;
        let first_page = match done.outcome {
            Ok(ObjectOutcome::PartBegun(first_page)) => Some(first_page),
            Ok(other) => return Err(unexpected_outcome(&other)),
            Err(ObjectRefusal::Ended) => None,
            Err(refusal) => return Err(refused(refusal, done.at)),
        };
        let copies = shard.hosted.read(|state| state.session_terms(&id)?.copies);
        Ok(v1::BeginPartReply { first_page, copies: copies.map_or(0, Into::into) })
    }

    pub(crate) async fn end_attempt(
        &self,
        v1::EndPartRequest { session, first_page, part }: v1::EndPartRequest,
        deadline: Instant,
    ) -> Result<v1::EndPartReply, Refusal> {
        let step = match part {
            None => MultipartStep::DropPart(first_page),
            Some(v1::PartInfo { number, length, checksum, .. }) => {
                if !(1..=PARTS_MAX).contains(&number) {
                    return Err(Refusal::malformed("number", format_args!("1 to {PARTS_MAX}"), number));
                }
                let pages = PartPages { first_page, length: objects::layout(length)?.length() };
                MultipartStep::RecordPart(
                    number,
                    RecordedPart { pages, checksum, recorded_ms: self.config.wall.now_ms() },
                )
            }
        };
        let (shard, id) = self.parse_upload(required("session", session)?, deadline).await?;
        let done = propose(shard, &id, step, deadline).await?;
        let outcome = match done.outcome {
            Ok(ObjectOutcome::PartRecorded(recorded)) => {
                end::Outcome::Recorded(part_info((part.map_or(0, |it| it.number), recorded)))
            }
            Ok(_) | Err(ObjectRefusal::WrongPart(_)) => end::Outcome::Dropped(end::Dropped {}),
            Err(ObjectRefusal::Ended) => end::Outcome::Ended(end::Ended {}),
            Err(refusal) => return Err(refused(refusal, done.at)),
        };
        Ok(v1::EndPartReply { outcome: Some(outcome) })
    }

    pub(crate) async fn complete(
        &self,
        request: v1::CompleteMultipartRequest,
        deadline: Instant,
    ) -> Result<v1::PublishObjectReply, Refusal> {
        if request.numbers.len() != request.checksums.len() {
            return Err(Refusal::malformed("checksums", request.numbers.len(), request.checksums.len()));
        }
        let parts: Vec<_> = request.numbers.into_iter().zip(request.checksums).collect();
        let unordered = || Refusal::malformed("numbers", format_args!("ascending, from 1 to {PARTS_MAX}"), "others");
        let mut completion = Completion::new(&parts).ok_or_else(unordered)?;
        completion.condition = match request.if_version {
            Some(version) => Condition::Version(version.try_into()?),
            None if request.if_absent => Condition::Absent,
            None => Condition::Any,
        };
        let (shard, id) = self.parse_upload(required("session", request.session)?, deadline).await?;
        super::overwrite::yield_to_upload(shard, &id, deadline).await;
        let done = propose(shard, &id, MultipartStep::Complete(completion), deadline).await?;
        let wrong_part = match done.outcome {
            Err(ObjectRefusal::WrongPart(number)) => number,
            Err(ObjectRefusal::OtherParts) => {
                let recorded: BTreeMap<_, _> =
                    shard.hosted.read(|state| state.recorded_parts(&id).into_iter().flatten().collect());
                let differs =
                    |(number, checksum): &&(u32, u32)| recorded.get(number).is_none_or(|it| it.checksum != *checksum);
                let changed = || rpc::not_ready("a part has changed during the completion", rpc::RETRY);
                parts.iter().find(differs).ok_or_else(changed)?.0
            }
            Err(ObjectRefusal::TooLarge(found)) => {
                let what = "object".to_owned();
                return Err(Refusal::TooLarge(v1::TooLarge { what, limit: OBJECT_BYTES_MAX, found }));
            }
            _ => return publish_reply(shard, done),
        };
        Ok(v1::PublishObjectReply { outcome: Some(Published::WrongPart(wrong_part)), applied_ms: done.at.0 })
    }

    pub(crate) async fn abort_upload(
        &self,
        session: v1::ObjectSession,
        deadline: Instant,
    ) -> Result<v1::AbortMultipartReply, Refusal> {
        let (shard, id) = self.parse_upload(session, deadline).await?;
        let done = propose(shard, &id, MultipartStep::Abort, deadline).await?;
        match done.outcome {
            Ok(_) => Ok(v1::AbortMultipartReply { was_open: true }),
            Err(ObjectRefusal::Ended) => Ok(v1::AbortMultipartReply { was_open: false }),
            Err(refusal) => Err(refused(refusal, done.at)),
        }
    }

    pub(crate) async fn parts(
        &self,
        session: v1::ObjectSession,
        deadline: Instant,
    ) -> Result<v1::ListPartsReply, Refusal> {
        let (shard, id) = self.parse_upload(session, deadline).await?;
        let read = |state: &Shard, _| {
            let parts = state.recorded_parts(&id);
            v1::ListPartsReply { open: parts.is_some(), parts: parts.into_iter().flatten().map(part_info).collect() }
        };
        shard.hosted.read_linearized(deadline, read).await
    }

    pub(crate) async fn uploads(
        &self,
        request: v1::ListMultipartsRequest,
        deadline: Instant,
    ) -> Result<v1::ListMultipartsReply, Refusal> {
        let list = required("list", request.list)?;
        let namespace = NamespaceId(list.namespace);
        let (after, limit) = list_bounds(&list)?;
        let version = request.after_version.map(Version::try_from).transpose()?;
        let (shard, _) = self.enter(list.shard, namespace, list.seen, deadline).await?;
        let read = |state: &Shard, now| {
            let mut found = state.list_multiparts(namespace, &list.prefix, after.clone().map(|key| (key, version)));
            let info = |upload: OpenUpload<'_>| v1::MultipartInfo {
                key: upload.id.key.to_string().into(),
                version: Some(upload.id.version.into()),
                parts: u32::try_from(upload.parts).unwrap_or(u32::MAX),
                length: upload.length,
                expires_in_ms: millis(upload.end.since(now)),
            };
            let entries = found.by_ref().take(limit).map(info).collect();
            v1::ListMultipartsReply { entries, more: found.next().is_some() }
        };
        shard.hosted.read_linearized(deadline, read).await
    }

    pub(crate) async fn part_table(
        &self,
        session: v1::ObjectSession,
        deadline: Instant,
    ) -> Result<v1::PartTable, Refusal> {
        let (shard, id) = self.parse_upload(session, deadline).await?;
        let read = |state: &Shard, _| state.object_version(&id)?.extras.parts.clone();
        let table = shard.hosted.read_linearized(deadline, read).await?;
        let (first_pages, lengths) =
            table.iter().flat_map(|it| it.parts()).map(|it| (it.first_page, it.length)).unzip();
        Ok(v1::PartTable { first_pages, lengths })
    }

    /// Parses the key and version of an upload, in a shard that this node leads.
    async fn parse_upload(
        &self,
        session: v1::ObjectSession,
        deadline: Instant,
    ) -> Result<(&HostedShard, ObjectId), Refusal> {
        let version = Version::try_from(required("version", session.version)?)?;
        let namespace = NamespaceId(session.namespace);
        let (shard, _) = self.enter(session.shard, namespace, None, deadline).await?;
        Ok((shard, ObjectId { namespace, key: self.key(shard, namespace, &session.key)?, version }))
    }
}

/// Proposes a step. A shard before state version 9 has no multipart uploads, and the command would raise its version,
/// so this returns `Ended` without a proposal.
async fn propose(
    shard: &HostedShard,
    id: &ObjectId,
    step: MultipartStep,
    deadline: Instant,
) -> Result<AppliedCommand<ObjectResult>, Refusal> {
    if !shard.hosted.read(Shard::has_version_9) {
        let read = |state: &Shard, _| (!state.has_version_9()).then(|| state.log_time());
        if let Some(at) = shard.hosted.read_linearized(deadline, read).await? {
            return Ok(AppliedCommand { at, outcome: Err(ObjectRefusal::Ended) });
        }
    }
    shard.propose_object(ObjectCommand::Multipart { object: id.clone(), step }, deadline).await
}

const fn part_info((number, part): (u32, RecordedPart)) -> v1::PartInfo {
    v1::PartInfo { number, length: part.pages.length, checksum: part.checksum, recorded_ms: part.recorded_ms }
}

//! The calls of a multipart upload after its `OpenObject`. Any writer may make them, not only the one that opened it.
//!
//! Each attempt at a part reserves a range of page numbers, and is named by its first page. A *twin* is an earlier
//! attempt with the same length and checksum, whose bytes the writer may compare with its own. The *part table* of a
//! completed object tells readers the first page and the length of each part.

use super::{ObjectsService, keys::is_listed, refused, sessions::propose_for_session, sessions::publish_reply};
use crate::{
    calls::{refusals, refusals::unexpected_outcome},
    replica::proposer::AppliedCommand,
    service::validate::list_bounds,
    shard::HostedShard,
};
use quarry_meta_state::{
    Shard,
    shard::objects::{
        Comparison, Completion, Condition, MultipartStep, NamedPart, ObjectCommand, ObjectId, ObjectOutcome,
        ObjectRefusal, ObjectResult, OpenUpload, RecordedPart,
    },
};
use quarry_proto::{
    convert::required,
    objects,
    refusal::Refusal,
    v1::{
        self, end_part_reply as end, end_part_request::Comparison as Compared,
        publish_object_reply::Outcome as Published,
    },
};
use quarry_wire::{
    ids::NamespaceId,
    object::{CompletedPart, Digests, OBJECT_BYTES_MAX, PAGE_PAYLOAD_BYTES, PARTS_MAX, PartPages},
    units::millis,
    version::Version,
};
use std::{collections::BTreeMap, iter};
use tokio::time::Instant;

impl ObjectsService {
    pub(super) async fn begin_part(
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

    pub(super) async fn end_part(
        &self,
        v1::EndPartRequest { session, first_page, part, comparison }: v1::EndPartRequest,
        deadline: Instant,
    ) -> Result<v1::EndPartReply, Refusal> {
        let comparison = match comparison {
            None | Some(Compared::Compares(false)) => Comparison::Skipped,
            Some(Compared::Compares(true)) => Comparison::Pending,
            Some(Compared::DiffersFrom(twin)) => Comparison::Differs(twin),
            Some(Compared::Equals(twin)) => Comparison::Equals(twin),
        };
        let part = part.map(|part| self.parse_part(first_page, &part)).transpose()?;
        let (shard, id) = self.parse_upload(required("session", session)?, deadline).await?;

        // A request without a part gives its attempt up.
        let (number, step) = match part {
            None => (0, MultipartStep::DropPart(first_page)),
            Some((number, part, digests)) => {
                (number, MultipartStep::RecordLaterPart(number, part, digests, comparison))
            }
        };
        let done = propose(shard, &id, step, deadline).await?;

        let outcome = match done.outcome {
            Ok(ObjectOutcome::PartRecorded(part)) => end::Outcome::Recorded(part_info(number, part, 0)),
            Ok(ObjectOutcome::PartNamed(part, attempt)) => end::Outcome::Recorded(part_info(number, part, attempt)),
            Err(ObjectRefusal::Twin(twin)) => end::Outcome::Twin(twin),
            Ok(_) | Err(ObjectRefusal::WrongPart(_)) => end::Outcome::Dropped(end::Dropped {}),
            Err(ObjectRefusal::Ended) => end::Outcome::Ended(end::Ended {}),
            Err(refusal) => return Err(refused(refusal, done.at)),
        };
        Ok(v1::EndPartReply { outcome: Some(outcome) })
    }

    fn parse_part(&self, first_page: u32, part: &v1::PartInfo) -> Result<(u32, RecordedPart, Digests), Refusal> {
        if !(1..=PARTS_MAX).contains(&part.number) {
            return Err(Refusal::malformed("number", format_args!("1 to {PARTS_MAX}"), part.number));
        }
        let pages = PartPages { first_page, length: objects::layout(part.length)?.length() };
        let recorded = RecordedPart { pages, checksum: part.checksum, recorded_ms: self.config.wall.now_ms() };
        Ok((part.number, recorded, objects::digests(&part.digests)?))
    }

    pub(super) async fn complete_multipart(
        &self,
        request: v1::CompleteMultipartRequest,
        deadline: Instant,
    ) -> Result<v1::PublishObjectReply, Refusal> {
        let parts = named_parts(&request)?;
        let unordered = || Refusal::malformed("numbers", format_args!("ascending, from 1 to {PARTS_MAX}"), "others");
        let digests = objects::digests(&request.digests)?;
        let (mut completion, terms) = Completion::with_terms(&parts, digests).ok_or_else(unordered)?;
        completion.condition = match request.if_version {
            Some(version) => Condition::Version(version.try_into()?),
            None if request.if_absent => Condition::Absent,
            None => Condition::Any,
        };
        let (shard, id) = self.parse_upload(required("session", request.session)?, deadline).await?;

        super::overwrite::yield_to_upload(&shard.hosted, &id, deadline).await;
        let done = propose(shard, &id, MultipartStep::CompleteWith(completion, terms), deadline).await?;

        let wrong_part = match done.outcome {
            Err(ObjectRefusal::WrongPart(number)) => number,
            // The shard says only that the parts differ, so the leader finds the first one that does.
            Err(ObjectRefusal::OtherParts) => {
                let recorded = shard.hosted.read(|state| recorded_parts(state, &id)).unwrap_or_default();
                let changed = || refusals::not_ready("a part has changed during the completion", refusals::RETRY);
                first_wrong_part(&parts, &recorded).ok_or_else(changed)?
            }
            Err(ObjectRefusal::TooLarge(found)) => {
                let what = "object".to_owned();
                return Err(Refusal::TooLarge(v1::TooLarge { what, limit: OBJECT_BYTES_MAX, found }));
            }
            _ => return publish_reply(&shard.objects, done),
        };
        Ok(v1::PublishObjectReply { outcome: Some(Published::WrongPart(wrong_part)), applied_ms: done.at.0 })
    }

    pub(super) async fn abort_multipart(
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

    pub(super) async fn list_parts(
        &self,
        session: v1::ObjectSession,
        deadline: Instant,
    ) -> Result<v1::ListPartsReply, Refusal> {
        let (shard, id) = self.parse_upload(session, deadline).await?;
        let read = |state: &Shard, _| {
            let parts = recorded_parts(state, &id);
            let stated = state.object_version(&id).and_then(|record| record.stated.as_deref());
            v1::ListPartsReply {
                open: parts.is_some(),
                parts: parts.unwrap_or_default(),
                completed: stated.iter().flat_map(|stated| &stated.parts).map(completed_info).collect(),
            }
        };
        shard.hosted.read_linearized(deadline, read).await
    }

    pub(super) async fn list_multiparts(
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
            let found = state.list_multiparts(namespace, &list.prefix, after.clone().map(|key| (key, version)));
            let mut found = found.filter(|upload| is_listed(&upload.id.key, &list));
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

    pub(super) async fn read_part_table(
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
        let key = self.key(shard.id, namespace, &session.key)?;
        Ok((shard, ObjectId { namespace, key, version }))
    }
}

async fn propose(
    shard: &HostedShard,
    id: &ObjectId,
    step: MultipartStep,
    deadline: Instant,
) -> Result<AppliedCommand<ObjectResult>, Refusal> {
    propose_for_session(shard, id.namespace, ObjectCommand::Multipart { object: id.clone(), step }, deadline).await
}

fn named_parts(request: &v1::CompleteMultipartRequest) -> Result<Vec<NamedPart>, Refusal> {
    let v1::CompleteMultipartRequest { numbers, checksums, attempts, .. } = request;
    if checksums.len() != numbers.len() {
        return Err(Refusal::malformed("checksums", numbers.len(), checksums.len()));
    }
    if !attempts.is_empty() && attempts.len() != numbers.len() {
        return Err(Refusal::malformed("attempts", numbers.len(), attempts.len()));
    }
    let attempts = attempts.iter().map(|&attempt| (attempt > 0).then_some(attempt)).chain(iter::repeat(None));
    let parts = numbers.iter().zip(checksums).zip(attempts);
    Ok(parts.map(|((&number, &checksum), attempt)| NamedPart { number, checksum, attempt }).collect())
}

/// The number of the first part of a completion that the shard lacks, or has with another checksum or attempt.
fn first_wrong_part(named: &[NamedPart], recorded: &[v1::PartInfo]) -> Option<u32> {
    let recorded: BTreeMap<_, _> = recorded.iter().map(|part| (part.number, part)).collect();
    let is_wrong = |named: &&NamedPart| match recorded.get(&named.number) {
        Some(part) => part.checksum != named.checksum || named.attempt.is_some_and(|it| it != part.attempt),
        None => true,
    };
    named.iter().find(is_wrong).map(|part| part.number)
}

/// `None` unless the upload is open.
fn recorded_parts(state: &Shard, id: &ObjectId) -> Option<Vec<v1::PartInfo>> {
    let info = |(number, part)| {
        let extras = state.part_extras(id, number);
        let attempt = extras.attempt(&part);
        v1::PartInfo { digests: objects::named_digests(&extras.digests), ..part_info(number, part, attempt) }
    };
    Some(state.recorded_parts(id)?.map(info).collect())
}

const fn part_info(number: u32, part: RecordedPart, attempt: u32) -> v1::PartInfo {
    let RecordedPart { pages: PartPages { length, .. }, checksum, recorded_ms } = part;
    v1::PartInfo { number, length, checksum, recorded_ms, attempt, digests: BTreeMap::new() }
}

fn completed_info(part: &CompletedPart) -> v1::PartInfo {
    let digests = objects::named_digests(&part.digests);
    v1::PartInfo { number: part.number, length: part.length, digests, ..Default::default() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_named_part_must_match_its_record_in_all_that_it_states() {
        let recorded = [v1::PartInfo { number: 1, checksum: 0xab, attempt: 7, ..Default::default() }];
        for (number, checksum, attempt, expected) in [
            (1, 0xab, Some(7), None),
            (1, 0xab, None, None),
            (1, 0xab, Some(8), Some(1)),
            (1, 0xcd, Some(7), Some(1)),
            (2, 0xab, Some(7), Some(2)),
        ] {
            let named = [NamedPart { number, checksum, attempt }];
            assert_eq!(first_wrong_part(&named, &recorded), expected, "{number}, {checksum}, {attempt:?}");
        }
    }
}

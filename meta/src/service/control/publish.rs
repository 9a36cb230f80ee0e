//! `Publish`: commits attested batches as the current versions of their keys.
//!
//! The leader checks what the state machine cannot: signatures, each key's shard, and that no version is too far ahead.
//! Keeps *Nothing unsigned*: an attestation is proposed only if its holder signed it, in this generation, with a key
//! that chains to the root, over exactly the leaves derived from the entries and the grant.

use crate::{
    calls::{refusals, refusals::unexpected_outcome},
    config::MetaConfig,
    datanodes::attestations,
    groups::Groups,
    metrics,
    service::validate::{check_version, key_of_shard},
    shard::HostedShard,
};
use futures::future::{Either, join_all};
use quarry_meta_state::shard::{
    CommitEntry, CommitOutcome, CommitRefusal, Committed, Covers, Mode, Publish, ShardCommand, ShardOutcome,
};
use quarry_proto::{
    call_id::CallId,
    convert,
    refusal::Refusal,
    telemetry,
    v1::{self, publish_answer::Answer},
};
use quarry_wire::{
    attestation::AttestationBatch,
    grant::Grant,
    ids::{NamespaceId, SlotIndex, WriterId},
    keyring::TrustError,
    limits::{COMMIT_ENTRIES_MAX, COPIES_MAX, PUBLISHES_TOGETHER_MAX},
    signed::Signed,
    version::{HybridClock, Version},
};
use tokio::time::Instant;
use tracing::{Instrument as _, error_span};

/// Publishes one batch, or several that share the call.
pub(crate) async fn publish(
    config: &MetaConfig,
    groups: &Groups,
    mut request: v1::PublishRequest,
    deadline: Instant,
) -> Result<v1::PublishReply, Refusal> {
    let together = std::mem::take(&mut request.together);
    if together.is_empty() {
        let answer = publish_all(config, groups, vec![request], deadline).await?.pop();
        return answer.expect("every batch has a result");
    }
    if request != v1::PublishRequest::default() {
        return Err(Refusal::malformed("together", "the only field set", "other fields"));
    }
    if together.len() > PUBLISHES_TOGETHER_MAX {
        return Err(refusals::too_large("together", PUBLISHES_TOGETHER_MAX, together.len()));
    }
    // All entries are hashed without yielding, so their total is limited.
    let entries = together.iter().map(|publish| publish.entries.len()).sum();
    if entries > COMMIT_ENTRIES_MAX {
        return Err(refusals::too_large("entries of publishes in one call", COMMIT_ENTRIES_MAX, entries));
    }
    let answers = publish_all(config, groups, together, deadline).await?;
    let together = answers.into_iter().map(|answer| v1::PublishAnswer {
        answer: Some(match answer {
            Ok(reply) => Answer::Reply(reply),
            Err(refusal) => Answer::Refusal(refusal.into()),
        }),
    });
    Ok(v1::PublishReply { together: together.collect(), ..Default::default() })
}

/// Verifies the signatures of all batches together, then publishes each independently. A slow batch delays the shared
/// reply, but no batch affects the result of another.
async fn publish_all(
    config: &MetaConfig,
    groups: &Groups,
    requests: Vec<v1::PublishRequest>,
    deadline: Instant,
) -> Result<Vec<Result<v1::PublishReply, Refusal>>, Refusal> {
    let alone = requests.len() == 1;
    let ids: Vec<_> = requests.iter().map(|request| CallId::parse(request.request_id.as_bytes())).collect();
    let batches: Vec<_> = requests.into_iter().map(|request| Batch::of(config, groups, request)).collect();
    let statements: Vec<_> = batches.iter().flatten().flat_map(|batch| &batch.statements).collect();
    let mut all_verdicts = groups.keyring()?.verify_all(&statements).into_iter();
    let mut answers = Vec::with_capacity(batches.len());
    for (batch, id) in batches.into_iter().zip(ids) {
        let verdicts = all_verdicts.by_ref().take(batch.as_ref().map_or(0, |batch| batch.statements.len())).collect();
        let work = async move { batch?.publish(groups, verdicts, deadline).await };
        answers.push(if alone { Either::Left(work) } else { Either::Right(with_call_id(id, work)) });
    }
    Ok(join_all(answers).await)
}

/// Runs one batch of a shared call under its own call id, so that it is logged like a separate call.
async fn with_call_id<T>(id: Option<CallId>, work: impl Future<Output = Result<T, Refusal>>) -> Result<T, Refusal> {
    let answer = match id {
        Some(id) => {
            let span = error_span!("publish", request = %id);
            id.scope(work.instrument(span)).await
        }
        None => work.await,
    };
    if let Err(refusal) = &answer {
        telemetry::refused(refusal);
    }
    answer
}

/// A validated batch whose signatures are not verified yet.
struct Batch<'a> {
    shard: &'a HostedShard,
    publish: Publish,
    /// The holders' attestations of exactly these entries. Empty if the grant is unknown or forgotten; the state
    /// machine then decides each entry's outcome.
    statements: Vec<Signed<AttestationBatch>>,
}

impl<'a> Batch<'a> {
    fn of(config: &MetaConfig, groups: &'a Groups, request: v1::PublishRequest) -> Result<Self, Refusal> {
        if !request.together.is_empty() {
            return Err(Refusal::malformed("together", "a list of single publishes", "a nested list"));
        }
        let grant_id = convert::grant_id(request.grant)?;
        let shard = groups.shard(grant_id.shard)?;
        shard.hosted.leads()?;
        let writer = convert::writer_id(&request.writer)?;
        let statements = statements(&request.attested)?;
        if request.entries.is_empty() {
            return Err(Refusal::malformed("entries", "at least one", "none"));
        }
        if request.entries.len() > COMMIT_ENTRIES_MAX {
            return Err(refusals::too_large("entries", COMMIT_ENTRIES_MAX, request.entries.len()));
        }
        let grant: Option<Grant> = shard.hosted.read(|state| state.grant(grant_id).map(|held| held.grant.clone()));
        if grant.as_ref().is_some_and(|grant| grant.writer != writer) {
            return Err(Refusal::Untrusted(v1::Untrusted { why: format!("{grant_id} belongs to another writer") }));
        }
        let namespace = grant.as_ref().map(|grant| grant.namespace);
        namespace.map_or(Ok(()), |namespace| shard.check_history(namespace))?;
        let entries = entries(config, groups, shard, namespace, writer, request.entries)?;
        let publish = Publish { grant: grant_id, entries, attested: Vec::new() };
        let Some(grant) = grant else { return Ok(Self { shard, publish, statements: Vec::new() }) };
        for statement in &statements {
            attestations::check_contents(&grant, &publish, &Covers::All, &statement.statement)?;
        }
        Ok(Self { shard, publish, statements })
    }

    /// Proposes the batch if its signatures are valid. A signature that failed in `verdicts` is verified again, because
    /// the keyring may have been stale.
    async fn publish(
        self,
        groups: &Groups,
        verdicts: Vec<Result<(), TrustError>>,
        deadline: Instant,
    ) -> Result<v1::PublishReply, Refusal> {
        let Self { shard, mut publish, statements } = self;
        for (statement, verdict) in statements.into_iter().zip(verdicts) {
            if verdict.is_err() {
                attestations::verify(groups, &statement, deadline).await?;
            }
            publish.attested.push(attestations::attested(Covers::All, &statement));
        }
        let slots: Vec<SlotIndex> = publish.entries.iter().map(|entry| entry.slot).collect();
        let grant = publish.grant;
        let copies = publish.attested.len();
        let done = shard.hosted.propose(ShardCommand::Publish(publish), deadline).await?;
        match done.outcome {
            ShardOutcome::Publish(outcomes) if outcomes.len() == slots.len() => {
                shard.write_queue.settle(grant, slots.into_iter().zip(outcomes.iter().map(Result::is_ok)));
                let stored = outcomes.iter().filter(|outcome| **outcome == Ok(Committed::Applied)).count();
                shard.record_commit(grant, (stored * copies) as u64, done.at);
                let outcomes: Vec<_> = outcomes.into_iter().map(message).collect();
                metrics::committed(shard.id, &outcomes);
                Ok(v1::PublishReply { outcomes, applied_ms: done.at.0, ..Default::default() })
            }
            other => Err(unexpected_outcome(&other)),
        }
    }
}

fn statements(attested: &[bytes::Bytes]) -> Result<Vec<Signed<AttestationBatch>>, Refusal> {
    if attested.len() > COPIES_MAX {
        return Err(refusals::too_large("attested", COPIES_MAX, attested.len()));
    }
    attested.iter().map(|bytes| convert::signed(bytes)).collect()
}

fn entries(
    config: &MetaConfig,
    groups: &Groups,
    shard: &HostedShard,
    namespace: Option<NamespaceId>,
    writer: WriterId,
    messages: Vec<v1::CommitEntry>,
) -> Result<Vec<CommitEntry>, Refusal> {
    let wall_ms = config.wall.now_ms();
    let mut entries = Vec::with_capacity(messages.len());
    for message in messages {
        let key = match namespace {
            Some(namespace) => key_of_shard(groups, shard.id, namespace, &message.key)?,
            None => convert::key(&message.key)?,
        };
        let clock = HybridClock(message.clock);
        let current = || namespace.and_then(|it| shard.hosted.read(|state| state.version(it, &key)));
        if clock.too_far_ahead(wall_ms, None) {
            check_version(clock, config.wall.agreed_ms(), current().map(|version| version.clock))?;
        }
        entries.push(CommitEntry {
            slot: SlotIndex(message.slot),
            version: Version { clock, writer },
            kind: convert::frame_kind(message.kind)?,
            payload_bytes: message.payload_bytes,
            payload_crc: message.payload_crc,
            mode: mode(message.mode)?,
            key,
        });
    }
    Ok(entries)
}

fn mode(message: Option<v1::PutMode>) -> Result<Mode, Refusal> {
    use v1::put_mode::Kind;
    let Some(message) = message else { return Ok(Mode::Create) };
    match Kind::try_from(message.kind) {
        Ok(Kind::Create) => Ok(Mode::Create),
        Ok(Kind::Replace) => Ok(Mode::Replace),
        Ok(Kind::Compare) => Ok(Mode::Compare { expected: message.expected.map(Version::try_from).transpose()? }),
        Err(_) => Err(Refusal::malformed("mode.kind", "create (0), replace (1) or compare (2)", message.kind)),
    }
}

fn message(outcome: CommitOutcome) -> v1::CommitOutcome {
    use v1::commit_outcome::Code;
    let of = |code: Code| v1::CommitOutcome { code: code.into(), ..Default::default() };
    let Err(refusal) = outcome else { return of(Code::Committed) };
    let reply = match refusal {
        CommitRefusal::Exists { current } => v1::CommitOutcome { version: Some(current.into()), ..of(Code::Exists) },
        CommitRefusal::StaleVersion { current } => {
            v1::CommitOutcome { version: Some(current.into()), ..of(Code::StaleVersion) }
        }
        CommitRefusal::CompareFailed { current } => {
            v1::CommitOutcome { version: current.map(Into::into), ..of(Code::CompareFailed) }
        }
        CommitRefusal::GrantExpired { expired_at, at } => {
            v1::CommitOutcome { a: expired_at.0, b: at.0, ..of(Code::GrantExpired) }
        }
        CommitRefusal::Sealed { fill } => v1::CommitOutcome { a: fill.0.into(), ..of(Code::Sealed) },
        CommitRefusal::NotEnoughHolders { needed, attested } => {
            v1::CommitOutcome { a: needed.into(), b: attested.into(), ..of(Code::NotEnoughHolders) }
        }
        CommitRefusal::UnknownGrant { .. } => of(Code::UnknownGrant),
        CommitRefusal::SlotTaken { version, .. } => {
            v1::CommitOutcome { version: Some(version.into()), ..of(Code::SlotTaken) }
        }
        CommitRefusal::NoSuchSlot { .. }
        | CommitRefusal::TooLarge { .. }
        | CommitRefusal::WrongShard { .. }
        | CommitRefusal::NotCurrent { .. }
        | CommitRefusal::Pinned
        | CommitRefusal::Purpose => of(Code::Malformed),
    };
    v1::CommitOutcome { detail: refusal.to_string(), ..reply }
}

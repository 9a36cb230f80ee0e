//! Commit coordination: collects the holders' confirmations, publishes them at the shard's leader and returns one
//! outcome per entry (*Idempotent commits*).
//!
//! An *entry* names one written value and its slot. A *part* is as many entries as fit in one Raft command.
//!
//! Any data node can coordinate, even one that is not a holder. A batch is split before it is confirmed, so that each
//! signature covers one Raft entry. Holders that refuse or do not reply are excluded.
//!
//! The coordinator rejects invalid entries itself. Other entries that no holder confirms are published without an
//! attestation: an earlier attempt may have committed them, and the shard looks up recorded outcomes first.
//!
//! A Publish whose reply is lost is retried with the same bytes. At the deadline the result is `Indeterminate`.
//!
//! A cache commit waits for all its holders. `quorum` decides how long a durable commit waits.
//!
//! `service` passes each writer's commit to the `Coordinator`.

use super::{
    attestations::final_local_refusal,
    confirm::{Attestor, EntryRefusal},
    publish_batcher::{ENTRY_BYTES, PublishBatcher},
};
use crate::{
    calls::refusals,
    cluster::meta_client::{LeaderCallError, MetaClient},
    membership::{peers::Peers, sync::ClusterSync},
    memory::{claims::ConfirmRefusal, holdings::is_journaled},
    metrics::Meters,
};
use bytes::Bytes;
use futures::{StreamExt as _, stream};
use quarry_proto::{
    convert,
    refusal::Refusal,
    v1::{self, commit_outcome::Code},
};
use quarry_wire::{
    ids::{GrantId, NodeId, WriterId},
    limits::COPIES_MAX,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use tokio::time::Instant;

/// Maximum entry bytes per part. Leaves room in the Raft command for batch signatures and framing.
const PART_BYTES_MAX: usize = 24 << 10;
const PARTS_IN_FLIGHT_MAX: usize = 4;
/// A confirmation may take `1 / CONFIRM_SHARE` of the remaining time, up to this limit.
pub(super) const CONFIRM_MAX: Duration = Duration::from_secs(3);
pub(super) const CONFIRM_SHARE: u32 = 2;

const _: () = assert!(PART_BYTES_MAX + (4 << 10) <= quarry_wire::limits::COMMAND_BYTES_MAX);

/// A validated commit request.
#[derive(Clone)]
pub(super) struct Commit {
    pub(super) coordinator: Arc<Coordinator>,
    pub(super) grant: GrantId,
    pub(super) writer: WriterId,
    pub(super) holders: BTreeSet<NodeId>,
    /// The number of holders that must sync each entry, if this node knows the grant as durable.
    quorum: Option<usize>,
    /// How long a silent holder of a durable slab is asked again.
    pub(super) patience: Duration,
    pub(super) deadline: Instant,
}

/// An entry and its index in the request.
pub(super) type IndexedEntry = (usize, v1::CommitEntry);
/// Results by index in the request.
pub(super) type EntryResults = Vec<(usize, Result<v1::CommitOutcome, Refusal>)>;

/// The result of a Confirm call to one holder.
pub(super) enum ConfirmResult {
    /// The holder attested all entries except `refused`. Reasons are known only if the holder is this node.
    Attested { attested: Bytes, refused: BTreeMap<usize, Option<EntryRefusal>> },
    /// The holder refused the whole request, or its reply is invalid.
    Refused(String),
    /// The holder did not reply.
    NoReply(String),
    /// The holder replied that its journal has not synced the pages yet.
    Syncing,
    /// The holder has not replied, but the writer's patience with it has not ended.
    Late,
}

/// Coordinates the commits that writers send to this node.
pub(crate) struct Coordinator {
    pub(super) attestor: Arc<Attestor>,
    pub(super) cluster: Arc<ClusterSync>,
    pub(super) peers: Arc<Peers>,
    meters: Arc<Meters>,
    batcher: Arc<PublishBatcher<MetaClient>>,
}

impl Coordinator {
    pub(crate) fn new(
        attestor: Arc<Attestor>,
        cluster: Arc<ClusterSync>,
        peers: Arc<Peers>,
        meters: Arc<Meters>,
    ) -> Self {
        let batcher = PublishBatcher::new(Arc::clone(cluster.metas()));
        Self { attestor, cluster, peers, meters, batcher }
    }

    /// Coordinates a commit.
    ///
    /// # Errors
    /// A refusal of the whole commit. No entry was applied, unless the refusal is `Indeterminate`.
    pub(crate) async fn commit(
        self: &Arc<Self>,
        request: v1::CommitRequest,
        deadline: Instant,
    ) -> Result<v1::CommitReply, Refusal> {
        let entries = request.entries.len();
        let reply = self.coordinate(request, deadline).await;
        self.meters.committed(entries, reply.is_ok());
        reply
    }

    async fn coordinate(
        self: &Arc<Self>,
        request: v1::CommitRequest,
        deadline: Instant,
    ) -> Result<v1::CommitReply, Refusal> {
        let grant = convert::grant_id(request.grant)?;
        tracing::Span::current().record("shard", grant.shard.0);
        let writer = convert::writer_id(&request.writer)?;
        let holders: BTreeSet<NodeId> = request.written.iter().map(|node| NodeId(*node)).collect();
        if holders.is_empty() || holders.len() > COPIES_MAX {
            return Err(Refusal::malformed("written", format_args!("1 to {COPIES_MAX} holders"), holders.len()));
        }
        refusals::check_count(request.entries.len())?;
        let quorum = match self.attestor.armed_grant(grant, writer) {
            // `least` is the grant's minimum number of copies for a commit.
            Ok(armed) if is_journaled(&armed) => Some(usize::from(armed.least.max(1))),
            // Fail early: every holder and the shard would refuse too.
            Err(refusal @ ConfirmRefusal::Writer { .. }) => return Err(refusals::untrusted(&refusal)),
            Ok(_) | Err(_) => None,
        };
        let patience = Duration::from_millis(request.patience_ms.into());
        let commit = Commit { coordinator: Arc::clone(self), grant, writer, holders, quorum, patience, deadline };

        let mut results: EntryResults = Vec::with_capacity(request.entries.len());
        let mut valid = Vec::with_capacity(request.entries.len());
        for (index, entry) in request.entries.into_iter().enumerate() {
            match convert::key(&entry.key).and_then(|_| convert::frame_kind(entry.kind)) {
                Ok(_) => valid.push((index, entry)),
                Err(refusal) => results.push((index, Ok(malformed(refusal)))),
            }
        }
        let mut applied_ms = 0;
        let mut parts =
            stream::iter(split(valid)).map(|part| commit.commit_part(part)).buffer_unordered(PARTS_IN_FLIGHT_MAX);
        while let Some((part, applied)) = parts.next().await {
            results.extend(part);
            applied_ms = applied_ms.max(applied);
        }
        drop(parts);
        merge_results(results).map(|outcomes| v1::CommitReply { outcomes, applied_ms })
    }
}

/// Splits entries into parts that each fit in one Raft command.
fn split(entries: Vec<IndexedEntry>) -> Vec<Vec<IndexedEntry>> {
    let mut parts: Vec<Vec<IndexedEntry>> = Vec::new();
    let mut bytes_left = 0;
    for entry in entries {
        let bytes = ENTRY_BYTES + entry.1.key.len();
        match parts.last_mut() {
            Some(part) if bytes <= bytes_left => part.push(entry),
            _ => {
                bytes_left = PART_BYTES_MAX;
                parts.push(vec![entry]);
            }
        }
        bytes_left -= bytes;
    }
    parts
}

/// Returns one outcome per entry in request order, or a refusal of the whole commit.
fn merge_results(mut results: EntryResults) -> Result<Vec<v1::CommitOutcome>, Refusal> {
    results.sort_by_key(|(index, _)| *index);
    // Some entries may have been applied, so the caller must retry the same commit.
    let ambiguous = |refusal: &Refusal| {
        matches!(
            refusal,
            Refusal::Indeterminate(_) | Refusal::NotReady(_) | Refusal::NotLeader(_) | Refusal::TooManyRequests(_)
        )
    };
    let first_ambiguous =
        results.iter().filter_map(|(_, result)| result.as_ref().err()).find(|refusal| ambiguous(refusal));
    if let Some(refusal) = first_ambiguous {
        let is_unanimous = results.iter().all(|(_, result)| result.as_ref().is_err_and(|other| other == refusal));
        let why = format!("some entries have no outcome: {refusal}");
        return Err(if is_unanimous { refusal.clone() } else { Refusal::Indeterminate(v1::Indeterminate { why }) });
    }
    if let Some((_, Err(first))) = results.first()
        && results.iter().all(|(_, result)| result.is_err())
    {
        return Err(first.clone());
    }
    Ok(results.into_iter().map(|(_, result)| result.unwrap_or_else(entry_outcome)).collect())
}

/// Converts the refusal of a Publish to the outcome of each of its entries.
fn entry_outcome(refusal: Refusal) -> v1::CommitOutcome {
    match refusal {
        Refusal::UnknownGrant(_) => {
            v1::CommitOutcome { code: Code::UnknownGrant.into(), detail: refusal.to_string(), ..Default::default() }
        }
        other => malformed(other),
    }
}

fn malformed(why: impl ToString) -> v1::CommitOutcome {
    v1::CommitOutcome { code: Code::Malformed.into(), detail: why.to_string(), ..Default::default() }
}

/// Refuses a part before it is published, so that the writer repeats the commit.
pub(super) fn not_ready(
    part: Vec<IndexedEntry>,
    why: &str,
    confirmations: &BTreeMap<NodeId, ConfirmResult>,
) -> (EntryResults, u64) {
    let unfinished = confirmations.iter().filter(|(_, confirmation)| confirmation.is_unfinished());
    let errors: Vec<String> =
        unfinished.map(|(node, confirmation)| format!("{node}: {}", confirmation.why())).collect();
    let refusal = refusals::not_ready(&format!("{why} ({})", errors.join("; ")), 100);
    (part.into_iter().map(|(index, _)| (index, Err(refusal.clone()))).collect(), 0)
}

impl Commit {
    /// Confirms and publishes one part. Returns each entry's result and the latest log time in the replies.
    async fn commit_part(&self, part: Vec<IndexedEntry>) -> (EntryResults, u64) {
        if let Some(needed) = self.quorum {
            return Box::pin(self.commit_durable_part(part, needed)).await;
        }
        let entries: Vec<v1::CommitEntry> = part.iter().map(|(_, entry)| entry.clone()).collect();
        let confirmations = self.confirm_all(&self.holders, &entries).await;
        self.publish_part(part, confirmations).await
    }

    /// Publishes each entry of a part with the attestations that it has.
    pub(super) async fn publish_part(
        &self,
        part: Vec<IndexedEntry>,
        mut confirmations: BTreeMap<NodeId, ConfirmResult>,
    ) -> (EntryResults, u64) {
        if confirmations.values().all(ConfirmResult::is_unfinished) {
            return not_ready(part, "no holder answered", &confirmations);
        }
        for (holder, confirmation) in &confirmations {
            if !matches!(confirmation, ConfirmResult::Attested { .. }) {
                tracing::warn!(%holder, grant = %self.grant, why = confirmation.why(), "holder excluded from commit");
            }
        }
        // Group entries by the holders that confirmed them: a signature must cover exactly the published entries.
        let mut groups: BTreeMap<BTreeSet<NodeId>, Vec<usize>> = BTreeMap::new();
        for entry in 0..part.len() {
            let signers = confirmations
                .iter()
                .filter(|(_, confirmation)| confirmation.attests(entry))
                .map(|(node, _)| *node)
                .collect();
            groups.entry(signers).or_default().push(entry);
        }
        let own = self.coordinator.attestor.node();
        let mut results = EntryResults::new();
        let mut applied_ms = 0;
        for (signers, members) in groups {
            // A `cache` entry that no holder signed is rejected here if this node has found it invalid. A durable value
            // outlives its frame, so only the shard can tell whether an earlier attempt has committed it.
            let members: Vec<usize> = if signers.is_empty() && self.quorum.is_none() {
                let (invalid, rest): (Vec<usize>, Vec<usize>) =
                    members.into_iter().partition(|entry| final_local_refusal(&confirmations, own, *entry).is_some());
                results.extend(invalid.into_iter().map(|entry| {
                    let why = final_local_refusal(&confirmations, own, entry).expect("just found");
                    (part[entry].0, Ok(malformed(why)))
                }));
                rest
            } else {
                members
            };
            if members.is_empty() {
                continue;
            }
            let entries: Vec<v1::CommitEntry> = members.iter().map(|entry| part[*entry].1.clone()).collect();
            let attested =
                self.collect_attestations(&signers, &members, &entries, part.len(), &mut confirmations).await;
            let published = self.publish(entries, attested).await;
            match published {
                Ok(reply) => {
                    applied_ms = applied_ms.max(reply.applied_ms);
                    let outcomes = reply.outcomes.into_iter().map(Ok);
                    results.extend(members.iter().map(|entry| part[*entry].0).zip(outcomes));
                }
                Err(refusal) => {
                    results.extend(members.iter().map(|entry| (part[*entry].0, Err(refusal.clone()))));
                }
            }
        }
        (results, applied_ms)
    }

    /// Publishes at the shard's leader, with retries until the deadline.
    pub(super) async fn publish(
        &self,
        entries: Vec<v1::CommitEntry>,
        attested: Vec<Bytes>,
    ) -> Result<v1::PublishReply, Refusal> {
        let count = entries.len();
        let request = v1::PublishRequest {
            grant: Some(self.grant.into()),
            writer: Bytes::copy_from_slice(&self.writer.0),
            entries,
            attested,
            ..Default::default()
        };
        let Coordinator { cluster, batcher, .. } = &*self.coordinator;
        let call = cluster.metas().try_leader(self.grant.shard.0, self.deadline, move |address, deadline| {
            Box::pin(Arc::clone(batcher).publish(address, request.clone(), deadline))
        });
        let indeterminate = |why: String| Refusal::Indeterminate(v1::Indeterminate { why });
        match call.await {
            Ok(reply) if reply.outcomes.len() == count => Ok(reply),
            Ok(reply) => Err(indeterminate(format!("{} outcomes for {count} entries", reply.outcomes.len()))),
            Err(LeaderCallError::Refused { refusal, ambiguous: false }) => Err(refusal),
            // Only the last attempt was refused. An earlier one may be in the log.
            Err(LeaderCallError::Refused { refusal, ambiguous: true }) => {
                Err(indeterminate(format!("an attempt got no reply and its retry was refused: {refusal}")))
            }
            Err(LeaderCallError::Deadline { last }) => Err(indeterminate(format!("the shard did not answer: {last}"))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    use quarry_wire::limits::{COMMIT_ENTRIES_MAX, KEY_BYTES_MAX};

    fn entry(key: usize) -> v1::CommitEntry {
        v1::CommitEntry { key: vec![b'k'; key].into(), ..Default::default() }
    }
    fn committed() -> Result<v1::CommitOutcome, Refusal> {
        Ok(v1::CommitOutcome { code: Code::Committed.into(), ..Default::default() })
    }

    #[test]
    fn parts_keep_every_entry_in_order_and_fit_in_a_command() {
        for key in [1, 100, KEY_BYTES_MAX] {
            let entries: Vec<IndexedEntry> = (0..COMMIT_ENTRIES_MAX).map(|index| (index, entry(key))).collect();
            let parts = split(entries);
            let indexes: Vec<usize> = parts.iter().flatten().map(|(index, _)| *index).collect();
            assert_eq!(indexes, (0..COMMIT_ENTRIES_MAX).collect::<Vec<_>>());
            for part in &parts {
                let bytes: usize = part.iter().map(|(_, entry)| ENTRY_BYTES + entry.key.len()).sum();
                assert!(!part.is_empty() && bytes <= PART_BYTES_MAX);
            }
        }
        assert!(split(Vec::new()).is_empty());
    }

    #[test]
    fn a_commit_is_refused_only_if_all_its_parts_are() {
        let ahead = || Err(Refusal::VersionAhead(v1::VersionAhead::default()));
        assert!(matches!(merge_results(vec![(0, ahead()), (1, ahead())]), Err(Refusal::VersionAhead(_))));
        let outcomes = merge_results(vec![(1, ahead()), (0, committed())]).unwrap();
        assert_eq!(
            outcomes.iter().map(v1::CommitOutcome::code).collect::<Vec<_>>(),
            [Code::Committed, Code::Malformed]
        );
        let unknown = Err(Refusal::UnknownGrant(v1::UnknownGrant::default()));
        let outcomes = merge_results(vec![(0, committed()), (1, unknown)]).unwrap();
        assert_eq!(outcomes[1].code(), Code::UnknownGrant);
    }

    #[test]
    fn one_unresolved_part_makes_the_commit_indeterminate() {
        let lost = || Err(Refusal::Indeterminate(v1::Indeterminate { why: "lost".into() }));
        let not_ready = || Err(Refusal::NotReady(v1::NotReady::default()));
        assert!(matches!(merge_results(vec![(0, committed()), (1, lost())]), Err(Refusal::Indeterminate(_))));
        assert!(matches!(merge_results(vec![(0, committed()), (1, not_ready())]), Err(Refusal::Indeterminate(_))));
        assert!(matches!(merge_results(vec![(0, not_ready()), (1, not_ready())]), Err(Refusal::NotReady(_))));
    }
}

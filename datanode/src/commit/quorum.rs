//! Decides how long the coordinator of a durable commit waits for the holders, which confirm at the pace of their
//! disks. The quorum here is the grant's minimum number of copies, not a majority of voters. An *entry* of the commit
//! names one value, and a *part* is as many entries as fit in one Raft command.
//!
//! A part is published as soon as enough holders have synced it, so a slow disk is passed over. The other holders join
//! by a second Publish, or later through their offers.
//!
//! A holder that is still syncing reports this, which distinguishes it from a dead one. If the commit needs that
//! holder, the coordinator waits and finally tells the writer to retry, because the shard would record its refusal
//! permanently. A holder whose disk hangs refuses instead.
//!
//! On full links or a busy host, a holder's reply may be late. The writer of a page would rather wait than send the page
//! again, so it states its *patience*, for which a silent holder counts like a syncing one.

use super::coordinator::{CONFIRM_MAX, Commit, ConfirmResult, EntryResults, IndexedEntry, not_ready};
use crate::calls::scope::in_current_call;
use futures::FutureExt as _;
use quarry_proto::v1::{self, commit_outcome::Code};
use quarry_wire::ids::NodeId;
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep, timeout_at},
};

/// The wait for a syncing holder leaves `1 / PUBLISH_SHARE` of the remaining time for the Publish.
const PUBLISH_SHARE: u32 = 8;
/// The pause before a Confirm is repeated.
const REPEAT_PAUSE: Duration = Duration::from_millis(10);
/// A Confirm that fails later than this has met silence, and not a closed port.
const REFUSAL_TIME_MAX: Duration = Duration::from_millis(250);
/// Timeout of the Publish by which a late holder joins.
const JOIN_TIMEOUT: Duration = Duration::from_secs(5);

type Confirmations = BTreeMap<NodeId, ConfirmResult>;
type Entries = Arc<[v1::CommitEntry]>;

impl Commit {
    /// Confirms one part at `needed` holders and publishes it.
    pub(super) async fn commit_durable_part(&self, part: Vec<IndexedEntry>, needed: usize) -> (EntryResults, u64) {
        let entries: Entries = part.iter().map(|(_, entry)| entry.clone()).collect();
        let mut pending = JoinSet::new();
        for holder in self.holders.iter().copied() {
            let confirm = self.clone().confirm_synced(holder, Arc::clone(&entries));
            pending.spawn(in_current_call(confirm.map(move |confirmation| (holder, confirmation))));
        }
        let mut confirmations = Confirmations::new();
        while shortfalls(&confirmations, entries.len(), needed).next().is_some()
            && let Some(finished) = pending.join_next().await
        {
            confirmations.extend(finished.ok());
        }
        while let Some(finished) = pending.try_join_next() {
            confirmations.extend(finished.ok());
        }
        if depends_on_syncing(&confirmations, entries.len(), needed) {
            return not_ready(part, "a needed holder has not synced its journal yet", &confirmations);
        }
        let (results, applied_ms) = self.publish_part(part, confirmations).await;
        // Late holders are published only if every entry has an outcome (`codes` is `Some`). Otherwise their single
        // attestation could be the first that the shard sees, and it would refuse the entry for too few copies.
        let codes: Option<Vec<Code>> = results.iter().map(|(_, it)| Some(it.as_ref().ok()?.code())).collect();
        if !pending.is_empty() && codes.is_some_and(|codes| codes.contains(&Code::Committed)) {
            tokio::spawn(in_current_call(self.clone().join_late(pending, entries)));
        }
        (results, applied_ms)
    }

    /// Requests a holder's confirmation, and repeats the request while the holder is syncing or late.
    async fn confirm_synced(self, holder: NodeId, entries: Entries) -> ConfirmResult {
        let mut heard_at = Instant::now();
        let last = self.deadline - self.deadline.saturating_duration_since(heard_at) / PUBLISH_SHARE;
        let mut confirmation = self.confirm_patiently(holder, &entries, self.confirm_timeout(), heard_at).await;
        loop {
            let limit = match confirmation {
                ConfirmResult::Syncing => {
                    heard_at = Instant::now();
                    CONFIRM_MAX
                }
                ConfirmResult::Late => self.patience.saturating_sub(heard_at.elapsed()).min(CONFIRM_MAX),
                _ => return confirmation,
            };
            let again = async {
                sleep(REPEAT_PAUSE).await;
                self.confirm_patiently(holder, &entries, limit, heard_at).await
            };
            let Ok(next) = timeout_at(last, again).await else { return confirmation };
            confirmation = next;
        }
    }

    /// One Confirm of at most `limit`, at a holder that has been silent since `heard_at`.
    async fn confirm_patiently(
        &self,
        holder: NodeId,
        entries: &[v1::CommitEntry],
        limit: Duration,
        heard_at: Instant,
    ) -> ConfirmResult {
        let began = Instant::now();
        let confirmation = self.confirm_at(holder, entries, began + limit).await;
        // The connection to a process that has ended fails at once.
        let has_timed_out =
            matches!(confirmation, ConfirmResult::NoReply(_)) && began.elapsed() >= (limit / 2).min(REFUSAL_TIME_MAX);
        if has_timed_out && heard_at.elapsed() < self.patience { ConfirmResult::Late } else { confirmation }
    }

    /// Publishes the attestation of each holder that confirms after the commit.
    async fn join_late(mut self, mut pending: JoinSet<(NodeId, ConfirmResult)>, entries: Entries) {
        while let Some(finished) = pending.join_next().await {
            let Ok((holder, ConfirmResult::Attested { attested, refused })) = finished else { continue };
            if attested.is_empty() {
                continue;
            }
            let covered = (0..entries.len()).filter(|index| !refused.contains_key(index));
            let covered = covered.map(|index| entries[index].clone()).collect();
            self.deadline = Instant::now() + JOIN_TIMEOUT;
            if let Err(why) = self.publish(covered, vec![attested]).await {
                tracing::debug!(%holder, grant = %self.grant, %why, "late holder not published");
            }
        }
    }
}

/// The number of missing attestations of each entry that has too few.
fn shortfalls(confirmations: &Confirmations, entries: usize, needed: usize) -> impl Iterator<Item = usize> {
    let attested = |entry| confirmations.values().filter(|confirmation| confirmation.attests(entry)).count();
    (0..entries).map(move |entry| needed.saturating_sub(attested(entry))).filter(|missing| *missing > 0)
}

/// Whether an entry lacks only attestations that the syncing or late holders can still provide.
fn depends_on_syncing(confirmations: &Confirmations, entries: usize, needed: usize) -> bool {
    let syncing =
        confirmations.values().filter(|it| matches!(it, ConfirmResult::Syncing | ConfirmResult::Late)).count();
    shortfalls(confirmations, entries, needed).any(|missing| missing <= syncing)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_commit_waits_only_for_a_syncing_holder_that_can_complete_it() {
        let attested = |refused: &[usize]| ConfirmResult::Attested {
            attested: bytes::Bytes::new(),
            refused: refused.iter().map(|entry| (*entry, None)).collect(),
        };
        let dead = || ConfirmResult::NoReply(String::new());
        let waits = |results: Vec<ConfirmResult>| depends_on_syncing(&(1..).map(NodeId).zip(results).collect(), 4, 2);
        assert!(waits(vec![attested(&[]), ConfirmResult::Syncing]));
        assert!(waits(vec![attested(&[]), attested(&[3]), ConfirmResult::Syncing]));
        assert!(!waits(vec![attested(&[]), attested(&[]), ConfirmResult::Syncing]));
        assert!(waits(vec![attested(&[]), ConfirmResult::Late]));
        assert!(!waits(vec![attested(&[]), dead()]));
        assert!(!waits(vec![dead(), ConfirmResult::Syncing]));
    }
}

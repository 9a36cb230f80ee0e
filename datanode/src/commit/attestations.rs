//! Collects the holders' attestations for the coordinator of a commit.
//!
//! A commit has one *entry* per written value, and is cut into *parts* that each fit in a Raft command. A holder signs
//! all the entries that it accepts with one signature. The coordinator then sends entries and signatures to the shard
//! in a `Publish` call, where each signature must cover exactly the entries of that call.

use super::{
    Coordinator,
    confirm::{ConfirmError, EntryRefusal},
    coordinator::{CONFIRM_MAX, CONFIRM_SHARE, Commit, ConfirmResult},
};
use bytes::Bytes;
use futures::future::join_all;
use quarry_proto::{convert, refusal::Refusal, rpc, v1};
use quarry_trust::Expect;
use quarry_wire::{attestation::AttestationBatch, ids::NodeId, keyring::TrustError};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};
use tokio::{
    task::yield_now,
    time::{Instant, timeout_at},
};
use tonic::Status;

impl Commit {
    /// Collects the signatures of `signers` over exactly `entries`. A holder that signed a different set must confirm
    /// again, and is excluded if it refuses.
    ///
    /// The first `confirmations` were for a part of `requested` entries, in which `members` are the indexes of
    /// `entries`. Every signer has accepted all of these, so its signature fits if it has accepted no others.
    pub(super) async fn collect_attestations(
        &self,
        signers: &BTreeSet<NodeId>,
        members: &[usize],
        entries: &[v1::CommitEntry],
        requested: usize,
        confirmations: &mut BTreeMap<NodeId, ConfirmResult>,
    ) -> Vec<Bytes> {
        let mut attested = Vec::with_capacity(signers.len());
        let mut again = BTreeSet::new();
        for holder in signers {
            match confirmations.get(holder) {
                Some(ConfirmResult::Attested { attested: signed, refused })
                    if requested - refused.len() == members.len() =>
                {
                    attested.push(signed.clone());
                }
                _ => {
                    again.insert(*holder);
                }
            }
        }
        if !again.is_empty() {
            for (holder, confirmation) in self.confirm_all(&again, entries).await {
                match confirmation {
                    ConfirmResult::Attested { attested: signed, refused } if refused.is_empty() => {
                        attested.push(signed)
                    }
                    other => tracing::warn!(%holder, why = other.why(), "holder no longer confirms the commit"),
                }
            }
        }
        attested
    }

    /// Requests confirmation from all `holders` concurrently.
    pub(super) async fn confirm_all(
        &self,
        holders: &BTreeSet<NodeId>,
        entries: &[v1::CommitEntry],
    ) -> BTreeMap<NodeId, ConfirmResult> {
        let deadline = Instant::now() + self.confirm_timeout();
        let requested = holders.iter().map(async |holder| {
            if *holder == self.coordinator.attestor.node() && holders.len() > 1 {
                // Send the remote requests first, so that they overlap with the local check.
                yield_now().await;
            }
            (*holder, self.confirm_at(*holder, entries, deadline).await)
        });
        join_all(requested).await.into_iter().collect()
    }

    /// How long a holder may stay silent before it is excluded.
    pub(super) fn confirm_timeout(&self) -> Duration {
        (self.deadline.saturating_duration_since(Instant::now()) / CONFIRM_SHARE).min(CONFIRM_MAX)
    }

    /// Requests one holder's confirmation.
    pub(super) async fn confirm_at(
        &self,
        holder: NodeId,
        entries: &[v1::CommitEntry],
        deadline: Instant,
    ) -> ConfirmResult {
        if holder == self.coordinator.attestor.node() {
            return self.confirm_local(entries, deadline).await;
        }
        let confirmation = timeout_at(deadline, self.confirm_remote(holder, entries, deadline)).await;
        let confirmation = confirmation.unwrap_or_else(|_| ConfirmResult::NoReply("no answer in time".to_owned()));
        if matches!(confirmation, ConfirmResult::NoReply(_)) {
            self.coordinator.peers.suspect(holder);
        }
        confirmation
    }

    async fn confirm_local(&self, entries: &[v1::CommitEntry], deadline: Instant) -> ConfirmResult {
        match self.coordinator.attestor.confirm(self.grant, self.writer, entries, deadline).await {
            Ok(verdict) => ConfirmResult::Attested {
                attested: verdict.attested,
                refused: verdict.refused.into_iter().map(|(entry, why)| (entry, Some(why))).collect(),
            },
            Err(ConfirmError::Refused(refusal)) => ConfirmResult::Refused(refusal.to_string()),
            Err(ConfirmError::Syncing) => ConfirmResult::Syncing,
        }
    }

    async fn confirm_remote(&self, holder: NodeId, entries: &[v1::CommitEntry], deadline: Instant) -> ConfirmResult {
        let Coordinator { cluster, peers, .. } = &*self.coordinator;
        let address = cluster.address_of(holder, deadline).await;
        let Some(address) = address else { return ConfirmResult::NoReply("its address is not known".to_owned()) };
        let request = v1::ConfirmRequest {
            grant: Some(self.grant.into()),
            writer: Bytes::copy_from_slice(&self.writer.0),
            entries: entries.to_vec(),
        };
        let reply = match peers.channels.to(&address, Expect::data_node(holder)) {
            Ok(link) => link.call(rpc::confirm(&request), deadline).await,
            Err(status) => Err(status),
        };
        let reply = match reply {
            Ok(reply) => reply,
            Err(status) => return failed_confirm(&status),
        };
        let refused: BTreeMap<usize, Option<EntryRefusal>> =
            reply.refused.iter().filter_map(|entry| Some((usize::try_from(*entry).ok()?, None))).collect();
        let in_range = refused.keys().all(|entry| *entry < entries.len());
        // A holder signs unless it refuses every entry.
        let has_signed = !reply.attested.is_empty();
        let should_have_signed = refused.len() != entries.len();
        if !in_range || has_signed != should_have_signed {
            return ConfirmResult::Refused("its reply is inconsistent".to_owned());
        }
        if let Err(why) = self.verify_attestation(holder, &reply.attested, entries.len() - refused.len()) {
            return ConfirmResult::Refused(why);
        }
        ConfirmResult::Attested { attested: reply.attested, refused }
    }

    /// Verifies an attestation as far as possible locally, because one bad signature fails the whole Publish.
    fn verify_attestation(&self, holder: NodeId, attested: &Bytes, count: usize) -> Result<(), String> {
        if count == 0 {
            return Ok(());
        }
        let signed = convert::signed::<AttestationBatch>(attested).map_err(|error| error.to_string())?;
        let batch = signed.statement;
        if batch.node != holder || batch.leaves as usize != count {
            return Err(format!("it signed {} entries as {}, {count} were confirmed", batch.leaves, batch.node));
        }
        match self.coordinator.cluster.view().verify(signed) {
            // The shard may know a certificate that this node does not.
            Ok(_) | Err(TrustError::UnknownCertificate { .. }) => Ok(()),
            Err(error) => Err(error.to_string()),
        }
    }
}

impl ConfirmResult {
    pub(super) fn attests(&self, entry: usize) -> bool {
        matches!(self, Self::Attested { refused, .. } if !refused.contains_key(&entry))
    }

    /// Whether the holder has neither attested nor refused.
    pub(super) const fn is_unfinished(&self) -> bool {
        matches!(self, Self::NoReply(_) | Self::Syncing | Self::Late)
    }

    pub(super) fn why(&self) -> &str {
        match self {
            Self::Attested { .. } => "it refuses some entries",
            Self::Late => "no answer yet",
            Self::Syncing => "its journal is still syncing",
            Self::Refused(why) | Self::NoReply(why) => why,
        }
    }
}

/// Classifies a failed Confirm call.
fn failed_confirm(status: &Status) -> ConfirmResult {
    match Refusal::from_status(status) {
        Some(Refusal::NotReady(_)) => ConfirmResult::Syncing,
        Some(refusal) => ConfirmResult::Refused(refusal.to_string()),
        None => ConfirmResult::NoReply(status.message().to_owned()),
    }
}

/// Returns this node's reason for refusing `entry`, if it proves that the entry was never committed.
pub(super) fn final_local_refusal(
    confirmations: &BTreeMap<NodeId, ConfirmResult>,
    own: NodeId,
    entry: usize,
) -> Option<String> {
    let Some(ConfirmResult::Attested { refused, .. }) = confirmations.get(&own) else { return None };
    let why = refused.get(&entry)?.as_ref()?;
    if why.is_final() { Some(why.to_string()) } else { None }
}

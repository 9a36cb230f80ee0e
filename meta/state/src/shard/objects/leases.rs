//! Request leases: the commits and deletes that may still reach an origin.
//!
//! A paused sender or a slow network can deliver a request after any deadline of Quarry's. Each request is therefore
//! signed to end at a time of the origin's own clock, and that time is replicated before the request is sent.
//!
//! A *commit* here is the request that makes an upload visible in the origin.

use quarry_wire::{
    object::OriginKind,
    units::{LogTime, millis},
};
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The leader's settings for one origin.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct OriginRules {
    /// The kind of origin.
    pub kind: OriginKind,
    /// How long a commit or delete is valid, by the origin's clock.
    pub request_ttl: Duration,
    /// The most that the clocks of two servers of the origin differ.
    pub clock_margin: Duration,
}

impl OriginRules {
    /// The end of a request that follows a HEAD dated `origin_ms`.
    #[must_use]
    pub fn not_after_ms(&self, origin_ms: u64) -> u64 {
        origin_ms.saturating_add(millis(self.request_ttl))
    }

    /// The allowance for clock skew in the origin. A folder needs none: it checks the deadline and acts under one lock,
    /// by the clock that also dates its HEADs.
    fn margin(&self) -> Duration {
        if self.kind == OriginKind::Folder { Duration::ZERO } else { self.clock_margin }
    }
}

/// A request that changes an origin.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub enum OriginRequest {
    /// A commit: create-once, or on condition of the ETag of an earlier version.
    Commit {
        /// The upload, which must be the object's current one.
        upload_id: String,
    },
    /// A delete on condition of an ETag.
    Delete,
    /// A delete that names an S3 version ID. Only stored leases and entries have it.
    DeleteVersion,
}

/// Identifies a lease within one life of a key.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LeaseId(pub(super) u64);

/// The condition that stops a request before its deadline.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
enum Precondition {
    /// A commit of the current upload. S3 does not promise that the abort stops it.
    Abort,
    /// A commit of a replaced upload. Its ID is forgotten, so it cannot be aborted.
    None,
    /// A delete by ETag. Azure never repeats an ETag, but S3 derives it from the bytes.
    Etag,
    /// A delete by version ID, which cannot affect another object.
    VersionId,
}

impl Precondition {
    /// Whether this condition makes a late request harmless in such an origin, so that the shard need not wait for the
    /// end of its lease.
    const fn holds(self, kind: OriginKind) -> bool {
        matches!((self, kind), (Self::Etag, OriginKind::Azure) | (Self::VersionId, _))
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct RequestLease {
    /// `None` once it can no longer be returned.
    id: Option<LeaseId>,
    precondition: Precondition,
    not_after_ms: u64,
}

/// The leases of one object's unanswered requests. Only the newest lease can be returned. Older ones are merged into
/// one per [`Precondition`], with the latest end, so the list has at most five entries.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(super) struct Leases {
    unanswered: Vec<RequestLease>,
    /// When the shard was last restored. The restored state may lack leases that were taken before then.
    pub(super) restored_at: Option<LogTime>,
}

impl Leases {
    pub(super) const fn is_empty(&self) -> bool {
        self.unanswered.is_empty() && self.restored_at.is_none()
    }

    pub(super) fn take(&mut self, id: LeaseId, request: &OriginRequest, not_after_ms: u64) {
        let precondition = match request {
            OriginRequest::Commit { .. } => Precondition::Abort,
            OriginRequest::Delete => Precondition::Etag,
            OriginRequest::DeleteVersion => Precondition::VersionId,
        };
        for lease in std::mem::take(&mut self.unanswered) {
            match self.unanswered.iter_mut().find(|kept| kept.precondition == lease.precondition) {
                Some(kept) => kept.not_after_ms = kept.not_after_ms.max(lease.not_after_ms),
                None => self.unanswered.push(RequestLease { id: None, ..lease }),
            }
        }
        self.unanswered.push(RequestLease { id: Some(id), precondition, not_after_ms });
    }

    /// Removes the lease `id` if it is the newest, and returns whether it did.
    pub(super) fn give_back(&mut self, id: LeaseId) -> bool {
        let returned = self.unanswered.pop_if(|newest| newest.id == Some(id));
        self.unanswered.shrink_to_fit();
        returned.is_some()
    }

    /// Adds the leases of an earlier version, which can then no longer be returned.
    pub(super) fn absorb(&mut self, earlier: Self) {
        for lease in earlier.unanswered {
            let is_alike = |kept: &&mut RequestLease| kept.id.is_none() && kept.precondition == lease.precondition;
            match self.unanswered.iter_mut().find(is_alike) {
                Some(kept) => kept.not_after_ms = kept.not_after_ms.max(lease.not_after_ms),
                None => self.unanswered.insert(0, RequestLease { id: None, ..lease }),
            }
        }
        self.restored_at = self.restored_at.max(earlier.restored_at);
    }

    /// Records that the upload of all commits so far has been replaced.
    pub(super) fn replace_upload(&mut self) {
        for lease in self.unanswered.iter_mut().filter(|lease| lease.precondition == Precondition::Abort) {
            lease.precondition = Precondition::None;
        }
    }

    /// How long a request may still take effect after a HEAD that was sent at `sent_at` and is dated `origin_ms`.
    pub(super) fn wait(&self, rules: &OriginRules, origin_ms: u64, sent_at: LogTime) -> Duration {
        let unguarded = self.unanswered.iter().filter(|lease| !lease.precondition.holds(rules.kind));
        let end = unguarded.map(|lease| lease.not_after_ms.saturating_add(millis(rules.margin()))).max();
        let recorded = Duration::from_millis(end.unwrap_or(0).saturating_sub(origin_ms));
        // Log time never runs faster than real time, so it measures the life of a forgotten lease.
        let forgotten = self.restored_at.map(|at| at.after(rules.request_ttl).after(rules.margin()).since(sent_at));
        recorded.max(forgotten.unwrap_or_default())
    }
}

//! Decides the next step for an object from the origin's reply to a HEAD request.
//!
//! For each due record, the leader reads the record, aborts its upload if [`ObjectRecord::needs_abort`] and its
//! [`ObjectRecord::inherited_uploads`], sends a HEAD to the origin, and calls [`ObjectRecord::judge`], in this order. No
//! reply to a commit or a delete decides anything: only a HEAD does. The exception is the success of a small object's
//! single request, which names the new ETag.
//!
//! A *commit* here is the request that makes an upload visible in the origin.

use super::{Detail, ObjectCommand, ObjectRecord, OriginRules, UploadEnd};
use quarry_wire::{
    ids::WriterId,
    object::UploadState,
    units::LogTime,
    version::{HybridClock, Version},
};
use sha2::{Digest as _, Sha256};
use std::time::Duration;

/// The longest pause between HEADs while a request may still land. It bounds how long a late commit goes unnoticed.
const HEAD_INTERVAL_MAX: Duration = Duration::from_secs(60);

/// A successful HEAD request for one key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Seen {
    /// The leader's log clock before it sent the HEAD.
    pub sent_at: LogTime,
    /// The origin's time at or before the HEAD.
    pub origin_ms: u64,
    /// The object under the key, if any.
    pub object: Option<SeenObject>,
}

/// An object in an origin.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SeenObject {
    /// Its ETag.
    pub etag: String,
    /// Its length in bytes.
    pub length: u64,
    /// The version and checksum in its metadata, if Quarry uploaded it.
    pub uploaded_as: Option<(Version, u32)>,
}

impl SeenObject {
    fn version(&self) -> Version {
        self.uploaded_as.map_or_else(|| foreign_version(&self.etag), |(version, _)| version)
    }
}

/// The version under which a tombstone names another program's object: clock 0, and a hash of the ETag as the writer.
#[must_use]
pub fn foreign_version(etag: &str) -> Version {
    let digest = Sha256::new().chain_update(b"quarry-foreign-v1").chain_update(etag).finalize();
    Version { clock: HybridClock(0), writer: WriterId(*digest.first_chunk().expect("a digest has 32 bytes")) }
}

/// The leader's next step after a HEAD.
#[derive(Clone, PartialEq, Eq, Debug)]
#[expect(clippy::large_enum_variant, reason = "each step is used at once, and none is stored")]
pub enum NextStep {
    /// Go on with the upload. If the HEAD found an object, it is an earlier version, which the commit replaces.
    Upload,
    /// Delete the object that the HEAD found, under a lease. Then start again.
    Delete,
    /// Propose this command, which ends the attempt.
    Propose(ObjectCommand),
}

impl ObjectRecord {
    /// Decides the next step for a due record. `self` must have been read before the abort and the HEAD.
    #[must_use]
    pub fn judge(&self, seen: &Seen, rules: &OriginRules) -> NextStep {
        let end = |end| NextStep::Propose(ObjectCommand::EndUpload { object: self.id.clone(), end });
        let is_earlier = |found: &SeenObject| found.uploaded_as.is_some_and(|(version, _)| self.inherits(version));
        match (&self.manifest, &seen.object) {
            // The origin still has the version that this tombstone deletes, or an earlier one.
            (None, Some(found)) if found.version() == self.id.version || is_earlier(found) => NextStep::Delete,
            (Some(own), Some(found))
                if found.uploaded_as == Some((self.id.version, own.checksum)) && found.length == own.length =>
            {
                end(UploadEnd::Uploaded { etag: found.etag.clone() })
            }
            // No upload is wanted, so the record only waits for its unanswered requests.
            _ if self.is_abandoned() => NextStep::Propose(self.settle_or_defer(seen, rules)),
            (_, Some(found)) if !is_earlier(found) => end(UploadEnd::Conflict(describe(found))),
            _ if self.has_unsettled() => NextStep::Propose(self.wait_out(seen, rules)),
            _ => NextStep::Upload,
        }
    }

    /// The command after a HEAD that found nothing under the key of an uploaded object. `self` must have been read
    /// before the HEAD, which was sent at `sent_at` and is dated `origin_ms`.
    ///
    /// A record without pages stays while an unanswered commit may still put the object back: no delete could remove
    /// that object afterwards.
    #[must_use]
    pub fn judge_absent(&self, sent_at: LogTime, origin_ms: u64, rules: &OriginRules) -> Option<ObjectCommand> {
        let is_safe = self.has_pages() || self.leases.wait(rules, origin_ms, sent_at).is_zero();
        if self.state() != Some(UploadState::Uploaded) || !is_safe {
            return None;
        }
        Some(ObjectCommand::Vanished { object: self.id.clone(), revision: self.revision })
    }

    /// Whether the record's upload or end may have to wait for a request without a reply.
    #[must_use]
    pub fn awaits_late_request(&self) -> bool {
        self.has_unsettled() || self.manifest.is_none() && !self.leases.is_empty()
    }

    /// The command that follows a HEAD which did not find the object.
    fn settle_or_defer(&self, seen: &Seen, rules: &OriginRules) -> ObjectCommand {
        let object = self.id.clone();
        let revision = self.revision;
        let wait = self.leases.wait(rules, seen.origin_ms, seen.sent_at).max(self.inherited_wait(seen, rules));
        if wait.is_zero() {
            return ObjectCommand::Settle { object, revision };
        }
        ObjectCommand::Defer {
            object,
            revision: Some(revision),
            after: wait.min(HEAD_INTERVAL_MAX),
            detail: waiting(wait),
        }
    }

    /// The command that precedes an upload while a request of an earlier version may undo it. Its condition would not
    /// stop that request, because S3 gives equal bytes the same ETag.
    fn wait_out(&self, seen: &Seen, rules: &OriginRules) -> ObjectCommand {
        let wait = self.inherited_wait(seen, rules);
        let detail = if wait.is_zero() { Detail::default() } else { waiting(wait) };
        ObjectCommand::WaitOut {
            object: self.id.clone(),
            revision: self.revision,
            after: wait.min(HEAD_INTERVAL_MAX),
            detail,
        }
    }
}

fn waiting(wait: Duration) -> Detail {
    let seconds = wait.as_millis().div_ceil(1000);
    Detail::new(format!("a request without a reply may still reach the origin for {seconds} s"))
}

fn describe(SeenObject { etag, length, uploaded_as, .. }: &SeenObject) -> Detail {
    let writer = uploaded_as.map_or_else(
        || "that Quarry did not write".to_owned(),
        |(version, checksum)| format!("with version {version} and checksum {checksum:08x}"),
    );
    Detail::new(format!("the origin has another object of this name, {writer}: {length} bytes, ETag {etag}"))
}

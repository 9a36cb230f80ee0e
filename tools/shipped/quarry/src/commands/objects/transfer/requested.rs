//! Decides whether an existing object has the options that a repeated put asks for.
//!
//! An object with the same bytes counts as copied only if it also has these options. Otherwise the transfer reports the
//! difference as a conflict.

use quarry_client::{Metadata, ObjectStat, Objects, UploadMode, UploadState, rules::SAVED_MS};
use std::time::Duration;

/// The options on the command line. The namespace supplies the others.
#[derive(Default)]
pub(super) struct Requested {
    pub(super) copies: Option<u8>,
    pub(super) hold: Option<Duration>,
    pub(super) upload: Option<UploadMode>,
    pub(super) content_type: Option<String>,
    pub(super) metadata: Option<Metadata>,
}

impl Requested {
    /// How `found` falls short of the request, if it does. `moved` is a source that is deleted afterwards. `persists`
    /// tells that the command starts a manual upload.
    pub(super) fn difference(
        &self,
        objects: &Objects,
        found: &ObjectStat,
        moved: Option<&ObjectStat>,
        persists: bool,
    ) -> Option<&'static str> {
        let policy = objects.policy();
        let copies = self.copies.unwrap_or_else(|| objects.info().copies);
        let upload = self.upload.unwrap_or(policy.upload);
        let wants_hold = self.hold.or(policy.hold).is_some();
        if self.content_type.is_some() && self.content_type != found.content_type {
            return Some("with another content type");
        }
        if self.metadata.as_ref().is_some_and(|metadata| *metadata != found.metadata) {
            return Some("with other metadata");
        }
        let lacks = |(name, value)| name != SAVED_MS && found.metadata.get(name) != Some(value);
        if self.metadata.is_none() && moved.is_some_and(|source| source.metadata.iter().any(lacks)) {
            return Some("without the metadata of the source");
        }
        match found.state {
            // Holds and copies do not decide whether an object survives once the origin has it.
            None | Some(UploadState::Uploaded) => None,
            Some(UploadState::Never) if upload != UploadMode::Never => Some("is never uploaded"),
            Some(UploadState::Manual) if upload == UploadMode::Auto && !persists => Some("waits for a persist"),
            // An unwanted hold is always a difference, but a missing one only if the object is never uploaded. A put
            // that the origin could not check gets no hold, so the same command may have stored this object.
            Some(state) if found.hold_left.is_some() != wants_hold && (!wants_hold || state == UploadState::Never) => {
                Some("with another TTL")
            }
            _ if found.copies < copies => Some("with fewer copies"),
            _ => None,
        }
    }
}

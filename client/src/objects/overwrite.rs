//! The conditions of a put, and reads that meet an overwrite.

use super::{Objects, error::ObjectError, options::ObjectOptions};
use crate::error::{CallError, untrusted};
use bytes::Bytes;
use quarry_proto::v1::{self, open_object_request::Condition};
use quarry_wire::{object::ObjectKey, version::Version};
use tokio::time::Instant;

impl ObjectOptions {
    /// Makes a put fail with [`ObjectError::Exists`] if the key has an object, and with [`ObjectError::Origin`] if the
    /// origin cannot say. Replaces [`if_version`](Self::if_version).
    pub const fn if_absent(mut self) -> Self {
        self.needs_check = true;
        self.create_once()
    }

    /// Makes a put act as it does without the namespace's option overwrite. Unlike [`if_absent`](Self::if_absent), it goes
    /// on while the origin is unavailable, and its upload then ends in a conflict if the key was taken.
    pub const fn create_once(mut self) -> Self {
        self.if_absent = true;
        self.if_version = None;
        self
    }

    /// Makes a put fail with [`ObjectError::VersionMismatch`] unless it replaces this version. Needs a namespace with
    /// the option overwrite. Replaces [`if_absent`](Self::if_absent).
    ///
    /// A delete, in any namespace, fails in the same way if the key has another object.
    pub const fn if_version(mut self, version: Version) -> Self {
        (self.if_absent, self.needs_check) = (false, false);
        self.if_version = Some(version);
        self
    }

    pub(crate) fn condition(&self) -> Condition {
        self.if_version.map_or(Condition::IfAbsent(self.if_absent), |version| Condition::IfVersion(version.into()))
    }
}

impl Objects {
    /// Whether a put replaces an existing object, as the namespace was set when the handle was opened.
    #[must_use]
    pub fn overwrites(&self) -> bool {
        self.namespace.overwrites
    }

    /// Reads a whole object. Starts over once after a change in the origin, and until the timeout after overwrites.
    pub(super) async fn get_latest(&self, key: &ObjectKey) -> Result<Option<Bytes>, ObjectError> {
        let mut retry_until = None;
        loop {
            match (self.get_once(key).await, retry_until) {
                (Err(ObjectError::Changed { .. } | ObjectError::Deleted { .. }), None) => {
                    retry_until = Some(self.limit()?.step());
                }
                (Err(ObjectError::Deleted { .. }), Some(end)) if Instant::now() < end => {}
                (result, _) => return result,
            }
        }
    }

    /// Checks the condition of the put of version `own` against an object that only the origin has. The shard's leader
    /// does so only when it opens a put that may be uploaded.
    pub(super) async fn check_origin_only(&self, key: &ObjectKey, own: Version) -> Result<(), ObjectError> {
        let ObjectOptions { if_absent, if_version, needs_check, .. } = *self.options;
        if if_version.is_none() && !needs_check && !(if_absent && self.overwrites()) {
            return Ok(());
        }
        let stat = Box::pin(self.find(key, self.limit()?)).await?.0;
        let found = stat.as_ref().and_then(|stat| stat.version);
        match stat {
            // The shard has a record and checks the condition itself, or this completion is a repeat.
            Some(stat) if stat.state.is_some() || found == Some(own) => Ok(()),
            Some(_) if if_absent => Err(ObjectError::Exists { key: key.clone(), version: None }),
            _ if found == if_version => Ok(()),
            _ => Err(ObjectError::VersionMismatch { key: key.clone(), found }),
        }
    }

    /// Corrects the error of a publish. A put that may replace an object finds its key taken only if its session is
    /// gone: an earlier attempt may have published it, and another put replaced it since.
    pub(super) fn after_publish(&self, error: ObjectError) -> ObjectError {
        let may_replace = self.options.if_version.is_some() || self.overwrites() && !self.options.if_absent;
        match error {
            ObjectError::Exists { key, .. } if may_replace => {
                ObjectError::Indeterminate { key, why: "its session has ended, and the key has another version".into() }
            }
            other => other,
        }
    }
}

pub(crate) fn mismatch(key: &ObjectKey, message: v1::VersionMismatch) -> Result<ObjectError, CallError> {
    let found = message.found.map(Version::try_from).transpose().map_err(|error| untrusted(&error.to_string()))?;
    Ok(ObjectError::VersionMismatch { key: key.clone(), found })
}

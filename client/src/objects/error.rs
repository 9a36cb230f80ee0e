//! The errors of calls on objects.

use super::types::ObjectStat;
use crate::error::{CallError, GetError, NamespaceError, PutError, documented_name, node_list};
use quarry_proto::{refusal::Refusal, v1};
use quarry_wire::{
    ids::NodeId,
    object::{ObjectKey, ObjectKeyError, UploadState},
    version::Version,
};
use std::{fmt, io, sync::Arc, time::Duration};

const OVERWRITE_RULE: &str =
    "a put replaces only Quarry's objects, with the namespace option overwrite and no condition";
/// Why a call on objects failed.
///
/// A failed put stored nothing, unless the error is [`Stored`](Self::Stored) or [`Indeterminate`](Self::Indeterminate).
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ObjectError {
    /// The key is not a valid key of an object.
    #[error(transparent)]
    InvalidKey(#[from] ObjectKeyError),
    /// An option or argument is out of range, or does not suit the namespace.
    #[error("{} must be {expected}, found {found}", documented_name(option))]
    InvalidOption {
        /// The original name of the option: `hold` for the TTL.
        option: String,
        /// The requirement.
        expected: String,
        /// The rejected value.
        found: String,
    },
    /// The pages of an [`ObjectWriter`](crate::ObjectWriter) do not form an object.
    #[error("page {number} {why}")]
    InvalidPage {
        /// The page, from 0.
        number: u32,
        /// The rule that it breaks.
        why: String,
    },
    /// A part of a [`Multipart`](crate::Multipart) cannot be stored, or cannot be used in its completion.
    #[error("part {number} {why}")]
    InvalidPart {
        /// The part's number.
        number: u32,
        /// The rule that it breaks.
        why: String,
    },
    /// The multipart upload is not open.
    #[error("{key} has no such multipart upload: it was completed or aborted, or has expired")]
    NoSuchUpload {
        /// The key.
        key: ObjectKey,
    },
    /// The object is larger than any object may be.
    #[error("an object has at most {limit} bytes, this one has at least {found}: split it")]
    TooLarge {
        /// The maximum size in bytes.
        limit: u64,
        /// The size in bytes, as far as it is known.
        found: u64,
    },
    /// The requested bytes do not fit in this machine's memory.
    #[error("cannot allocate {bytes} bytes for one read: read the object in ranges, or as a stream")]
    OutOfMemory {
        /// The size of the read in bytes.
        bytes: u64,
    },
    /// The reader or file of a put failed, is too short, is not a regular file or changed during the put.
    #[error("cannot read the source of the put: {0}")]
    Source(#[source] Arc<io::Error>),
    /// The namespace could not be created.
    #[error(transparent)]
    Namespace(NamespaceError),
    /// The namespace holds values.
    #[error("the namespace {name:?} holds values, not objects")]
    NotObjects {
        /// The name of the namespace.
        name: String,
    },
    /// The key is taken, in the cluster or in the origin.
    #[error("the object {key} exists already{}; {OVERWRITE_RULE}", if version.is_some() { "" } else { " in the origin" })]
    Exists {
        /// The key.
        key: ObjectKey,
        /// The version in the cluster; `None` if only the origin has the object.
        version: Option<Version>,
    },
    /// The key's previous object is deleted, but the origin may still hold it.
    #[error("the delete of {key} has been pending in the origin for {}s{}", since.as_secs(), suffix(detail))]
    DeletePending {
        /// The key.
        key: ObjectKey,
        /// The time since the delete.
        since: Duration,
        /// The last error of the delete, or empty.
        detail: String,
    },
    /// The object is gone from the cluster, but the origin refused to remove it. The cluster keeps trying, and the key
    /// stays taken meanwhile.
    #[error("{key} is deleted in the cluster, but not in the origin: {cause}")]
    DeleteRefused {
        /// The key.
        key: ObjectKey,
        /// The origin's refusal.
        cause: OriginFailure,
    },
    /// The shard ended the put's session and freed its pages.
    #[error("the put of {key} has ended: its session expired, or its object was deleted; put it again")]
    SessionEnded {
        /// The key.
        key: ObjectKey,
    },
    /// The put or delete may or may not have taken effect. A stat shows which.
    #[error("it is not known whether {key} was changed: {why}")]
    Indeterminate {
        /// The key.
        key: ObjectKey,
        /// Why it is not known.
        why: String,
    },
    /// The put stored the object in the cluster, but its wait for the origin failed.
    #[error("{} is stored, in state {}, but the wait for the origin failed: {cause}", stat.key, state(stat))]
    Stored {
        /// The object, as last seen.
        stat: Box<ObjectStat>,
        /// Why the wait failed.
        cause: Box<Self>,
    },
    /// Neither the cluster nor the origin has the object to persist.
    #[error("there is no object {key}")]
    NotFound {
        /// The key.
        key: ObjectKey,
    },
    /// The object to persist is in state failed, conflict, expired or never.
    #[error("{} is not uploaded: its state is {}{}", stat.key, state(stat), suffix(&stat.detail))]
    NotUploaded {
        /// The object, with its state and the last error.
        stat: Box<ObjectStat>,
    },
    /// The timeout of a persist passed. The upload continues.
    #[error("{} was not uploaded in time: its state is {}{}", stat.key, state(stat), suffix(&stat.detail))]
    UploadTimeout {
        /// The object, with its last state and error.
        stat: Box<ObjectStat>,
    },
    /// Only the origin has the object to delete.
    #[error("{key} is only in the origin, and is not deleted without the option to include such objects")]
    OnlyInOrigin {
        /// The key.
        key: ObjectKey,
    },
    /// The object was deleted or overwritten after it was opened.
    #[error("{key} was deleted or overwritten after it was opened")]
    Deleted {
        /// The key.
        key: ObjectKey,
    },
    /// The origin's object was replaced or removed after it was opened or uploaded.
    #[error("another program has replaced or removed {key} in the origin")]
    Changed {
        /// The key.
        key: ObjectKey,
    },
    /// The object's hold has ended, and the origin does not have this version.
    #[error("the bytes of {key} are gone: its TTL ended in state {state}; delete it and put it again")]
    Expired {
        /// The key.
        key: ObjectKey,
        /// Its state: expired or conflict.
        state: UploadState,
    },
    /// The holders of a page were away until the deadline, and the object is not uploaded.
    #[error("page {page} of {key} is waiting for a holder ({}): try again when one is back", node_list(holders))]
    Waiting {
        /// The key.
        key: ObjectKey,
        /// The page, from 0.
        page: u32,
        /// The nodes that hold a copy.
        holders: Vec<NodeId>,
    },
    /// No node holds a page any more, and the object is not uploaded.
    #[error("page {page} of {key} is lost, no node holds a copy: delete the object and put it again")]
    Lost {
        /// The key.
        key: ObjectKey,
        /// The page, from 0.
        page: u32,
    },
    /// The bytes do not match their length or checksum.
    #[error("{key} failed verification: {what}")]
    Corrupt {
        /// The key.
        key: ObjectKey,
        /// The check that failed.
        what: String,
    },
    /// A request to the origin failed. This says nothing about whether the object exists.
    #[error(transparent)]
    Origin(#[from] OriginFailure),
    /// A page could not be written.
    #[error(transparent)]
    Put(PutError),
    /// A page could not be read.
    #[error(transparent)]
    Get(GetError),
    /// A call to the cluster failed.
    #[error(transparent)]
    Call(CallError),
    /// The key does not have the version that a put or delete expects, or that a persist has waited for.
    #[error("{key} does not have the expected version, but {}", found.map_or_else(|| "no object of Quarry".to_owned(), |it| it.to_string()))]
    VersionMismatch {
        /// The key.
        key: ObjectKey,
        /// Its version; `None` if it has no object, or one that another program wrote.
        found: Option<Version>,
    },
    /// A checkpoint is not deleted, because the origin has no later one yet.
    #[error("the checkpoint {folder} stays until the origin has a later one, such as step {step}")]
    AwaitsSuccessor {
        /// The folder of the checkpoint.
        folder: String,
        /// The first later step whose upload is due.
        step: u64,
    },
    /// A run has no complete checkpoint, but it has a finished save in another layout.
    #[error(
        "{key} shows a finished save in a layout that a run does not understand; a run needs step-N/.metadata, so load that save by its path"
    )]
    UnknownLayout {
        /// A file of that save.
        key: ObjectKey,
    },
    /// Uploads that must precede a delete or a pointer have not arrived in the origin.
    #[error("the origin still lacks {} ({}){}{}", stat.key, state(stat), and_more(*others), suffix(&stat.detail))]
    AwaitsUploads {
        /// One of the objects, with its state and the last error.
        stat: Box<ObjectStat>,
        /// The number of the others.
        others: usize,
    },
}

/// A failed request to an origin.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{kind}: {why}")]
#[non_exhaustive]
pub struct OriginFailure {
    /// The cause.
    pub kind: OriginFailureKind,
    /// The details, free of secrets.
    pub why: String,
}

/// The cause of an [`OriginFailure`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum OriginFailureKind {
    /// No reply, a timeout, throttling or a server error.
    Unavailable,
    /// The data node's credentials are missing, or lack the right.
    Denied,
    /// The bucket, container or folder does not exist.
    NoContainer,
    /// Any other refusal.
    Refused,
}

impl ObjectError {
    /// Whether the same call may succeed later without any other action.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::DeletePending { .. }
            | Self::AwaitsSuccessor { .. }
            | Self::AwaitsUploads { .. }
            | Self::SessionEnded { .. }
            | Self::Indeterminate { .. }
            | Self::UploadTimeout { .. }
            | Self::Waiting { .. }
            | Self::Put(
                PutError::Deadline { .. }
                | PutError::TooFewHolders { .. }
                | PutError::NoSpace { retry_after: Some(_), .. },
            )
            | Self::Get(GetError::Deadline { .. } | GetError::Unreachable { .. } | GetError::NotResident) => true,
            Self::Origin(failure) => failure.kind == OriginFailureKind::Unavailable,
            Self::Call(call) => is_transient(call),
            _ => false,
        }
    }

    pub(crate) fn invalid(option: &str, expected: &str, found: impl fmt::Display) -> Self {
        Self::InvalidOption { option: option.to_owned(), expected: expected.to_owned(), found: found.to_string() }
    }
}

pub(crate) fn is_transient(error: &CallError) -> bool {
    match error {
        CallError::Unreachable { .. } | CallError::Deadline { .. } | CallError::Indeterminate { .. } => true,
        CallError::Refused(refusal) => {
            matches!(**refusal, Refusal::NotReady(_) | Refusal::NotLeader(_) | Refusal::TooManyRequests(_))
        }
        _ => false,
    }
}

impl From<CallError> for ObjectError {
    fn from(error: CallError) -> Self {
        match &error {
            CallError::Refused(refusal) if matches!(**refusal, Refusal::NoSpace(_)) => Self::Put(error.into()),
            _ => Self::Call(error),
        }
    }
}

impl From<PutError> for ObjectError {
    fn from(error: PutError) -> Self {
        match error {
            PutError::Call(call) => call.into(),
            other => Self::Put(other),
        }
    }
}

impl From<GetError> for ObjectError {
    fn from(error: GetError) -> Self {
        match error {
            GetError::Call(call) => call.into(),
            other => Self::Get(other),
        }
    }
}

impl From<NamespaceError> for ObjectError {
    fn from(error: NamespaceError) -> Self {
        match error {
            NamespaceError::Call(call) => call.into(),
            other => Self::Namespace(other),
        }
    }
}

impl From<io::Error> for ObjectError {
    fn from(error: io::Error) -> Self {
        Self::Source(Arc::new(error))
    }
}

impl OriginFailure {
    pub(crate) fn from_message(message: v1::OriginFailure) -> Self {
        use v1::origin_failure::Kind;
        let kind = match message.kind() {
            Kind::Unavailable => OriginFailureKind::Unavailable,
            Kind::Denied => OriginFailureKind::Denied,
            Kind::NoContainer => OriginFailureKind::NoContainer,
            Kind::Unspecified | Kind::Changed | Kind::PartsMissing | Kind::Damaged | Kind::Refused => {
                OriginFailureKind::Refused
            }
        };
        Self { kind, why: message.why }
    }
}

impl OriginFailureKind {
    /// The name in JSON and other machine-readable output.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Unavailable => "unavailable",
            Self::Denied => "denied",
            Self::NoContainer => "no_container",
            Self::Refused => "refused",
        }
    }
}

impl fmt::Display for OriginFailureKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Unavailable => "the origin is unavailable",
            Self::Denied => "the origin denied access",
            Self::NoContainer => "the origin's bucket, container or folder does not exist",
            Self::Refused => "the origin refused the request",
        })
    }
}

fn state(stat: &ObjectStat) -> &'static str {
    stat.state.map_or("unknown", UploadState::name)
}

fn and_more(count: usize) -> String {
    if count == 0 { String::new() } else { format!(" and {count} more") }
}

fn suffix(detail: &str) -> String {
    if detail.is_empty() { String::new() } else { format!("; last error: {detail}") }
}

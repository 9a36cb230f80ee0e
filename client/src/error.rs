//! Error types, one per operation.
//!
//! A missing key is not an error: gets return `None`. A failed put wrote nothing unless the error is
//! [`PutError::Indeterminate`]. The same holds for deletes.

use quarry_fabric::FabricError;
use quarry_proto::refusal::Refusal;
use quarry_wire::{
    ids::{NamespaceId, NodeId},
    key::{Key, KeyLengthError},
    version::Version,
};
use std::time::Duration;

/// A failed call to a meta or data node. The per-operation errors wrap it.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CallError {
    /// No server that could handle the call was reached in time.
    #[error("{what} cannot be reached: {last}")]
    Unreachable {
        /// The target of the call.
        what: String,
        /// The error of the last attempt.
        last: String,
    },
    /// The deadline passed (see [`Options::timeout`](crate::Options::timeout)).
    #[error("deadline exceeded; last error: {last}")]
    Deadline {
        /// The error of the last attempt.
        last: String,
    },
    /// The command was sent and may or may not have executed.
    #[error("the outcome is not known: {why}")]
    Indeterminate {
        /// Why the outcome is unknown.
        why: String,
    },
    /// The server refused the request for a reason that has no dedicated variant.
    #[error("request refused: {0}")]
    Refused(Box<Refusal>),
    /// The reply does not match the request, its signatures do not chain to the cluster's root key, or one side of a
    /// connection rejected the other's credentials.
    #[error("not trusted: {why}")]
    Untrusted {
        /// The check that failed.
        why: String,
    },
    /// The cluster has no such namespace.
    #[error("there is no such namespace ({what}): create it first")]
    UnknownNamespace {
        /// The name or ID of the namespace.
        what: String,
    },
    /// The client was closed.
    #[error("the client is closed")]
    Closed,
    /// The handle's namespace was deleted. A later namespace of that name needs a new handle.
    #[error("the namespace {name:?} ({id}) was deleted: if it was created again, open it again")]
    NamespaceDeleted {
        /// Its name.
        name: String,
        /// Its ID, which is never reused.
        id: NamespaceId,
    },
    /// The client's credentials are limited to other namespaces. This one may or may not exist.
    #[error(
        "the credentials are limited to the namespaces {}: connect with credentials that cover {name:?} (quarry keys client --namespace)",
        allowed.join(", ")
    )]
    NamespaceForbidden {
        /// The requested name.
        name: String,
        /// The namespaces that the credentials list.
        allowed: Vec<String>,
    },
}

/// Why connecting failed.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConnectError {
    /// A call to the cluster failed.
    #[error(transparent)]
    Call(#[from] CallError),
    /// libfabric cannot be used on this machine.
    #[error(transparent)]
    Fabric(#[from] FabricError),
    /// The client's credentials are missing or unusable.
    #[error("{why}")]
    Credentials {
        /// The problem, and how to obtain valid credentials.
        why: String,
    },
    /// An option is invalid.
    #[error("option {option} must be {expected}, found {found}")]
    Option {
        /// The name of the option.
        option: &'static str,
        /// The allowed values.
        expected: String,
        /// The rejected value.
        found: String,
    },
}

/// Why a call that manages namespaces failed.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum NamespaceError {
    /// A namespace with this name already exists.
    #[error("the namespace {name:?} exists already")]
    Exists {
        /// The name.
        name: String,
    },
    /// The [default origin](crate::ObjectsSpec::default_origin) has objects.
    #[error(
        "the default origin {origin} has objects, which may be those of an earlier namespace: to attach them, name \
         that origin (quarry namespace create {name} --origin {origin}); to start empty, name another"
    )]
    OriginNotEmpty {
        /// The namespace's name.
        name: String,
        /// The origin's URL.
        origin: String,
    },
    /// The specification is invalid.
    #[error("{} must be {expected}, found {found}", documented_name(field))]
    Invalid {
        /// The original name of the invalid field: `least` for `min_copies`.
        field: String,
        /// The allowed values.
        expected: String,
        /// The rejected value.
        found: String,
    },
    /// A call to the cluster failed.
    #[error(transparent)]
    Call(#[from] CallError),
    /// A clear or delete would lose objects that only the cluster has.
    #[error(
        "the namespace {name:?} has objects that are not uploaded ({objects}): persist them, or allow dropping them"
    )]
    NotUploaded {
        /// The name.
        name: String,
        /// The number of such objects.
        objects: u64,
    },
    /// A clear or delete has taken effect but was not finished by the deadline. The cluster finishes it by itself.
    #[error("the cluster is still emptying the namespace {name:?}{}", waits_for(*unsettled, detail))]
    Pending {
        /// The name.
        name: String,
        /// The uploads and deletes of objects that wait for the origin.
        unsettled: u64,
        /// Why one of them waits; may be empty.
        detail: String,
    },
    /// The change needs a state version that the cluster has not entered.
    #[error("the cluster cannot make this change yet: update its nodes and run raft-admin finish-upgrade")]
    UpgradeUnfinished,
}

/// Why a value was not written.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum PutError {
    /// The key is empty or too long.
    #[error(transparent)]
    InvalidKey(#[from] KeyLengthError),
    /// The value does not fit in a slot.
    #[error("a value under this key has at most {limit} bytes, this one has {found}: split it")]
    TooLarge {
        /// The maximum size in bytes.
        limit: u64,
        /// The size of the value in bytes.
        found: u64,
    },
    /// The reservation is larger than the write window.
    #[error(
        "the frames take {found} bytes of a window of {limit}: reserve fewer at once, or set a larger window_bytes"
    )]
    WindowExceeded {
        /// The window size in bytes.
        limit: usize,
        /// The total size of the frames in bytes, including headers.
        found: usize,
    },
    /// `create`: the key already exists.
    #[error("the key exists already, in version {current}")]
    Exists {
        /// The current version.
        current: Version,
    },
    /// `replace`: every attempt lost to a newer version from a concurrent writer.
    #[error("concurrent writers keep winning: the key is at newer version {current}; try again")]
    StaleVersion {
        /// The current version.
        current: Version,
    },
    /// `compare`: the key is not at the expected version.
    #[error("the key is not in the expected version; it is {}", current.map_or_else(|| "absent".to_owned(), |v| format!("in {v}")))]
    CompareFailed {
        /// The current version, if the key exists.
        current: Option<Version>,
    },
    /// Memory, quota or journal space is exhausted.
    #[error("no space in {resource}{}", retry_after.map_or_else(String::new, |after| format!("; try again in {after:?}")))]
    NoSpace {
        /// The exhausted resource.
        resource: String,
        /// When to retry, or `None` if no space is expected to become free.
        retry_after: Option<Duration>,
    },
    /// The write may or may not have taken effect. It did if a get returns `version`.
    #[error("it is not known whether version {version} was written: {why}")]
    Indeterminate {
        /// The version that all attempts carried.
        version: Version,
        /// Why it is not known.
        why: String,
    },
    /// This machine's clock is too far ahead of the cluster's.
    #[error(
        "this machine's clock is {ahead:?} ahead of the cluster's: synchronize it, or if it is right, the meta nodes'"
    )]
    ClockAhead {
        /// The clock skew.
        ahead: Duration,
    },
    /// Too few holders stored the value.
    #[error("only {reached} of the {needed} required holders can be reached: {last}")]
    TooFewHolders {
        /// Holders needed.
        needed: usize,
        /// Holders reached.
        reached: usize,
        /// The error of the last attempt.
        last: String,
    },
    /// The deadline passed before the value was committed; it was not written.
    #[error("not written by the deadline; last error: {last}")]
    Deadline {
        /// The error of the last attempt.
        last: String,
    },
    /// A call to the cluster failed. Nothing was written.
    #[error(transparent)]
    Call(CallError),
    /// libfabric cannot be used on this machine.
    #[error(transparent)]
    Fabric(#[from] FabricError),
    /// A [`PutOptions`](crate::PutOptions) setting is out of range, or the namespace is not durable.
    #[error("the put option {} needs {expected}, found {found}", documented_name(option))]
    InvalidOption {
        /// The original name of the option: `hold` for the TTL.
        option: &'static str,
        /// The requirement.
        expected: &'static str,
        /// The rejected value.
        found: String,
    },
}

/// Why a value was not read.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum GetError {
    /// The key is empty or too long.
    #[error(transparent)]
    InvalidKey(#[from] KeyLengthError),
    /// The value exists, but no copy passed verification. No data is returned.
    #[error("the copy at {node} is damaged and there is no other: {what}")]
    Corrupt {
        /// The holder of the last copy that was tried.
        node: NodeId,
        /// The check that failed.
        what: String,
    },
    /// The value exists, but none of its holders is reachable.
    #[error("no holder of the value can be reached; the last one tried, {node}: {last}")]
    Unreachable {
        /// The last holder that was tried.
        node: NodeId,
        /// The error of the last attempt.
        last: String,
    },
    /// The buffer is smaller than the value. Nothing was read.
    #[error("the value has {needed} bytes, but the buffer only {found}: use a larger buffer")]
    BufferTooSmall {
        /// The size of the value in bytes.
        needed: u64,
        /// The size of the buffer in bytes.
        found: u64,
    },
    /// The pin expired before the read completed. No data is returned.
    #[error("the pin expired before the value was read: renew pins in time")]
    PinOver,
    /// The value exists, but no copy is resident in readable memory.
    #[error("no copy of the value is in memory now")]
    NotResident,
    /// The deadline passed.
    #[error("not read by the deadline; last error: {last}")]
    Deadline {
        /// The error of the last attempt.
        last: String,
    },
    /// A call to the cluster failed, or its reply failed verification.
    #[error(transparent)]
    Call(CallError),
    /// libfabric cannot be used on this machine.
    #[error(transparent)]
    Fabric(#[from] FabricError),
    /// The durable value exists, but its holders were silent, dead or recovering until the deadline.
    #[error("the value is waiting for a holder ({}): try again when one is back", node_list(holders))]
    Waiting {
        /// The nodes that hold a copy.
        holders: Vec<NodeId>,
    },
    /// The durable value exists, but no node holds a copy any more.
    #[error(
        "version {version} is lost, no node holds a copy: look for an orphan after a restore, else replace or delete the key"
    )]
    Lost {
        /// The lost version.
        version: Version,
    },
}

/// Why creating, renewing or releasing a pin failed.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum PinError {
    /// The duration is out of range.
    #[error("a pin lasts from 1 ms to {most:?}, not {found:?}: renew it before it ends")]
    Duration {
        /// The maximum duration.
        most: Duration,
        /// The requested duration.
        found: Duration,
    },
    /// There are too many pins.
    #[error("{resource} are limited to {limit}: release some, or try again in {retry_after:?}")]
    TooMany {
        /// The scope of the limit.
        resource: String,
        /// The maximum number of pins, or of the bytes that they hold.
        limit: u64,
        /// When another attempt may succeed.
        retry_after: Duration,
    },
    /// The pin has expired, or the pinned memory was lost.
    #[error("the pin has expired: pin the keys again; their values may have changed")]
    Over,
    /// A call to the cluster failed.
    #[error(transparent)]
    Call(CallError),
    /// A durable value could not be loaded into memory, where a pin would keep it.
    #[error("the value of {key} is not in memory and cannot be pinned now: pin fewer keys, or get it without a pin")]
    NotResident {
        /// The first such key.
        key: Key,
    },
}

/// Why a key was not deleted.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DeleteError {
    /// The key is empty or too long.
    #[error(transparent)]
    InvalidKey(#[from] KeyLengthError),
    /// The key is not at the expected version.
    #[error("the key is not in the expected version; it is in {current}")]
    CompareFailed {
        /// The current version.
        current: Version,
    },
    /// The delete may or may not have taken effect.
    #[error("it is not known whether the key was deleted: {why}")]
    Indeterminate {
        /// Why it is not known.
        why: String,
    },
    /// A call to the cluster failed.
    #[error(transparent)]
    Call(CallError),
}

/// Graceful shutdown timed out. The client is closed regardless.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{unfinished} background tasks did not finish by the deadline; their slabs expire with their grants")]
pub struct CloseError {
    /// The number of tasks that did not finish.
    pub unfinished: usize,
}

impl From<CallError> for PutError {
    fn from(error: CallError) -> Self {
        match error {
            CallError::Deadline { last } => Self::Deadline { last },
            CallError::Refused(refusal) => match *refusal {
                Refusal::NoSpace(it) => Self::NoSpace {
                    resource: it.resource,
                    retry_after: if it.terminal { None } else { Some(Duration::from_millis(it.retry_after_ms)) },
                },
                Refusal::TooLarge(it) => Self::TooLarge { limit: it.limit, found: it.found },
                Refusal::VersionAhead(it) => {
                    Self::ClockAhead { ahead: Duration::from_millis(it.version_ms.saturating_sub(it.wall_ms)) }
                }
                other => Self::Call(CallError::Refused(Box::new(other))),
            },
            other => Self::Call(other),
        }
    }
}

impl From<CallError> for GetError {
    fn from(error: CallError) -> Self {
        match error {
            CallError::Deadline { last } => Self::Deadline { last },
            other => Self::Call(other),
        }
    }
}

impl From<CallError> for DeleteError {
    fn from(error: CallError) -> Self {
        match error {
            CallError::Indeterminate { why } => Self::Indeterminate { why },
            other => Self::Call(other),
        }
    }
}

fn waits_for(unsettled: u64, detail: &str) -> String {
    match (unsettled, detail) {
        (0, _) => String::new(),
        (_, "") => format!("; uploads or deletes wait for the origin ({unsettled})"),
        _ => format!("; uploads or deletes wait for the origin ({unsettled}): {detail}"),
    }
}

pub(crate) fn untrusted(why: &str) -> CallError {
    CallError::Untrusted { why: why.to_owned() }
}

/// The manual's name for an option, for messages. The fields of errors keep the original, which programs compare.
pub(crate) fn documented_name(original: &str) -> &str {
    match original {
        "hold" => "ttl",
        "hold_ms" | "the hold in ms" => "ttl in ms",
        "least" => "min_copies",
        other => other,
    }
}

pub(crate) fn node_list(nodes: &[NodeId]) -> String {
    nodes.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}

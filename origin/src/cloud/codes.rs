//! The meaning of the statuses and error codes of stores and credential services.

use crate::FailureKind;

/// The codes that the AWS SDKs treat as throttling, whatever the status, and Azure's `ServerBusy`.
const THROTTLING: &[&str] = &[
    "BandwidthLimitExceeded",
    "EC2ThrottledException",
    "LimitExceededException",
    "PriorRequestNotComplete",
    "ProvisionedThroughputExceededException",
    "RequestLimitExceeded",
    "RequestThrottled",
    "RequestThrottledException",
    "ServerBusy",
    "SlowDown",
    "ThrottledException",
    "Throttling",
    "ThrottlingException",
    "TooManyRequestsException",
    "TransactionInProgressException",
];

/// The other codes of passing errors whose status blames the client.
const TRANSIENT: &[&str] = &[
    "BadDigest",
    "ConditionalRequestConflict",
    "ExpiredTokenException",
    "IDPCommunicationError",
    "IncompleteBody",
    "OperationAborted",
    "RequestTimeout",
    "RequestTimeoutException",
];

pub(super) fn is_throttling(code: &str) -> bool {
    // S3 passes on the errors of its key service with this prefix.
    THROTTLING.contains(&code.trim_start_matches("KMS."))
}

/// The kind of a failure, and the advice to append to its message.
pub(super) fn classify(status: u16, code: &str) -> (FailureKind, &'static str) {
    use FailureKind::{Denied, NoContainer, PartsMissing, Refused, Unavailable};
    match (status, code) {
        (_, "NoSuchBucket" | "ContainerNotFound" | "ContainerBeingDeleted") => {
            (NoContainer, ": create the bucket or container, or correct its name")
        }
        (_, "NoSuchUpload" | "InvalidPart" | "InvalidBlockList") => (PartsMissing, ": the staged parts are gone"),
        (_, "RequestTimeTooSkewed") => (Unavailable, ": check the data node's clock"),
        _ if is_throttling(code) || TRANSIENT.contains(&code) => (Unavailable, ""),
        (_, "PathStyleRequestNotAllowed") => (Refused, ": set AWS_S3_ADDRESSING_STYLE=virtual on the data nodes"),
        (_, "InvalidObjectState" | "BlobArchived") => (Refused, ": the object is archived"),
        (_, "InvalidBlobOrBlock") => (Refused, ": another program may have staged blocks under this name"),
        (401 | 403, _) | (_, "ExpiredToken" | "InvalidToken" | "InvalidAuthenticationInfo") => {
            (Denied, ": check the data node's credentials and their rights")
        }
        (501, _) => (Refused, ": the store lacks a feature that Quarry needs"),
        (200 | 408 | 429 | 500.., _) => (Unavailable, ""),
        (300..=399, _) | (404, "") => (Refused, ": check the endpoint"),
        _ => (Refused, ""),
    }
}

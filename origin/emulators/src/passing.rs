//! The statuses and codes that the SDKs of S3, STS and Azure retry. No emulator sends them, so tests inject them.

/// The errors after which a request cannot take effect.
pub const REJECTIONS: &[(u16, &str)] = &[
    (503, "SlowDown"),
    (503, "ServerBusy"),
    (503, "RequestLimitExceeded"),
    (509, "BandwidthLimitExceeded"),
    (429, ""),
    (429, "TooManyRequestsException"),
    (403, "RequestThrottled"),
    (400, "BadDigest"),
    (400, "EC2ThrottledException"),
    (400, "ExpiredTokenException"),
    (400, "IDPCommunicationError"),
    (400, "KMS.ThrottlingException"),
    (400, "LimitExceededException"),
    (400, "PriorRequestNotComplete"),
    (400, "ProvisionedThroughputExceededException"),
    (400, "RequestThrottledException"),
    (400, "RequestTimeout"),
    (400, "RequestTimeoutException"),
    (400, "ThrottledException"),
    (400, "Throttling"),
    (400, "ThrottlingException"),
    (400, "TransactionInProgressException"),
];

/// The errors that leave the outcome open.
pub const SERVER_ERRORS: &[(u16, &str)] = &[
    (408, ""),
    (500, "InternalError"),
    (500, "OperationTimedOut"),
    (502, ""),
    (503, ""),
    (503, "ServiceUnavailable"),
    (504, ""),
    (509, ""),
];

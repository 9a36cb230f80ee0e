//! Sends one gRPC call to one node on a new connection, and classifies its failure. The other modules of this crate
//! build on it, and the tools use its checks to judge the answers of several nodes.

use quarry_cluster::{AttemptError, AttemptFailure};
use quarry_proto::{
    refusal::Refusal,
    rpc::{Encoded, Pending, Reply, Rpc},
};
use quarry_tools_common::exit::{Code as Exit, Failure};
use quarry_trust::{Dialer, Expect, Trust};
use std::{future::Future, time::Duration};
use tonic::{Code, Status, transport::Channel};

/// The error of a call to one process.
#[derive(Debug, Clone, thiserror::Error)]
pub enum CallError {
    /// The node refused the request.
    #[error("{address}: {refusal}")]
    Refused {
        /// The node's address.
        address: String,
        /// The refusal.
        refusal: Box<Refusal>,
    },
    /// The connection failed.
    #[error("{address} does not answer: {why}")]
    Unreachable {
        /// The node's address.
        address: String,
        /// The transport error.
        why: String,
    },
    /// The call timed out.
    #[error("{address} did not answer within {}", quarry_tools_common::span::rounded(*after))]
    Deadline {
        /// The node's address.
        address: String,
        /// The timeout.
        after: Duration,
    },
    /// The call failed with another gRPC status.
    #[error("{address}: {code:?}: {why}")]
    Failed {
        /// The node's address.
        address: String,
        /// gRPC's code.
        code: Code,
        /// gRPC's message.
        why: String,
    },
    /// The address is malformed.
    #[error("{address:?} is not an address of the form host:port")]
    Address {
        /// The rejected address.
        address: String,
    },
    /// The call failed on all nodes tried, and some of them did not reply.
    #[error("{last}; no answer from: {}", silent.join(", "))]
    Silent {
        /// The last error, from a node that replied if there was one.
        last: Box<Self>,
        /// The unresponsive nodes, except the one that `last` names.
        silent: Vec<String>,
    },
}

impl AttemptError for CallError {
    fn failure(&self) -> AttemptFailure<'_> {
        match self {
            Self::Refused { refusal, .. } => AttemptFailure::Refused(refusal),
            Self::Unreachable { .. } => AttemptFailure::Unreachable,
            Self::Deadline { .. } => AttemptFailure::TimedOut,
            Self::Failed { .. } | Self::Address { .. } => AttemptFailure::Fatal,
            Self::Silent { last, .. } => last.failure(),
        }
    }
}

impl CallError {
    /// Whether a retry may succeed.
    #[must_use]
    pub fn is_transient(&self) -> bool {
        match self {
            Self::Unreachable { .. } | Self::Deadline { .. } => true,
            Self::Refused { refusal, .. } => matches!(
                **refusal,
                Refusal::NotLeader(_) | Refusal::NotReady(_) | Refusal::TooManyRequests(_) | Refusal::Indeterminate(_)
            ),
            Self::Silent { last, .. } => last.is_transient(),
            Self::Failed { .. } | Self::Address { .. } => false,
        }
    }

    /// Whether the node was unreachable or timed out.
    #[must_use]
    pub const fn is_unresponsive(&self) -> bool {
        matches!(self, Self::Unreachable { .. } | Self::Deadline { .. })
    }

    /// The node's refusal, or `None` for any other error.
    #[must_use]
    pub fn refusal(&self) -> Option<&Refusal> {
        match self {
            Self::Refused { refusal, .. } => Some(refusal),
            Self::Silent { last, .. } => last.refusal(),
            Self::Unreachable { .. } | Self::Deadline { .. } | Self::Failed { .. } | Self::Address { .. } => None,
        }
    }

    /// Adds the unresponsive nodes that the error does not already name.
    #[must_use]
    pub(crate) fn with_unresponsive(self, silent: impl IntoIterator<Item = String>) -> Self {
        let named = match &self {
            Self::Unreachable { address, .. } | Self::Deadline { address, .. } => address.clone(),
            _ => String::new(),
        };
        let silent: Vec<String> = silent.into_iter().filter(|address| *address != named).collect();
        if silent.is_empty() { self } else { Self::Silent { last: Box::new(self), silent } }
    }
}

/// Sends `call` once, on a new connection.
pub(crate) async fn call<R: Reply>(
    trust: &Trust,
    expect: Expect,
    address: &str,
    call: Rpc<R>,
    deadline: Duration,
) -> Result<R, CallError> {
    let reply = send(trust, expect, address, &call.into_encoded(), deadline).await?;
    R::from_bytes(reply).map_err(|status| failed(address, deadline, &status))
}

pub(super) fn send<'a>(
    trust: &'a Trust,
    expect: Expect,
    address: &'a str,
    call: &'a Encoded,
    deadline: Duration,
) -> Pending<'a, CallError> {
    let run = move |channel| call.send(channel, Some(tokio::time::Instant::now() + deadline));
    Box::pin(with_channel(trust, expect, address, deadline, run))
}

/// Connects, and runs the calls of `run` on the channel. `deadline` limits both together, and begins once the name
/// has resolved.
pub(crate) async fn with_channel<T, F: Future<Output = Result<T, Status>>>(
    trust: &Trust,
    expect: Expect,
    address: &str,
    deadline: Duration,
    run: impl FnOnce(Channel) -> F,
) -> Result<T, CallError> {
    let dialer = Dialer::new(trust, expect, address).map_err(|_| CallError::Address { address: address.to_owned() })?;
    if let Err(error) = trust.names().resolve(address).await {
        return Err(CallError::Unreachable { address: address.to_owned(), why: error.to_string() });
    }
    let answer = async { run(dialer.connect_timeout(deadline).connect().await.map_err(Status::unavailable)?).await };
    match tokio::time::timeout(deadline, answer).await {
        Ok(answer) => answer.map_err(|status| failed(address, deadline, &trust.explain(address, status))),
        Err(_) => Err(CallError::Deadline { address: address.to_owned(), after: deadline }),
    }
}

pub(super) fn failed(address: &str, after: Duration, status: &Status) -> CallError {
    let address = address.to_owned();
    if let Some(refusal) = Refusal::from_status(status) {
        return CallError::Refused { address, refusal: Box::new(refusal) };
    }
    match status.code() {
        Code::DeadlineExceeded | Code::Cancelled => CallError::Deadline { address, after },
        Code::Unavailable => CallError::Unreachable { address, why: status.message().to_owned() },
        // The connection broke during the call. A status sent by a server has no source.
        Code::Unknown | Code::Internal if std::error::Error::source(status).is_some() => {
            CallError::Unreachable { address, why: status.message().to_owned() }
        }
        code => CallError::Failed { address, code, why: status.message().to_owned() },
    }
}

/// Hint for a call that the caller's roles do not permit.
pub const ADMINISTRATOR: &str = "this needs an administrator's credentials: --credentials or QUARRY_CREDENTIALS";

/// Distinguishes missing permissions from an outage.
///
/// # Errors
/// The refusal with a hint, if all calls failed and at least one was forbidden.
pub fn check_permitted<T>(answers: &[Result<T, CallError>]) -> Result<(), Failure> {
    let forbidden = |error: &&CallError| matches!(error, CallError::Refused { refusal, .. } if matches!(**refusal, Refusal::Forbidden(_)));
    match answers.iter().filter_map(|answer| answer.as_ref().err()).find(forbidden) {
        Some(error) if answers.iter().all(Result::is_err) => Err(Failure::from(error.clone()).hint(ADMINISTRATOR)),
        _ => Ok(()),
    }
}

/// Checks that at least one call succeeded.
///
/// # Errors
/// A failure that lists the error of each call.
pub fn require_reply<T>(answers: &[Result<T, CallError>]) -> Result<(), Failure> {
    if answers.iter().any(Result::is_ok) { Ok(()) } else { Err(no_reply_failure(answers)) }
}

/// Builds the failure for when no meta node replied, with the error of each call.
pub fn no_reply_failure<T>(answers: &[Result<T, CallError>]) -> Failure {
    let errors: Vec<String> = answers.iter().filter_map(|answer| Some(answer.as_ref().err()?.to_string())).collect();
    Failure::new(Exit::Unavailable, format!("no meta node answers: {}", errors.join("; ")))
}

//! Authentication, authorization and resource limits for connections between processes.
//!
//! Processes authenticate with mutual TLS 1.3, using certificates signed by the cluster's root key. A certificate
//! encodes an [`Identity`], [`permissions`] maps calls to roles, [`Scope`] confines clients to their namespaces, and
//! [`Limits`] bounds resource use. Services use [`Caller`] to check calls that concern a specific node or writer. This
//! crate issues no certificates: that requires the root key, which no running process holds.
//!
//! Maintains *Known callers*: every call is authorized by role, no caller can impersonate a node or writer, and
//! [`revoked`] credentials have no connection.
#![warn(missing_docs)]

mod anchor;
mod credentials;
mod dial;
mod dialer;
mod encryption;
mod guard;
pub mod identity;
mod keepalive;
mod limits;
mod listener;
mod multiplex;
mod names;
pub mod permissions;
pub mod revoked;
mod scope;
pub mod secret;
mod status;
mod stream;
mod validity;

pub use anchor::issuer;
pub use credentials::CredentialsError;
pub use dial::{Connector, DialError, Expect};
pub use dialer::Dialer;
pub use encryption::{EncryptedFolder, EncryptionService};
pub use guard::{Caller, Guard, Guarded, remote_host};
pub use identity::Identity;
pub use limits::{LimitError, Limits};
pub use listener::{
    ListenerPolicy,
    accept::Incoming,
    admission::{Admission, Admitted, ReplyBody, RequestBody},
    connections::{CONNECTIONS, CONNECTIONS_REFUSED},
    listen,
};
pub use multiplex::Multiplexer;
pub use names::{NameError, Names};
pub use scope::{NamespaceNames, Scope, Scoped};
pub use stream::{Connection, Stream};

use credentials::Credentials;
use dial::TrustFailures;
use quarry_proto::{refusal::Refusal, v1};
use quarry_wire::{
    ids::{CertificateSerial, ClusterUuid, WriterId},
    signed::PublicKey,
};
use std::{path::Path, sync::Arc, time::Duration};
use tonic::Status;

/// Registers this crate's metric descriptions with the installed recorder.
pub fn describe_metrics() {
    listener::describe_metrics();
    status::describe_metrics();
    quarry_encryption::describe_metrics();
}

/// The TLS credentials and trust root of a process. Clones are cheap and share state.
#[derive(Clone, Debug)]
pub struct Trust {
    credentials: Option<Arc<Credentials>>,
    failures: Arc<TrustFailures>,
    names: Arc<Names>,
}

impl Trust {
    /// Disables TLS: callers are not authenticated and may make any call.
    #[must_use]
    pub fn off() -> Self {
        Self { credentials: None, failures: Arc::default(), names: Arc::default() }
    }

    /// Enables mutual TLS with the given credentials file, cluster id and root key.
    ///
    /// # Errors
    /// [`CredentialsError`] if the file is missing, accessible to other users, malformed, expired, or issued for
    /// another root or cluster.
    pub fn mutual(credentials: &Path, cluster: ClusterUuid, root: PublicKey) -> Result<Self, CredentialsError> {
        let credentials = Some(Arc::new(Credentials::read(credentials, cluster, root)?));
        Ok(Self { credentials, failures: Arc::default(), names: Arc::default() })
    }

    /// This process's identity, or `None` without TLS.
    #[must_use]
    pub fn identity(&self) -> Option<Arc<Identity>> {
        self.credentials.as_ref().map(|it| Arc::clone(&it.current().issued.identity))
    }

    /// Verifies this process's certificate as of now plus `ahead`, and returns the error if that fails. Always `None`
    /// without TLS.
    #[must_use]
    pub fn ends_within(&self, ahead: Duration) -> Option<String> {
        self.credentials.as_ref().and_then(|it| it.ends_within(ahead))
    }

    /// Refuses peers with the credentials among `serials` from now on, and cuts their open connections. The serials
    /// must come from a list that the root has signed. Does nothing without TLS.
    pub fn revoke(&self, serials: impl IntoIterator<Item = CertificateSerial>) {
        if let Some(credentials) = &self.credentials {
            credentials.revoked.extend(serials);
        }
    }

    /// The serials of the credentials that this process refuses, ascending.
    #[must_use]
    pub fn revoked(&self) -> Vec<CertificateSerial> {
        self.credentials.as_ref().map(|it| it.revoked.serials()).unwrap_or_default()
    }

    /// Waits until [`Self::revoked`] has grown since the last call. Only one task may wait.
    pub async fn more_revoked(&self) {
        match &self.credentials {
            Some(credentials) => credentials.revoked.grown().await,
            None => std::future::pending().await,
        }
    }

    /// Creates a writer id for this process. `random` must come from the operating system's generator.
    #[must_use]
    pub fn writer(&self, random: [u8; 8]) -> WriterId {
        match self.identity() {
            Some(identity) => WriterId::owned_by(random, identity.owner_hash()),
            None => WriterId::anonymous(random),
        }
    }

    /// Creates a connector that requires the server to match `expect`.
    #[must_use]
    pub fn connector(&self, expect: Expect) -> Connector {
        let Self { credentials, failures, names } = self.clone();
        Connector { credentials, failures, names, expect }
    }

    /// The names that the connectors of this process resolve.
    #[must_use]
    pub fn names(&self) -> &Names {
        &self.names
    }

    /// Converts the status of a failed call to `address` into [`Refusal::Untrusted`] if a trust failure caused it.
    #[must_use]
    pub fn explain(&self, address: &str, status: Status) -> Status {
        match self.trust_failure(address, &status) {
            Some(why) => Refusal::Untrusted(v1::Untrusted { why }).into_status(),
            None => status,
        }
    }

    /// The trust failure, on either side, that kept a call to `address` from being sent, if any.
    #[must_use]
    pub fn trust_failure(&self, address: &str, status: &Status) -> Option<String> {
        self.failures.trust_failure(address, status)
    }

    /// Creates the policy for one listener of this process.
    #[must_use]
    pub fn listener_policy(&self, limits: Limits) -> ListenerPolicy {
        ListenerPolicy::new(self.credentials.clone(), limits)
    }
}

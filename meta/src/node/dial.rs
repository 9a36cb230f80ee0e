//! Opens gRPC channels from this node to meta and data nodes. The connector adds TLS and checks the peer's identity.

use quarry_trust::{Expect, Trust};
use std::time::Duration;
use tonic::transport::{Channel, Endpoint, Error};

/// A peer's address and the identity that it must prove.
pub(crate) struct Dialer<'a> {
    trust: &'a Trust,
    expect: Expect,
    endpoint: Endpoint,
}

impl<'a> Dialer<'a> {
    /// Fails if `address` is not host:port.
    pub(crate) fn new(trust: &'a Trust, expect: Expect, address: &str) -> Result<Self, Error> {
        Ok(Self { trust, expect, endpoint: Endpoint::from_shared(format!("http://{address}"))? })
    }

    pub(crate) fn connect_timeout(self, timeout: Duration) -> Self {
        Self { endpoint: self.endpoint.connect_timeout(timeout), ..self }
    }

    /// A channel that connects at its first call.
    pub(crate) fn connect_lazy(self) -> Channel {
        self.endpoint.connect_with_connector_lazy(self.trust.connector(self.expect))
    }

    pub(crate) async fn connect(self) -> Result<Channel, Error> {
        self.endpoint.connect_with_connector(self.trust.connector(self.expect)).await
    }
}

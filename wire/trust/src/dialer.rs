//! Opens gRPC channels to meta and data nodes. The connector adds TLS and checks the node's identity.

use crate::{Expect, Trust};
use futures::future::BoxFuture;
use std::time::Duration;
use tonic::transport::{Channel, Endpoint, Error};

/// A node's address and the identity that it must prove.
#[derive(Debug)]
#[must_use]
pub struct Dialer<'a> {
    trust: &'a Trust,
    expect: Expect,
    endpoint: Endpoint,
}

impl<'a> Dialer<'a> {
    /// A dialer with tonic's default settings.
    ///
    /// # Errors
    /// If `address` is not `host:port`.
    pub fn new(trust: &'a Trust, expect: Expect, address: &str) -> Result<Self, Error> {
        Ok(Self { trust, expect, endpoint: Endpoint::from_shared(format!("http://{address}"))? })
    }

    /// Limits the time to connect.
    pub fn connect_timeout(self, timeout: Duration) -> Self {
        self.configure(|endpoint| endpoint.connect_timeout(timeout))
    }

    /// Changes any other setting of the channel.
    pub fn configure(self, change: impl FnOnce(Endpoint) -> Endpoint) -> Self {
        Self { endpoint: change(self.endpoint), ..self }
    }

    /// A channel that connects at its first call.
    #[must_use]
    pub fn connect_lazy(self) -> Channel {
        self.endpoint.connect_with_connector_lazy(self.trust.connector(self.expect))
    }

    /// Connects now.
    ///
    /// # Errors
    /// The innermost cause of the failure, because tonic's own message is only "transport error".
    pub fn connect(self) -> BoxFuture<'a, Result<Channel, String>> {
        Box::pin(async move {
            self.endpoint.connect_with_connector(self.trust.connector(self.expect)).await.map_err(|error| {
                let mut deepest: &dyn std::error::Error = &error;
                while let Some(source) = deepest.source() {
                    deepest = source;
                }
                deepest.to_string()
            })
        })
    }
}

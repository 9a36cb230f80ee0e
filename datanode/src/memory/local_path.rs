//! Decides which clients get the local path, on which they reach this node's lanes and readers through pipes.
//!
//! The path has no access rights of its own: a transfer needs the same key as on the fabric, and ends with the same
//! endpoint. A reader could keep the pages that a pipe lends it, so limited clients get no invitation
//! (*Namespaces stay apart*), and the server checks the user of the others.

use crate::{DataNodeError, config::LocalPathConfig, entropy};
use quarry_fabric::{Invitation, PipeServer};
use quarry_proto::v1;
use quarry_trust::Caller;
use std::sync::Arc;

/// The node's server of the local path, or the reason why it has none.
#[derive(Clone)]
pub(crate) struct LocalPath(Result<Arc<PipeServer>, String>);

impl Default for LocalPath {
    fn default() -> Self {
        Self(Err("the node has an RDMA NIC, which moves bytes without the processor".to_owned()))
    }
}

impl LocalPath {
    /// Listens for clients. A host that forbids the path leaves them the fabric.
    pub(crate) fn open(config: &LocalPathConfig) -> Result<Self, DataNodeError> {
        if let Err(error) = PipeServer::check_host() {
            tracing::info!(%error, "no local path, because this process gets no large pipe or may not call vmsplice");
            return Ok(Self(Err(format!("the node gets no large pipe, or may not call vmsplice: {error}"))));
        }
        let name = format!("quarry-{:016x}", entropy::key());
        let server = match &config.socket {
            Some(path) => PipeServer::at_path(path, config.group).map_err(|source| DataNodeError::Disk {
                operation: "listening on fabric.local_socket",
                path: path.clone(),
                source,
            })?,
            None => match PipeServer::at_name(&name, config.group) {
                Ok(server) => server,
                Err(error) => return Ok(Self(Err(format!("the node cannot listen on a Unix socket: {error}")))),
            },
        };
        Ok(Self(Ok(Arc::new(server))))
    }

    pub(crate) fn server(&self) -> Option<&Arc<PipeServer>> {
        self.0.as_ref().ok()
    }

    /// Accepts clients until cancelled.
    pub(crate) async fn run(self) {
        if let Ok(server) = self.0 {
            let Err(error) = server.run().await;
            tracing::warn!(%error, "the local path accepts no clients");
        }
    }

    /// The reply to a `caller` that wants the path.
    pub(crate) fn invite(&self, caller: &Caller) -> v1::LocalPath {
        let refusal = match (&self.0, caller) {
            (Err(why), _) => why.clone(),
            (_, Caller::Known(identity)) if identity.is_limited() => "the client is limited to namespaces".to_owned(),
            (Ok(server), _) => {
                let Invitation { socket, secret } = server.invite(entropy::bytes());
                return v1::LocalPath { socket: socket.into(), secret: secret.to_vec().into(), refusal: String::new() };
            }
        };
        v1::LocalPath { refusal, ..Default::default() }
    }
}

//! Decides which clients get the local path, on which they reach this node's lanes and readers through shared memory.
//!
//! A transfer needs the same key as on the fabric, and ends with the same endpoint. But a mapping outlasts its key if its
//! reader keeps it. Only a client that may read every namespace therefore gets an invitation (*Namespaces stay apart*),
//! and the server checks its user.

use crate::{DataNodeConfig, DataNodeError, entropy};
use quarry_fabric::{FabricError, Invitation, LocalPathServer, Memory};
use quarry_proto::v1;
use quarry_trust::Caller;
use std::sync::Arc;

/// The node's server of the local path, or the reason why it has none.
#[derive(Clone)]
pub(crate) struct LocalPath(Result<Arc<LocalPathServer>, String>);

impl Default for LocalPath {
    fn default() -> Self {
        Self(Err("the node has an RDMA NIC, which moves bytes without the processor".to_owned()))
    }
}

impl LocalPath {
    /// Listens for clients. A host that forbids the path leaves them the fabric.
    pub(crate) fn open(config: &DataNodeConfig) -> Result<Self, DataNodeError> {
        // The trial takes addresses, but no memory.
        let largest = config.region_bytes.iter().max().and_then(|bytes| usize::try_from(*bytes).ok());
        if let Err(error) = Memory::allocate_shared(largest.unwrap_or(1)) {
            tracing::info!(%error, "no local path, because this process gets no sealed shared memory");
            return Ok(Self(Err(format!("the node gets no sealed shared memory, which needs Linux 5.1: {error}"))));
        }
        let config = &config.local_path;
        let name = format!("quarry-{:016x}", entropy::key());
        let server = match &config.socket {
            Some(path) => LocalPathServer::at_path(path, config.group).map_err(|source| DataNodeError::Disk {
                operation: "listening on fabric.local_socket",
                path: path.clone(),
                source,
            })?,
            None => match LocalPathServer::at_name(&name, config.group) {
                Ok(server) => server,
                Err(error) => return Ok(Self(Err(format!("the node cannot listen on a Unix socket: {error}")))),
            },
        };
        Ok(Self(Ok(Arc::new(server))))
    }

    pub(crate) fn server(&self) -> Option<&Arc<LocalPathServer>> {
        self.0.as_ref().ok()
    }

    /// Allocates memory that clients read. It is anonymous unless they can map it.
    pub(crate) fn allocate(&self, bytes: usize) -> Result<Arc<Memory>, FabricError> {
        if self.0.is_ok() { Memory::allocate_shared(bytes) } else { Memory::allocate(bytes) }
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
            _ if !caller.reads_everything() => "the client has neither the role reader nor writer".to_owned(),
            (Ok(server), _) => {
                let Invitation { socket, secret } = server.invite(entropy::bytes());
                return v1::LocalPath { socket: socket.into(), secret: secret.to_vec().into(), refusal: String::new() };
            }
        };
        v1::LocalPath { refusal, ..Default::default() }
    }
}

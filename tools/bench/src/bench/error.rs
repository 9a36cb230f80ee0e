//! Benchmark errors. A failed measurement produces an error, never a row.

use quarry_client::{
    CallError, CloseError, ClusterError, ConnectError, DeleteError, GetError, NamespaceError, ObjectError,
    OriginUrlError, PutError,
};
use quarry_fabric::{FabricError, OperationError};
use quarry_origin::OriginError;
use quarry_tools_common::exit::{Code, Failure};
use std::{io, path::PathBuf, time::Duration};

#[derive(Debug, thiserror::Error)]
pub(crate) enum BenchError {
    #[error("benchmark cluster: {0}")]
    Cluster(#[from] Failure),
    #[error("the cluster file: {0}")]
    ClusterFile(#[from] ClusterError),
    #[error("connecting: {0}")]
    Connect(#[from] ConnectError),
    #[error("the namespace: {0}")]
    Namespace(#[from] NamespaceError),
    #[error("{case}: a put failed: {source}")]
    Put { case: String, source: PutError },
    #[error("{case}: a get failed: {source}")]
    Get { case: String, source: GetError },
    #[error("{case}: the key {key} was written but not found")]
    Lost { case: String, key: String },
    #[error("{case}: {key} differs from the written value")]
    Different { case: String, key: String },
    #[error("{case}: {writes} writes lost their lane, expected none")]
    LaneLost { case: String, writes: u64 },
    #[error("deleting benchmark values: {0}")]
    Delete(#[from] DeleteError),
    #[error("a call on objects failed: {0}")]
    Object(#[from] ObjectError),
    #[error(transparent)]
    OriginUrl(#[from] OriginUrlError),
    #[error("the plain client of the origin: {0}")]
    Origin(#[from] OriginError),
    #[error("a call failed: {0}")]
    Call(#[from] CallError),
    #[error("closing a client: {0}")]
    Close(#[from] CloseError),
    #[error("{case}: {found} measurements, expected at least {expected}: let it run longer (--seconds)")]
    TooFew { case: String, expected: usize, found: usize },
    #[error("no case matches the filter {filter:?}; the cases of this bench: {known}")]
    NoCase { filter: String, known: String },
    #[error(
        "{free} bytes are free for values after {waited:?}, expected {expected}: another writer may be using this cluster"
    )]
    NoSpace { expected: u64, free: u64, waited: Duration },
    #[error("waited {waited:?} for {what}")]
    Timeout { what: &'static str, waited: Duration },
    #[error("libfabric: {0}")]
    Fabric(FabricError),
    #[error("raw fabric operation failed: {source}")]
    Raw { source: OperationError },
    #[error("generating a folder name: {0}")]
    Random(io::Error),
    #[error("writer failed during leader failover: {why}")]
    Outage { why: String },
    #[error("{what}: {source}")]
    Io { what: String, source: io::Error },
    #[error("{}: {source}", path.display())]
    Folder { path: PathBuf, source: io::Error },
}

impl BenchError {
    /// Returns a mapper that adds the context `what` to an I/O error.
    pub(crate) fn io(what: impl Into<String>) -> impl FnOnce(io::Error) -> Self {
        let what = what.into();
        move |source| Self::Io { what, source }
    }
}

impl From<BenchError> for Failure {
    fn from(error: BenchError) -> Self {
        let code = match &error {
            BenchError::NoSpace { .. } => Code::NoSpace,
            BenchError::Cluster(failure) if failure.code == Code::Unavailable => Code::Unavailable,
            _ => Code::Error,
        };
        Self::new(code, error)
    }
}

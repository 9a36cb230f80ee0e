//! Reads one part of a run into registered memory, so that `post.rs` can treat all transports alike.

use super::{Fetcher, parts::Part, plan::Run};
use crate::{
    endpoints::{LocalSource, ServedLink, Transport, flow::Failure},
    session::retry::Fault,
};
use quarry_fabric::{FabricError, OperationError, Wait};
use tokio::time::Instant;

/// Why a part was not read.
#[derive(Debug)]
pub(super) enum ReadError {
    /// This process or its host cannot use the fabric.
    Local(FabricError),
    /// The node has completed no read in time.
    Stalled(String),
    /// Another read has ended, and closed the endpoint that they shared.
    Closed(String),
    Failed(String),
}

impl Failure for ReadError {
    fn is_timeout(&self) -> bool {
        matches!(self, Self::Stalled(_))
    }
}

impl Transport {
    /// Reads `part` of `run`. Workers with consecutive numbers use different connections.
    pub(super) async fn read(
        &self,
        Fetcher { endpoints, .. }: &Fetcher,
        worker: usize,
        run: &Run,
        Part { offset, bytes, local }: Part,
        (deadline, wait): (Instant, Wait),
    ) -> Result<(), ReadError> {
        let start = run.offset + offset;
        match self {
            Self::Fabric(fabric) | Self::Local(LocalSource { fabric, .. }) => {
                Ok(endpoints.read(fabric, worker, start, bytes, local, wait).await?)
            }
            Self::Served(region, _) => {
                // Boxed to keep this future out of the one-sided reads.
                let link = ServedLink::for_read(run.bytes, worker);
                let served = Box::pin(endpoints.read_served(region, link, start..start + bytes, deadline, wait));
                local.fill(&served.await?).map_err(|_| ReadError::Failed("its reply has the wrong length".to_owned()))
            }
        }
    }
}

impl From<OperationError> for ReadError {
    fn from(error: OperationError) -> Self {
        match error.local_cause() {
            Some(cause) => Self::Local(cause.clone()),
            None if matches!(error, OperationError::Deadline | OperationError::NotStarted) => {
                Self::Stalled(error.to_string())
            }
            None if error == OperationError::Closed => Self::Closed(error.to_string()),
            None => Self::Failed(error.to_string()),
        }
    }
}

impl From<Fault> for ReadError {
    fn from(fault: Fault) -> Self {
        if fault == Fault::TimedOut { Self::Stalled(fault.to_string()) } else { Self::Failed(fault.to_string()) }
    }
}

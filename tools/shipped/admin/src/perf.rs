//! Measures a group's commit latency for `raft-admin check perf`. Each `Stamp` call commits a log entry that changes
//! only the log time.

use crate::{CallError, with_channel};
use quarry_proto::{
    rpc,
    v1::{self},
};
use quarry_trust::{Expect, Trust};
use std::time::Duration;
use tokio::time::Instant;
use tonic::transport::Channel;

/// Extra time for the last calls to finish.
const MARGIN: Duration = Duration::from_secs(10);

/// Runs `clients` concurrent loops of stamps for `span` against the group's leader at `address`. Returns all latencies.
///
/// # Errors
/// [`CallError`] if any call fails.
pub async fn stamps(
    trust: &Trust,
    address: &str,
    group: u32,
    clients: usize,
    span: Duration,
) -> Result<Vec<Duration>, CallError> {
    with_channel(trust, Expect::META, address, span + MARGIN, |channel| async move {
        let until = Instant::now() + span;
        let one = |channel: Channel| async move {
            let mut took = Vec::new();
            while Instant::now() < until {
                let began = Instant::now();
                rpc::stamp(&v1::StampRequest { group }).send(channel.clone(), None).await?;
                took.push(began.elapsed());
            }
            Ok::<_, tonic::Status>(took)
        };
        let tasks: Vec<_> = (0..clients).map(|_| tokio::spawn(one(channel.clone()))).collect();
        let mut all = Vec::new();
        for task in tasks {
            all.extend(task.await.map_err(|error| tonic::Status::internal(error.to_string()))??);
        }
        Ok(all)
    })
    .await
}

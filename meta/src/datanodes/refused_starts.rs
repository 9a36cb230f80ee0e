//! Remembers the data nodes that were started under a decommissioned or forgotten number, or with a region of
//! another size, for the health check.
//!
//! Such a node never becomes ready, and the directory does not say why. A process that was already running when its
//! number was given up does not count, because that is a normal step in retiring a node.

use parking_lot::Mutex;
use quarry_meta_state::{
    Directory,
    directory::{Standing, nodes::NODE_ADDRESS_BYTES_MAX},
};
use quarry_proto::v1;
use quarry_wire::{ids::NodeId, units::millis};
use std::{collections::BTreeMap, time::Duration};
use tokio::time::Instant;

/// A forgotten node exits, and Kubernetes waits up to five minutes before it starts the node again.
const FORGOTTEN_KEPT: Duration = Duration::from_secs(330);
/// A decommissioned or resized node keeps running, and tries again every two seconds.
const RETRYING_KEPT: Duration = Duration::from_secs(10);

struct Attempt {
    address: String,
    at: Instant,
    kept: Duration,
}

/// The latest attempt of each such node to register.
#[derive(Default)]
pub(crate) struct RefusedStarts(Mutex<BTreeMap<NodeId, Attempt>>);

impl RefusedStarts {
    /// Records the registration of a new process, if the directory refuses its number for good.
    pub(crate) fn record(&self, directory: &Directory, node: NodeId, address: &str, at: Instant) {
        let kept = if directory.is_retired(node) {
            FORGOTTEN_KEPT
        } else if directory.has_standing(node, Standing::Decommissioned) {
            RETRYING_KEPT
        } else {
            return;
        };
        if address.len() <= NODE_ADDRESS_BYTES_MAX {
            self.0.lock().insert(node, Attempt { address: address.to_owned(), at, kept });
        }
    }

    /// Records that the directory has accepted the node's `address`, but refused the new size of a region.
    pub(crate) fn record_resized(&self, node: NodeId, address: String, at: Instant) {
        self.0.lock().insert(node, Attempt { address, at, kept: RETRYING_KEPT });
    }

    pub(crate) fn status(&self, now: Instant) -> Vec<v1::RefusedStart> {
        let mut attempts = self.0.lock();
        attempts.retain(|_, attempt| now < attempt.at + attempt.kept);
        let message = |(node, attempt): (&NodeId, &Attempt)| v1::RefusedStart {
            node: node.0,
            address: attempt.address.clone(),
            age_ms: millis(now.saturating_duration_since(attempt.at)),
        };
        attempts.iter().map(message).collect()
    }
}

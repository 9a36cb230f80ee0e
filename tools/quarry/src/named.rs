//! Resolves the `--cluster` and `--credentials` arguments.

use quarry_client::{Cluster, ClusterError};
use std::path::Path;

/// Loads a cluster from a file or URL. `credentials`, if given, override those named there.
///
/// # Errors
/// [`ClusterError`].
pub fn cluster(named: &str, credentials: Option<&Path>) -> Result<Cluster, ClusterError> {
    let cluster = if named.starts_with("quarry://") { Cluster::parse(named) } else { Cluster::from_file(named) }?;
    Ok(match credentials {
        Some(file) => cluster.with_credentials(file),
        None => cluster,
    })
}

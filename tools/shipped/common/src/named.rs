//! Resolves the `--cluster` and `--credentials` arguments.

use quarry_client::{Cluster, ClusterError};
use std::path::Path;

/// Loads a cluster from a file or URL. `credentials`, if given, override those named there.
///
/// # Errors
/// [`ClusterError`].
pub fn cluster(location: &str, credentials: Option<&Path>) -> Result<Cluster, ClusterError> {
    if names_an_object(location) {
        let expected =
            "a file or quarry://HOST:PORT,HOST:PORT?uuid=..&root=.. (quarry://NAMESPACE/KEY names an object)";
        return Err(ClusterError::Value { what: "the cluster", expected, found: location.to_owned() });
    }
    let cluster =
        if location.starts_with("quarry://") { Cluster::parse(location) } else { Cluster::from_file(location) }?;
    Ok(match credentials {
        Some(file) => cluster.with_credentials(file),
        None => cluster,
    })
}

/// Whether `text` is `quarry://NAMESPACE/KEY`. A cluster URL has ports or parameters where that has the namespace.
#[must_use]
pub fn names_an_object(text: &str) -> bool {
    let first = text.strip_prefix("quarry://").and_then(|rest| rest.split('/').next());
    first.is_some_and(|first| !first.contains([':', ',', '?']))
}

//! Notices a new configuration that changes the size of a data node's region. The cluster refuses such a region,
//! because the size determines its extents.

use quarry_daemon::config::{self, DataNodeFile};
use quarry_tools_common::machine::size;
use std::path::Path;

/// Compares two texts of the configuration at `path`. This is only a warning, because the node may never have run.
pub(super) fn warning(path: &Path, old: &str, new: &str) -> Option<String> {
    let regions = |text: &str| Some(config::parse::<DataNodeFile>(text, path).ok()?.memory.region_bytes);
    let (before, after) = regions(old)?.into_iter().zip(regions(new)?).find(|(before, after)| before != after)?;
    Some(format!(
        "{}: memory.region_bytes changes a region from {} to {}, but a node serves only with the sizes that it has \
         joined the cluster with. To add memory, list a further size after those; to resize it, replace the node",
        path.display(),
        size(before),
        size(after)
    ))
}

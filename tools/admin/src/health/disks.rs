//! Describes a disk tier that does not work as configured.

use quarry_proto::v1::{self, disk_status::State};

pub(super) fn problem(node: &v1::NodeStatusReply) -> Option<String> {
    let disk = node.disk.as_ref()?;
    let fault = match disk.state() {
        State::Opening | State::Working => return None,
        State::Full => "is smaller than cache.size, because its file system is full: free some space".to_owned(),
        State::Slow => "does not answer in time, so its values miss: check the drive and its load".to_owned(),
        State::Failed => format!("has failed, so its values miss: {}", disk.problem),
        State::Foreign => format!("is not used, because {}: mount the right disk, or empty cache.folder", disk.problem),
    };
    Some(format!("the disk tier of data node {} {fault}", node.node))
}

//! Converts the mark of a data folder to and from status reports. `quarry_raft` enforces the mark.
//!
//! A meta node votes only once a roster has marked its folder. A member that restarts on an empty folder has forgotten
//! its votes and its log, so it stays unmarked and waits for an operator.

use quarry_proto::v1;
use quarry_raft::{FolderId, MarkStatus};
use quarry_wire::ids::NodeId;

/// The id of this node's folder, while it is unmarked.
pub(crate) const fn own_unmarked(status: MarkStatus) -> Option<FolderId> {
    match status {
        MarkStatus::Marked => None,
        MarkStatus::Unmarked(folder) | MarkStatus::Lost(folder) => Some(folder),
    }
}

/// The id of another node's folder, while it is unmarked. A build without marks reports none.
pub(crate) fn unmarked(status: &v1::StatusReply) -> Option<FolderId> {
    status.unmarked_folder[..].try_into().ok().map(FolderId)
}

/// Why `node` waits, and what the operator can do; `None` if its folder is marked.
pub(crate) fn waiting_reason(node: NodeId, status: MarkStatus) -> Option<String> {
    match status {
        MarkStatus::Marked => None,
        MarkStatus::Unmarked(_) => Some(format!(
            "{node} has an empty data folder and belongs to no cluster yet: a new node needs raft-admin bootstrap or raft-admin member add, \
             one that lost its folder needs raft-admin member replace"
        )),
        MarkStatus::Lost(_) => Some(lost_folder_advice(node)),
    }
}

/// The message for a member that runs on an empty data folder.
#[must_use]
pub fn lost_folder_advice(node: NodeId) -> String {
    format!(
        "{node} has lost its data folder and does not vote: mount its disk and restart it, \
         or start a node with a new number and run raft-admin member replace {} NEW HOST:PORT \
         (for a pod, quarry cluster files --kubernetes --replace POD makes the number); \
         if most meta nodes lost theirs, use raft-admin recover",
        node.0
    )
}

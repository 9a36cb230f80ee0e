//! Decides which objects an S3 client sees in listings and heads.

use http::{HeaderMap, header::USER_AGENT};
use quarry_client::{ObjectStat, UploadState};

/// Whether the object's bytes are gone, and the client cannot learn that from its state. An S3 tool would take it for a
/// good copy, and skip or delete its own file.
pub(crate) fn hides(sent: &HeaderMap, stat: &ObjectStat) -> bool {
    let is_gone = !stat.cached && matches!(stat.state, Some(UploadState::Expired | UploadState::Conflict));
    is_gone && !is_go_module(sent)
}

/// Whether a listing shows folders. Quarry's Go module refuses their keys.
pub(crate) fn lists_folders(sent: &HeaderMap) -> bool {
    !is_go_module(sent)
}

/// The releases of Quarry's Go module send only Go's default user agent, which every S3 SDK replaces.
fn is_go_module(sent: &HeaderMap) -> bool {
    sent.get(USER_AGENT).is_some_and(|agent| agent.as_bytes().starts_with(b"Go-http-client/"))
}

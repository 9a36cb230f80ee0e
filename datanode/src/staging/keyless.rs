//! Keeps the key of the staging area, which holds the pages of all namespaces, from clients that get no read keys.
//! Their pages are streamed.

use quarry_proto::v1;
use quarry_trust::Caller;

/// Makes a read ask for a stream, unless its `caller` may have read keys.
pub(crate) fn restrict_to_stream(options: &mut Option<v1::ReadOptions>, caller: &Caller) {
    if let Some(options) = options {
        options.by_rdma &= caller.reads_everything();
    }
}

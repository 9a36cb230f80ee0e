//! Checks that no deleted or replaced value comes back.
//!
//! A cache may lose any value, and one on a disk that is away returns with it. The histories are therefore not linearizable.

use quarry_models::history::{Operation, Reply, Request};
use quarry_wire::version::Version;

/// Fails if a get of one key has found a version that was never put, or that an earlier operation had ended.
pub(super) fn check(operations: &[Operation<Version>]) -> Result<(), String> {
    for get in operations {
        let Reply::Found(Some(version)) = get.reply else { continue };
        let put = operations.iter().find(|it| written(it) == Some(version));
        let put = put.ok_or_else(|| format!("no put has written the result of {get:?}"))?;
        if let Some(end) = operations.iter().find(|it| put.ended < it.began && it.ended < get.began && ends_value(it)) {
            return Err(format!("{get:?} follows {end:?}"));
        }
    }
    Ok(())
}

/// The version that an operation has or may have stored.
fn written(operation: &Operation<Version>) -> Option<Version> {
    match operation.request {
        Request::Create(version) | Request::Replace(version) | Request::Compare { version, .. } => {
            matches!(operation.reply, Reply::Committed | Reply::Unknown).then_some(version)
        }
        Request::Delete { .. } | Request::Get => None,
    }
}

/// Whether the reply promises that no earlier version is left.
const fn ends_value(operation: &Operation<Version>) -> bool {
    matches!(
        (&operation.request, &operation.reply),
        (_, Reply::Committed | Reply::Deleted(_)) | (Request::Delete { expected: None }, Reply::NotFound)
    )
}

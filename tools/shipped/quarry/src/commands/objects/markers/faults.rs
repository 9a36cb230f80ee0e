//! Says why `cp`, `mv` or `sync` does not copy a marker: one of its *parts*, the objects that it names, has a fault.

use crate::commands::objects::printable;
use quarry_client::{ObjectStat, Version, rules::RequiredPart};
use quarry_tools_common::exit::Failure;

pub(super) const BROKEN_HINT: &str =
    "quarry cp copies the marker regardless if it is the only source; sync --exclude leaves it out";

/// Fails if the part `name` has expired, or has another version than its marker names.
pub(super) fn check_object(name: &str, stat: &ObjectStat, version: Option<Version>) -> Result<(), Failure> {
    RequiredPart { version, length_min: 0 }.check(stat.into()).map_err(|fault| refusal(name, fault.text()))
}

/// The failure of a marker that is not copied because of a part.
pub(super) fn refusal(part: &str, why: &str) -> Failure {
    Failure::error(printable(&format!("it is not copied, because its file {part} {why}"))).hint(BROKEN_HINT)
}

//! Converts the shard's refusals of object commands to their wire form, for the handlers in this folder.

use super::markers;
use crate::{
    calls::refusals::{self, unexpected_outcome},
    replica::grants::request_refused,
};
use quarry_meta_state::shard::objects::{MULTIPARTS_MAX, ObjectRefusal};
use quarry_proto::{refusal::Refusal, v1};
use quarry_wire::units::LogTime;

/// Converts a refusal that has no outcome of its own in the reply. `at` is the stamp of its entry.
pub(super) fn refused(refusal: ObjectRefusal, at: LogTime) -> Refusal {
    match refusal {
        ObjectRefusal::Request(refusal) => request_refused(refusal, at),
        ObjectRefusal::UnknownNamespace(id) => {
            Refusal::UnknownNamespace(v1::UnknownNamespace { id: id.0, name: String::new() })
        }
        ObjectRefusal::Closing => refusals::not_ready(refusal.to_string(), refusals::RETRY),
        ObjectRefusal::WrongNames => Refusal::malformed("named objects", "the announced number, in order", "others"),
        ObjectRefusal::TooManyNames => markers::no_room(),
        ObjectRefusal::VersionTaken => Refusal::malformed("version", "a new one for each put", "that of another key"),
        ObjectRefusal::NoPageNumbers => Refusal::malformed("upload", "one with fewer attempts at parts", "too many"),
        ObjectRefusal::TooManyMultiparts => refusals::too_large(
            "open multipart uploads of a shard (quarry multipart abort)",
            MULTIPARTS_MAX,
            MULTIPARTS_MAX + 1,
        ),
        other => unexpected_outcome(&other),
    }
}

//! Checks of unusual object keys, for the handlers of puts and listings.
//!
//! A *folder* key ends with a slash and names an empty object. Listings have such keys only on request.

use quarry_meta_state::shard::objects::ObjectTerms;
use quarry_proto::{refusal::Refusal, v1};
use quarry_wire::object::{ObjectKey, ObjectPolicy, UploadMode};

/// Checks the key of a put against its origin. A folder has no place there, so it is never uploaded and has no hold.
pub(super) fn admit(
    key: &ObjectKey,
    terms: ObjectTerms,
    is_multipart: bool,
    policy: &ObjectPolicy,
) -> Result<ObjectTerms, Refusal> {
    if key.is_folder() {
        return if is_multipart {
            Err(folder_with_bytes())
        } else {
            Ok(ObjectTerms { upload: UploadMode::Never, hold: None, ..terms })
        };
    }
    let fits = policy.origin.as_ref().map_or(Ok(()), |origin| key.check_for(origin.kind()));
    fits.map(|()| terms).map_err(|error| Refusal::malformed("name", "one that the origin can hold", error))
}

pub(super) fn folder_with_bytes() -> Refusal {
    Refusal::malformed("object", "an empty one, as its key ends with a slash", "one with bytes or parts")
}

/// Whether the caller of a listing has asked for such a key.
pub(super) fn is_listed(key: &ObjectKey, request: &v1::ListRequest) -> bool {
    request.folders || !key.is_folder()
}

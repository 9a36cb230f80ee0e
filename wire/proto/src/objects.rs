//! Conversions between the messages about objects and validated types. Invalid input yields a [`Refusal`].

use crate::{cause::Cause, convert::required, refusal::Refusal, v1};
use bytes::Bytes;
use quarry_wire::{
    limits::HOLD_MAX,
    object::{
        DigestKind, Digests, Layout, Metadata, Named, OBJECT_BYTES_MAX, ObjectKey, ObjectPolicy, OriginUrl,
        UPLOAD_PARTS_MAX, UploadMode, UploadState,
    },
    units::millis,
};
use std::{collections::BTreeMap, time::Duration};

/// In bytes per second. At a lower rate, the upload of a part could time out at the origin.
const UPLOAD_RATE_MIN: u64 = 64 << 10;

/// Validates an object's key.
///
/// # Errors
/// [`Refusal::Malformed`].
pub fn key(bytes: &[u8]) -> Result<ObjectKey, Refusal> {
    ObjectKey::new(bytes).map_err(|error| Cause::Key.refusal("the key of an object", error))
}

/// Validates the key of a shard's record, which may be that of a folder.
///
/// # Errors
/// [`Refusal::Malformed`].
pub fn record_key(bytes: &[u8]) -> Result<ObjectKey, Refusal> {
    ObjectKey::or_folder(bytes).map_err(|error| Cause::Key.refusal("the key of an object", error))
}

/// Validates the names of a marker's list.
///
/// # Errors
/// [`Refusal::Malformed`].
pub fn named(objects: Vec<v1::NamedObject>) -> Result<Vec<Named>, Refusal> {
    objects.into_iter().map(|it| Ok((key(&it.key)?, required("version", it.version)?.try_into()?))).collect()
}

/// Validates an object's length.
///
/// # Errors
/// [`Refusal::TooLarge`].
pub fn layout(length: u64) -> Result<Layout, Refusal> {
    let too_large = || v1::TooLarge { what: "object".to_owned(), limit: OBJECT_BYTES_MAX, found: length };
    Layout::new(length).ok_or_else(|| Refusal::TooLarge(too_large()))
}

/// Validates the user's metadata.
///
/// # Errors
/// Malformed, with the rule that a pair breaks.
pub fn metadata(pairs: &BTreeMap<String, String>) -> Result<Metadata, Refusal> {
    Metadata::new(pairs).map_err(|error| Refusal::malformed("metadata", "valid pairs", error))
}

/// Validates digests. Skips the kinds that only later builds know.
///
/// # Errors
/// [`Refusal::Malformed`] if a digest has the wrong length.
pub fn digests(named: &BTreeMap<String, Bytes>) -> Result<Digests, Refusal> {
    let mut known = DigestKind::ALL.iter().filter_map(|kind| Some((*kind, named.get(kind.name())?)));
    known.try_fold(Digests::new(), |digests, (kind, digest)| {
        if digest.len() != kind.bytes() {
            let expected = format_args!("{} bytes of {}", kind.bytes(), kind.name());
            return Err(Refusal::malformed("digests", expected, digest.len()));
        }
        Ok(digests.with(kind, digest))
    })
}

/// Converts `digests` to their form in messages: a map by the name of the algorithm.
#[must_use]
pub fn named_digests(digests: &Digests) -> BTreeMap<String, Bytes> {
    digests.iter().map(|(kind, digest)| (kind.name().to_owned(), Bytes::copy_from_slice(digest))).collect()
}

/// Validates an origin URL.
///
/// # Errors
/// [`Refusal::Malformed`].
pub fn origin(text: &str) -> Result<OriginUrl, Refusal> {
    text.parse().map_err(|error| Refusal::malformed("origin", "an origin URL", error))
}

/// Validates a hold. Zero means none.
///
/// # Errors
/// [`Refusal::Malformed`].
pub fn hold(hold_ms: u64) -> Result<Option<Duration>, Refusal> {
    if hold_ms > millis(HOLD_MAX) {
        return Err(Refusal::malformed("hold", "at most 30 days", format!("{hold_ms} ms")));
    }
    if hold_ms == 0 { Ok(None) } else { Ok(Some(Duration::from_millis(hold_ms))) }
}

/// Validates an upload mode. Returns `None` if it is unspecified.
///
/// # Errors
/// [`Refusal::Malformed`].
pub fn upload_mode(code: i32) -> Result<Option<UploadMode>, Refusal> {
    match v1::UploadMode::try_from(code) {
        Ok(v1::UploadMode::Unspecified) => Ok(None),
        Ok(v1::UploadMode::Auto) => Ok(Some(UploadMode::Auto)),
        Ok(v1::UploadMode::Manual) => Ok(Some(UploadMode::Manual)),
        Ok(v1::UploadMode::Never) => Ok(Some(UploadMode::Never)),
        Err(_) => Err(Refusal::malformed("upload", "auto, manual or never", code)),
    }
}

/// Validates an upload state.
///
/// # Errors
/// [`Refusal::Malformed`].
pub fn upload_state(code: i32) -> Result<UploadState, Refusal> {
    let found = UploadState::ALL.into_iter().find(|state| i32::from(v1::UploadState::from(*state)) == code);
    found.ok_or_else(|| Refusal::malformed("state", "an upload state", code))
}

impl From<&Named> for v1::NamedObject {
    fn from((key, version): &Named) -> Self {
        Self { key: key.to_string().into(), version: Some((*version).into()) }
    }
}

impl From<UploadMode> for v1::UploadMode {
    fn from(mode: UploadMode) -> Self {
        match mode {
            UploadMode::Auto => Self::Auto,
            UploadMode::Manual => Self::Manual,
            UploadMode::Never => Self::Never,
            _ => Self::Unspecified,
        }
    }
}

impl From<UploadState> for v1::UploadState {
    fn from(state: UploadState) -> Self {
        match state {
            UploadState::Pending => Self::Pending,
            UploadState::Manual => Self::Manual,
            UploadState::Uploading => Self::Uploading,
            UploadState::Uploaded => Self::Uploaded,
            UploadState::Failed => Self::Failed,
            UploadState::Conflict => Self::Conflict,
            UploadState::Never => Self::Never,
            UploadState::Expired => Self::Expired,
            _ => Self::Unspecified,
        }
    }
}

impl From<&ObjectPolicy> for v1::ObjectPolicy {
    fn from(it: &ObjectPolicy) -> Self {
        Self {
            origin: it.origin.as_ref().map(ToString::to_string).unwrap_or_default(),
            upload: v1::UploadMode::from(it.upload).into(),
            hold_ms: it.hold.map_or(0, millis),
            upload_bytes_per_second: it.upload_bytes_per_second.unwrap_or(0),
            upload_parts: it.upload_parts,
            revalidate_after_ms: millis(it.revalidate_after),
        }
    }
}

impl TryFrom<v1::ObjectPolicy> for ObjectPolicy {
    type Error = Refusal;

    fn try_from(it: v1::ObjectPolicy) -> Result<Self, Refusal> {
        let url = if it.origin.is_empty() { None } else { Some(origin(&it.origin)?) };
        let mut policy = Self::new(url);
        policy.upload = upload_mode(it.upload)?.unwrap_or(policy.upload);
        if policy.origin.is_none() && policy.upload != UploadMode::Never {
            return Err(Refusal::malformed("upload", "never, as the namespace has no origin", "another mode"));
        }
        if (1..UPLOAD_RATE_MIN).contains(&it.upload_bytes_per_second) {
            return Err(Refusal::malformed("upload rate", "at least 64 KiB per second", it.upload_bytes_per_second));
        }
        if !(1..=UPLOAD_PARTS_MAX).contains(&it.upload_parts) {
            return Err(Refusal::malformed("upload parts", "1 to 1024", it.upload_parts));
        }
        if it.revalidate_after_ms > millis(HOLD_MAX) {
            return Err(Refusal::malformed("revalidate", "at most 30 days", format!("{} ms", it.revalidate_after_ms)));
        }
        Ok(Self {
            hold: hold(it.hold_ms)?,
            upload_bytes_per_second: match it.upload_bytes_per_second {
                0 => None,
                rate => Some(rate),
            },
            upload_parts: it.upload_parts,
            revalidate_after: Duration::from_millis(it.revalidate_after_ms),
            ..policy
        })
    }
}

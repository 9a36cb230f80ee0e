//! The limits on objects and on their calls, which clients and nodes both check.

use std::time::Duration;

/// Longest content type, in bytes.
pub const CONTENT_TYPE_BYTES_MAX: usize = 256;
/// Longest ETag or upload ID that an origin may return, in bytes.
pub const ORIGIN_TOKEN_BYTES_MAX: usize = 2048;
/// Maximum objects per call.
pub const OBJECTS_PER_CALL_MAX: usize = 48;
/// Longest object that one request uploads. If that request gets no reply, it may still take effect, so a delete must
/// wait until its request lease has ended.
pub const SINGLE_REQUEST_BYTES_MAX: u64 = 1 << 20;
/// Highest limit of parts that one node uploads at once for a namespace.
pub const UPLOAD_PARTS_MAX: u32 = 1024;
/// A session that is not renewed for this long ends, and its pages are freed.
pub const SESSION_TTL: Duration = Duration::from_secs(60);
/// A multipart upload ends this long after its last part began or ended.
pub const MULTIPART_TTL: Duration = Duration::from_secs(7 * 24 * 3600);

/// Whether `text` can be stored and sent as a `Content-Type` header. An empty text means no content type.
#[must_use]
pub fn is_content_type(text: &str) -> bool {
    text.len() <= CONTENT_TYPE_BYTES_MAX && is_header_value(text)
}

pub(super) fn is_header_value(text: &str) -> bool {
    text.trim() == text && text.bytes().all(|byte| matches!(byte, b' '..=b'~'))
}

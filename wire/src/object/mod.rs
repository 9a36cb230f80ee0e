//! Objects: create-once byte strings of up to 1 TiB, stored as pages and uploaded to an origin.
//!
//! Each page is a durable value under a key that this module derives, so the journals store, repair and serve pages
//! like any other value. The object's shard keeps its manifest.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `key` | the keys of objects and of their pages |
//! | `layout`, `page_map` | which page holds which bytes |
//! | `checksum`, `digests`, `metadata` | the attributes of an object |
//! | `marker` | the objects that a marker names |
//! | `origin`, `upload` | where and when an object is uploaded |
//! | `limits` | sizes, counts and TTLs |

mod checksum;
mod digests;
mod key;
mod layout;
mod limits;
mod marker;
mod metadata;
mod origin;
mod page_map;
mod upload;

pub use checksum::Checksum;
pub use digests::{CompletedPart, DigestKind, Digests};
pub use key::{Anchor, ObjectKey, ObjectKeyError, PageKey};
pub use layout::{Layout, OBJECT_BYTES_MAX, PAGE_PAYLOAD_BYTES, PARTS_MAX};
pub use limits::{
    CONTENT_TYPE_BYTES_MAX, MULTIPART_TTL, OBJECTS_PER_CALL_MAX, ORIGIN_TOKEN_BYTES_MAX, SESSION_TTL,
    SINGLE_REQUEST_BYTES_MAX, UPLOAD_PARTS_MAX, is_content_type,
};
pub use marker::{
    NAMED_BYTES_PER_CALL_MAX, NAMED_BYTES_PER_SHARD_MAX, NAMED_MAX, NAMED_PER_CALL_MAX, Named, named_bytes,
};
pub use metadata::{METADATA_BYTES_MAX, METADATA_NAMES_MAX, Metadata, MetadataError};
pub use origin::{OriginKind, OriginUrl, OriginUrlError};
pub use page_map::{InvalidPartTable, PART_PAGES_START, PageMap, PartPages, PartTable};
pub use upload::{ObjectPolicy, UploadMode, UploadState};

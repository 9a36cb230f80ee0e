//! Objects: byte strings of up to 1 TiB, with an optional origin.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `handle` | `Objects` and its main calls |
//! | `put` | dividing an object into pages, storing them and publishing them |
//! | `multipart` | puts whose parts arrive in any order, from any process |
//! | `get` | reading pages from the cluster or the origin, and verifying the checksum |
//! | `list`, `persist`, `delete`, `md5`, `namespaces` | the other calls |
//! | `keys` | the keys that a handle accepts, and the folders of S3 tools |
//! | `overwrite` | the conditions of a put |
//! | `markers` | the list of the objects that must be uploaded before a marker |
//! | `moves` | deciding when the source of a move may be deleted |
//! | `batch` | sharing requests among concurrent calls |
//! | `options`, `types`, `error` | the arguments, results and errors of the calls |
//! | `requests` | requests to the shards and the origin |

mod batch;
mod delete;
mod error;
mod get;
mod handle;
mod keys;
pub(crate) mod list;
pub(crate) mod markers;
mod md5;
pub(crate) mod moves;
mod multipart;
mod namespaces;
mod options;
mod overwrite;
mod persist;
mod put;
pub(crate) mod requests;
pub(crate) mod types;

pub use error::{ObjectError, OriginFailure, OriginFailureKind};
pub use get::{object::Object, stream::ObjectStream};
pub use handle::Objects;
pub use multipart::{Multipart, MultipartPage, MultipartStat, Part, PartChoice, PartId, PartWriter};
pub use options::{ObjectOptions, ObjectsSpec, Progress};
pub use put::writer::ObjectWriter;
pub use types::{Deletion, FolderPage, LeftOut, ObjectPage, ObjectStat, OriginCheck, OriginStep, PrefixDeletion};

use handle::task_output;

//! The origin in a folder of a file system.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `operations` | the implementation of `Origin`, and its locks |
//! | `tree`, `list` | the objects in the folder |
//! | `metadata`, `comparison` | an object's metadata, and whether they belong to a copied file |
//! | `hidden` | Quarry's own files |
//! | `staging`, `blocks` | the parts of an upload |
//! | `dir` | file operations that stay within a directory |
//! | `identity` | telling the folder from an empty mount point |
//! | `vacancy` | removing an empty directory that has the name of a key |

mod blocks;
mod comparison;
mod dir;
mod hidden;
pub(crate) mod identity;
mod list;
mod metadata;
mod operations;
mod staging;
mod tree;
mod vacancy;

pub(crate) use operations::Folder;

//! The local target of a transfer. A regular file is written under a temporary name and then renamed.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `file` | opening, writing and renaming the target |
//! | `direct` | large writes that bypass the page cache |
//! | `folders` | the folders above the target |
//! | `marks` | the files that keep a checkpoint's user metadata |

mod direct;
mod file;
mod folders;
mod marks;

pub(super) use file::Output;
pub(super) use folders::prepare;
pub(super) use marks::write_marks;

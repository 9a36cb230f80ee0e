//! Multipart uploads: puts whose parts arrive in any order, from any process.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `upload` | `Multipart` and its calls |
//! | `part_writer` | storing one attempt at a part |
//! | `part` | the description of a recorded part |
//! | `list` | finding the open uploads |

mod list;
mod part;
mod part_writer;
mod upload;

pub use list::{MultipartPage, MultipartStat};
pub use part::{Part, PartChoice, PartId};
pub use part_writer::PartWriter;
pub use upload::Multipart;

use upload::{check_number, wall_time};

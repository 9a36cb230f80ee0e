//! The public API of a namespace: put, get, probe, pin and delete. `write/` and `read/` implement the data paths.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `handle` | `Namespace` and its calls |
//! | `pins` | keeping values in place for long reads |
//! | `remove` | batched deletes |
//! | `reserve` | puts whose caller fills the frames |

mod handle;
pub(crate) mod pins;
pub(crate) mod remove;
pub(crate) mod reserve;

pub use handle::Namespace;

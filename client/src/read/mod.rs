//! The read path.
//!
//! `resolve` locates the copies of a value, `fetch` reads one and `check` verifies it. `journal` reads a durable value
//! that memory cannot supply, through `staged` if it can, and else through `streamed`. `steps` decides which of them
//! runs next, and when a get ends.
//!
//! All gets use one loop, and differ only in the source and the destination of the payload.
//! That loop is in `reader`. `local_copy` is a shortcut beside it, for weights on this host.

mod check;
mod damage;
mod fetch;
mod journal;
pub(crate) mod local_copy;
mod page_traffic;
mod payload_target;
mod pending;
pub(crate) mod probe;
mod reader;
pub(crate) mod resolve;
pub(crate) mod scatter;
pub(crate) mod staged;
mod steps;
pub(crate) mod streamed;
mod value_pools;

pub(crate) use journal::locate::{Located, decode as decode_located};
pub(crate) use reader::{Access, PageBytes, PageGet, Reader};

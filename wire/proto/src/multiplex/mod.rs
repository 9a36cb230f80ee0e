//! What both ends of a multiplexed stream share: its limits, its framing and the table of its calls.
//!
//! `quarry-trust` has the server, and `quarry-cluster` the client. Both frame the messages themselves, because tonic's
//! codec hides when a reply has left memory and which requests were sent.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `framing` | the bytes of requests and replies |
//! | `routes` | the calls that a stream may carry, and their handlers |

mod framing;
mod routes;

pub use framing::{Inbox, PREFIX_BYTES, append, decode, decode_result, encode_result, timed_out};
pub use routes::{Dispatch, Route, Services};

/// The name of the service.
pub const SERVICE: &str = "quarry.v1.Multiplex";
/// The path of the call that opens a stream.
pub const PATH: &str = "/quarry.v1.Multiplex/Calls";
/// The largest body of one message. It bounds how long a message delays the next.
pub const BODY_BYTES_MAX: usize = 64 << 10;
/// Maximum calls without a reply on one stream. With a few unary calls, they stay within a client's default limit.
pub const CALLS_MAX: usize = 1000;

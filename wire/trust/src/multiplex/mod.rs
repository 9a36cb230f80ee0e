//! The server of multiplexed streams. Keeps *Known callers* and *Namespaces stay apart* for each message.
//!
//! The listener's layers see only the call that opens a stream. This module applies their checks to each call on it, in
//! the same order and with the same functions.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `service` | accepting a stream |
//! | `session` | reading and writing one stream |
//! | `peer` | checking and running one call |

mod peer;
mod service;
mod session;
#[cfg(test)]
mod tests;

pub use service::Multiplexer;

//! The *local path*: reads and writes of an endpoint's registered memory from the same host, through pipes.
//!
//! The sender *lends* its pages to a pipe with `vmsplice`, and the owner of the destination *takes* the bytes out. That
//! is one copy, where a socket makes two. A transfer names an endpoint, a key and a range, as it does on the fabric, and
//! closing that endpoint fences it in the same way. The model is `tests/models/src/pipes.rs`.
//!
//! A pipe holds references to pages, so a hostile reader could keep them and see their later contents. The server
//! therefore admits only invited processes of its own user, or of one group.
//!
//! | file | job |
//! | --- | --- |
//! | `channel.rs` | one pipe with its socket: moves the bytes of one transfer at a time |
//! | `windows.rs` | what an endpoint exposes, and its fence |
//! | `handshake.rs`, `users.rs` | who may connect, and how a client gets its channels |
//! | `server.rs`, `client.rs` | the two sides |

mod channel;
pub(crate) mod client;
pub(crate) mod handshake;
pub(crate) mod server;
#[cfg(test)]
mod tests;
pub(crate) mod users;
pub(crate) mod windows;

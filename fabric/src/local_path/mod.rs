//! The *local path*: reads and writes of an endpoint's registered memory from the same host, through shared memory.
//!
//! The owner of the destination copies, so no process writes another's memory. A client maps the server's memory for
//! reading. For a write, the server reads from the client's memory. A transfer names an endpoint, a key and a range, as
//! it does on the fabric, and closing that endpoint fences it. The model is `tests/models/src/local_path.rs`.
//!
//! A mapping cannot be revoked, so a hostile reader could keep one and see later contents. The server therefore admits
//! only invited processes of its own user, or of one group.
//!
//! | file | job |
//! | --- | --- |
//! | `channel.rs`, `messages.rs` | the socket between one client and the server, and what it carries |
//! | `windows.rs` | what an endpoint exposes, and its fence |
//! | `handshake.rs`, `users.rs` | who may connect, and how a client gets its channel |
//! | `server.rs`, `client.rs` | the two sides |
//! | `mappings.rs` | the server's memory, as a client sees it |

mod channel;
pub(crate) mod client;
pub(crate) mod handshake;
pub(crate) mod mappings;
mod messages;
pub(crate) mod server;
#[cfg(test)]
mod tests;
pub(crate) mod users;
pub(crate) mod windows;

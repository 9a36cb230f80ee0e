//! Accepts connections, serves HTTP/1.1 on them, and stops gracefully.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `listeners` | accepting connections, and stopping |
//! | `limit` | the number of open connections |
//! | `connection` | HTTP on one connection |
//! | `link` | timeouts of writes, and closing |
//! | `tls`, `unix` | the certificate, and the Unix socket |

mod connection;
mod limit;
mod link;
mod listeners;
mod tls;
mod unix;

pub use listeners::{Gateway, StartError, is_serving_connection};

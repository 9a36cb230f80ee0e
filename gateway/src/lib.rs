//! The S3 server in front of a cluster. A bucket is a namespace of objects, and the gateway keeps no state of its own.
//!
//! A request passes the folders in this order:
//!
//! | module | responsibility |
//! | --- | --- |
//! | `net` | listeners, TLS, passed file descriptors, connection limits and the graceful stop |
//! | `front` | the checks around `s3s`, which verifies signatures and parses requests |
//! | `s3` | the operations, as calls of the client |
//! | `rules` | S3's decisions, without I/O |
#![warn(missing_docs)]

mod budget;
mod front;
mod keys;
mod metrics;
mod net;
mod rules;
mod s3;
mod settings;
mod watched;

pub use keys::{AccessKey, AccessKeys, KeysError, Rights, Role};
pub use metrics::describe_metrics;
pub use net::{Gateway, StartError, is_serving_connection};
pub use settings::{Settings, SocketSettings, TlsSettings};

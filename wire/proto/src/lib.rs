//! Quarry's gRPC services: messages, refusals, protocol version checks, request ids and call metrics.
//!
//! This crate covers transport only. Signed statements are defined in `quarry-wire` and carried as opaque bytes.
//! [`convert`] validates incoming messages once, at the service boundary.

pub mod call_id;
pub mod calls;
pub mod cause;
pub mod confirmation;
pub mod convert;
pub mod counters;
pub mod deadline;
pub mod fakes;
pub mod multiplex;
pub mod objects;
pub mod protocol;
pub mod records;
pub mod refusal;
pub mod rpc;
pub mod services;
pub mod telemetry;

/// The generated messages and services of the files in `proto`.
#[expect(clippy::allow_attributes, clippy::use_self, unused_qualifications, reason = "generated code")]
pub mod v1 {
    tonic::include_proto!("quarry.v1");
}

/// Hides the key.
impl std::fmt::Debug for v1::NewBackupKeyReply {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("NewBackupKeyReply").finish_non_exhaustive()
    }
}

//! The gRPC services of a meta node: `admin`, `control`, `durability`, `objects` and `registry`. The other modules hold
//! the larger handlers and shared helpers.

mod admin;
pub(crate) mod control;
mod durability;
mod gate;
pub(crate) mod messages;
mod objects;
mod registry;
pub(crate) mod rpc;
mod validate;

pub(crate) use admin::AdminService;
pub(crate) use control::ControlService;
pub(crate) use control::grant::Allocator;
pub(crate) use durability::DurabilityService;
#[cfg(feature = "sim")]
pub(crate) use durability::reports::answer as answer_report;
pub(crate) use gate::Gate;
pub(crate) use objects::ObjectsService;
pub(crate) use registry::RegistryService;

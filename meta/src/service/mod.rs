//! The gRPC services of a meta node: `admin`, `control`, `durability`, `objects` and `registry`. The other modules hold
//! the larger handlers and shared helpers.

mod admin;
mod backup;
mod bootstrap;
mod control;
mod damage;
mod durability;
mod gate;
mod grant;
mod members;
mod namespaces;
mod objects;
mod orphans;
mod pins;
mod probe;
mod publish;
mod re_sign;
mod registry;
mod reports;
mod resolve;
mod revoke;
mod validate;

pub(crate) use admin::AdminService;
pub(crate) use control::ControlService;
pub(crate) use durability::DurabilityService;
pub(crate) use gate::Gate;
pub(crate) use grant::Allocator;
pub(crate) use objects::ObjectsService;
pub(crate) use registry::RegistryService;
#[cfg(feature = "sim")]
pub(crate) use reports::answer as answer_report;

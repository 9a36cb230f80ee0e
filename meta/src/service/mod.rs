//! The services of a meta node: calls become commands and reads, outcomes and refusals become messages. One file per service; the calls with a
//! story of their own have files beside them.

mod admin;
mod backup;
mod bootstrap;
mod control;
mod damage;
mod gate;
mod grant;
mod members;
mod pins;
mod probe;
mod publish;
mod registry;
mod resign;
mod resolve;
mod revoke;
mod validate;

pub(crate) use admin::AdminService;
pub(crate) use control::ControlService;
pub(crate) use gate::Gate;
pub(crate) use grant::Allocator;
pub(crate) use registry::RegistryService;

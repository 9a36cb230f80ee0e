//! The gRPC services of a meta node.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `admin` | bootstrap, status, backups, membership and leadership |
//! | `control` | namespaces, grants, publishes (*Nothing unsigned*), resolves (*No partial copies*), pins, deletes |
//! | `durability` | locating pages, reports of data nodes, orphans, evacuation, the progress of drains |
//! | `namespaces` | changing, clearing and deleting namespaces |
//! | `objects` | sessions, manifests and tombstones |
//! | `registry` | regions, heartbeats, damage reports and key rotation |
//! | `names` | the names of namespaces, for limited clients |
//! | `usage` | what each namespace occupies, for status replies and metrics |
//! | `messages`, `validate` | conversions and checks that the handlers share |

mod admin;
pub(crate) mod control;
pub(crate) mod durability;
mod heads;
pub(crate) mod messages;
mod names;
mod namespaces;
mod objects;
mod registry;
pub(crate) mod status;
pub(crate) mod usage;
mod validate;

pub(crate) use admin::AdminService;
pub(crate) use control::{ControlService, grant::Allocator};
pub(crate) use durability::DurabilityService;
#[cfg(feature = "sim")]
pub(crate) use durability::reports::answer as answer_report;
pub(crate) use heads::{HeadsService, ReaderTable, Survey};
pub(crate) use namespaces::NamespacesService;
pub(crate) use objects::{ObjectsService, Revalidations};
pub(crate) use registry::RegistryService;

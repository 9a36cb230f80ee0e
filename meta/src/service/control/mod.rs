//! The `Control` service, which has the calls about namespaces and values.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `server` | the entry point of each call |
//! | `describe` | the cluster's nodes and leaders |
//! | `namespaces` | creating namespaces |
//! | `grant`, `publish`, `seal` | the steps of a write |
//! | `resolve`, `pins` | descriptors under a lease or a pin |
//! | `lookup`, `runs` | finding the blocks of a prompt |
//! | `probe` | `Exists` and `List` |
//! | `delete` | deleting values |
//! | `paths` | the clients' reports of failed paths |

mod delete;
mod describe;
pub(crate) mod grant;
pub(super) mod lookup;
pub(crate) mod namespaces;
mod paths;
pub(crate) mod pins;
pub(crate) mod probe;
pub(crate) mod publish;
pub(crate) mod resolve;
mod runs;
mod seal;
mod server;

pub(crate) use server::ControlService;

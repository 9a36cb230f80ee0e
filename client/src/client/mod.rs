//! The client handle: connecting, namespace management, statistics and shutdown.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `builder` | configuring and connecting a client |
//! | `handle` | `Client` and most of its calls |
//! | `namespace_spec` | the settings of a new namespace |
//! | `manage` | changing, clearing and deleting namespaces |

pub(crate) mod builder;
mod handle;
pub(crate) mod manage;
mod namespace_spec;

pub use handle::Client;
pub use namespace_spec::NamespaceSpec;

//! The `Admin` service: bootstrap, status, backups, membership and leadership.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `server` | the entry point of each call |
//! | `bootstrap` | forming a new cluster |
//! | `backup`, `backup_key` | exporting and hashing the groups' states |
//! | `members` | changing the meta nodes, and the standing of data nodes |
//! | `leaders` | moving leaderships |
//! | `revoke` | revocation lists |

pub(crate) mod backup;
mod backup_key;
pub(crate) mod bootstrap;
mod leaders;
pub(crate) mod members;
pub(crate) mod revoke;
mod server;

pub(crate) use server::AdminService;

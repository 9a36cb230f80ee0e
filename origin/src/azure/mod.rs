//! The origin in a container of Azure Blob Storage.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `operations` | the implementation of `Origin` |
//! | `list` | pages of a listing |
//! | `client` | signing requests |
//! | `account` | finding the endpoint and the credentials |

mod account;
mod client;
mod list;
mod operations;

pub(crate) use operations::Azure;

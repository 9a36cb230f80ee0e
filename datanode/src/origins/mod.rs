//! The `Origins` service: the node's requests to the object stores behind namespaces.
//!
//! The shard leaders decide what is uploaded and deleted. Nothing here is replicated or survives a restart.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `service` | routing the gRPC calls |
//! | `namespaces` | fetching policies, and the clients and limits of each namespace |
//! | `requests` | the calls that map to one request: head, list, and the start and end of an upload |
//! | `checksums` | storing and removing the page checksums of an object |
//! | `create_once` | the check of a store's conditional writes |
//! | `upload` | sending the parts of objects |
//! | `read_through` | sharing and caching reads of the origin |
//!
//! By default, pages take at most 40 MiB of memory in uploads, 32 MiB in reads of origins and 16 MiB in reads of the
//! cache. No task waits for one of these budgets while it holds another, and repairs have their own. A part for a
//! folder origin also has a buffer of up to 1 MiB. A scan for page checksums has one page.

mod absent;
mod checksums;
mod config;
mod create_once;
mod failure;
mod folders;
mod messages;
pub(crate) mod metrics;
mod namespaces;
mod read_through;
mod requests;
mod service;
mod upload;

pub use config::OriginConfig;
pub(crate) use read_through::page_cache::PageCache;
pub(crate) use service::OriginService;
pub(crate) use upload::part::PageSources;
pub(crate) use upload::throttle::Throttle;

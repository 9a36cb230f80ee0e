//! Safe one-sided RMA on libfabric: memory, registrations, endpoints, and operations as futures.
//!
//! This crate selects the provider and flags, and keeps each buffer alive while the network can access it. It also
//! polls libfabric, which reports completed operations only when polled. Callers interpret the bytes, distribute keys
//! and retry.
//!
//! Guarantees:
//!
//! - **A completed write is visible** in the target's memory. Every write uses `FI_DELIVERY_COMPLETE`, and on hardware
//!   that does not honour it the last byte is read back.
//! - **An operation owns its buffers** until it completes or its endpoint is closed, even if its future is dropped.
//! - **No Rust reference points to bytes that a peer can change.** Callers therefore copy bytes into and out of a
//!   [`Memory`]. A [`Pool`] is registered only for this process's own operations, and peers cannot reach it. The owner
//!   of one of its [`Span`]s may thus use it as a slice while no operation does.
//! - **Closing an endpoint is the fence** (*Fenced writers*): no remote write lands after [`Endpoint::close`]. Closing
//!   a [`Registration`] is *not* a fence, because operations in flight continue. Each endpoint that serves peers has
//!   its own libfabric domain, because a key is valid on every endpoint of its domain.
//! - **Every operation ends.** One that misses its deadline closes its endpoint, which releases its buffer. Other
//!   operations on the endpoint fail with [`OperationError::Closed`]. [`ClientEndpoint`] then opens a new one.
//!   [`Wait::or_stalled_for`] also ends an operation once no operation on the endpoint has succeeded for some time.
//! - **Memory outlives remote access.** An endpoint keeps remotely accessible memory alive until it is closed, even
//!   after the registration is closed.
//!
//! A [`LocalPathServer`] also serves an endpoint's registrations to processes on its host, with the same keys and the
//! same fence.
//!
//! Deliberately unsupported: retries, two-sided messages, and shared memory providers (their keys protect nothing).
#![warn(missing_docs)]
#![expect(unsafe_code, reason = "this crate is where Quarry calls C")]

mod address;
mod backend;
pub mod baseline;
mod endpoint;
mod error;
mod interfaces;
mod local_path;
mod memory;
mod metrics;
mod process;
mod routes;

pub use address::FabricAddress;
#[cfg(feature = "fake")]
pub use backend::fake::{FakeNetwork, Faults};
pub use backend::{
    library::{bundled_library, has_card},
    provider::{Provider, library_version},
    settings::prepare_environment,
};
pub use endpoint::{
    Endpoint, EndpointConfig, Peer,
    activity::Activity,
    client::{ClientEndpoint, LocalBuffer},
    congestion::CongestionControl,
    shared_domains::{Pinned, SharedDomains},
    wait::Wait,
};
pub use error::{FabricError, OperationError};
pub use interfaces::{Interface, RailName, RailNameError, own_numa_node};
pub use local_path::{
    client::{LocalPathClient, SharedBytes},
    handshake::{Invitation, LocalPathError},
    mappings::MappedSpan,
    server::LocalPathServer,
    users::UserGroup,
};
pub use memory::{
    Memory, inherit_memory_on_fork,
    locked::lock_limit,
    pieces::{PIECES_MAX, Pieces},
    pool::{Pool, SPAN_ALIGN, SoleSpan, Span},
    registration::{Access, LocalSpan, PoolRegistration, Registration, RemoteSpan},
    summed::Streamed,
    targets::{TargetWriter, Targets},
};
pub use metrics::describe_metrics;
pub use process::{
    child::without_our_descriptors,
    heap::{keep_freed_memory, release_freed_memory},
    helpers::{Helper, with_helpers},
    signals::reclaim_signals,
};
pub use routes::shared_route_warning;

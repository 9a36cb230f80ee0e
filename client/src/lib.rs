//! The Quarry client: put and get values by one-sided RMA.
//!
//! ```no_run
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! use quarry_client::{Client, Cluster, NamespaceSpec, Options};
//!
//! let client = Client::connect(Cluster::from_file("cluster.toml")?, Options::default()).await?;
//! let blocks = client.create_namespace(NamespaceSpec::cache("kv")).await?;
//! let version = blocks.put("layer-7/block-42", vec![7; 65_536]).await?;
//! let value = blocks.get("layer-7/block-42").await?.expect("it was just written");
//! assert_eq!((value.version, value.bytes.len()), (version, 65_536));
//! client.close().await?;
//! # Ok(())
//! # }
//! ```
//!
//! Payloads move directly between the registered memory of this process and that of the data nodes. RPCs allocate
//! slabs, commit writes and locate values. The client uses a grant or a location only if its signature chains to the
//! cluster's root key (*Nothing unsigned*), and returns only verified data (*No wrong value*).
//!
//! The folders form three layers:
//!
//! | layer | modules | role |
//! | --- | --- | --- |
//! | handles | `client`, `namespace`, `objects`, `checkpoints`, `blocks`, `weights` | the public API; `shared` owns the layers below |
//! | data paths | `read`, `write` | descriptors, leases and checks; slabs, frames and commits |
//! | transports | `session`, `endpoints` | requests to the cluster; one-sided operations on the fabric |
//!
//! A durable value without a readable copy in memory is streamed from a holder's journal by RPC, with the same checks.
//!
//! [`Objects`] stores byte strings of up to 1 TiB as pages, which are durable values, and reads through to an origin.
//! [`blocks`] is the KV cache of inference engines, on top of a cache namespace. [`weights`] takes the
//! versions of a model from a trainer to its servers.
#![warn(missing_docs)]

pub mod blocks;
mod checkpoints;
mod checksum;
mod client;
mod config;
mod copiers;
mod endpoints;
mod error;
mod gather;
mod limits;
mod metrics;
mod namespace;
mod objects;
mod read;
mod session;
mod shared;
mod stats;
mod types;
pub mod weights;
mod write;

// Makes an `async fn` return a boxed future. It is then compiled here, and not again in each crate that awaits it.
use async_recursion::async_recursion as boxed;

pub use checkpoints::{Checkpoint, CheckpointState, Pruned, Pruning, Removal, Resume, Retention, Run, Steps, rules};
pub use client::{
    Client, NamespaceSpec,
    builder::ClientBuilder,
    manage::{NamespaceChange, Unuploaded},
};
// For Quarry's own tools and tests.
#[doc(hidden)]
pub use config::host::{Clock, Entropy, SystemClock, SystemEntropy};
pub use config::{
    cluster::{Cluster, ClusterError, Tls},
    local_path::LocalPath,
    locality::{Locality, Placement},
    options::{Options, with_deadline},
};
pub use endpoints::{
    buffers::{Buffer, Buffers},
    local::LocalPathProbe,
    probe::{PathError, PathProbe},
    rails::survey::RailProbe,
};
pub use error::{CallError, CloseError, ConnectError, DeleteError, GetError, NamespaceError, PinError, PutError};
pub use metrics::describe_metrics;
pub use namespace::{
    Namespace,
    pins::Pin,
    reserve::{Reserved, ReservedMany},
};
pub use objects::{
    Deletion, FolderPage, LeftOut, Multipart, MultipartPage, MultipartStat, Object, ObjectError, ObjectOptions,
    ObjectPage, ObjectStat, ObjectStream, ObjectWriter, Objects, ObjectsSpec, OriginCheck, OriginFailure,
    OriginFailureKind, OriginStep, Part, PartChoice, PartId, PartWriter, PrefixDeletion, Progress,
};
pub use quarry_fabric::{CongestionControl, FabricError};
pub use quarry_proto::refusal::Refusal;
pub use quarry_wire::{
    grant::Class,
    ids::{ClusterUuid, Incarnation, NamespaceId, NodeId, WriterId},
    key::{Key, KeyLengthError},
    limits::HOLD_MAX,
    object::{
        CompletedPart, DigestKind, Digests, METADATA_BYTES_MAX, METADATA_NAMES_MAX, Metadata, MetadataError, NAMED_MAX,
        OBJECT_BYTES_MAX, ObjectKey, ObjectKeyError, ObjectPolicy, OriginKind, OriginUrl, OriginUrlError,
        PAGE_PAYLOAD_BYTES, UploadMode, UploadState,
    },
    signed::PublicKey,
    version::{HybridClock, Version},
};
pub use session::view::NamespaceInfo;
pub use stats::{HedgeStats, PutTime, Stats};
pub use types::{Availability, CopyStat, Got, JournaledCopy, Listed, Page, PutItem, PutMode, Stat, Status, Value};
pub use write::put_options::PutOptions;

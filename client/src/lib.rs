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
//! | handles | `client`, `namespace`, `objects`, `blocks` | the public API; `client::shared` owns the layers below |
//! | data paths | `read`, `write` | descriptors, leases and checks; slabs, frames and commits |
//! | transports | `session`, `endpoints` | requests to the cluster; one-sided operations on the fabric |
//!
//! A durable value without a readable copy in memory is streamed from a holder's journal by RPC, with the same checks.
//!
//! [`Objects`] stores byte strings of up to 1 TiB as pages, which are durable values, and reads through to an origin.
//! [`blocks`] is the KV cache of inference engines, on top of a cache namespace.
#![warn(missing_docs)]

pub mod blocks;
mod checksum;
mod client;
mod endpoints;
mod error;
mod metrics;
mod namespace;
mod objects;
mod options;
mod read;
mod session;
mod stats;
mod types;
mod write;

pub use client::cluster::{Cluster, ClusterError, Tls};
pub use client::host::{Clock, Entropy, SystemClock, SystemEntropy};
pub use client::locality::Locality;
pub use client::manage::{NamespaceChange, Unuploaded};
pub use client::{Client, NamespaceSpec};
pub use endpoints::probe::{PathError, PathProbe};
pub use error::{CallError, CloseError, ConnectError, DeleteError, GetError, NamespaceError, PinError, PutError};
pub use metrics::describe_metrics;
pub use namespace::Namespace;
pub use namespace::buffers::{Buffer, Buffers};
pub use namespace::pins::Pin;
pub use namespace::put_options::PutOptions;
pub use namespace::reserve::{Reserved, ReservedMany};
pub use objects::{Checkpoint, CheckpointState, Pruned, Pruning, Removal, Resume, Retention, Run, Steps};
pub use objects::{
    Deletion, FolderPage, LeftOut, Object, ObjectError, ObjectOptions, ObjectPage, ObjectStat, ObjectStream,
    ObjectWriter, Objects, ObjectsSpec, OriginCheck, OriginFailure, OriginFailureKind, OriginStep, PrefixDeletion,
    Progress,
};
pub use objects::{Multipart, MultipartPage, MultipartStat, Part, PartChoice, PartId, PartWriter};
pub use options::{Options, with_deadline};
pub use quarry_fabric::{CongestionControl, FabricError};
pub use quarry_proto::refusal::Refusal;
pub use quarry_wire::{
    grant::Class,
    ids::{ClusterUuid, Incarnation, NamespaceId, NodeId, WriterId},
    key::{Key, KeyLengthError},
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

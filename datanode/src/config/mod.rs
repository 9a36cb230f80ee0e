//! Data node configuration, validated once at startup.
//!
//! `node` has the settings of the whole node, and `tier` those of its disk tier.

mod node;
mod tier;

pub(crate) use node::check_certificate;
pub use node::{DataNodeConfig, KeySource, Labels, LocalPathConfig, PortRange};
pub use tier::DiskTierConfig;

//! Daemon configuration. Flags override the environment, which overrides the TOML file.
//!
//! The variable `QUARRY_SECTION__KEY` and the flag `--set section.key=value` both set `section.key`. Variables without
//! `__` are not configuration. A value is parsed as the type of its setting, so `12` can be a number or a string.
//! Surrounding whitespace and double quotes are removed; `\"` and `\\` are escapes inside quotes.
//!
//! Unknown keys are rejected in every source. Relative paths in the file and the environment start at the file's
//! folder, those in flags at the working directory.
//!
//! This module defines names, defaults and units. The daemons interpret the values.

mod cache;
mod durable;
mod encryption;
mod invalid;
mod layers;
mod metadata;
mod objects;
mod reads;
mod schema;
mod units;
mod validate;

pub use cache::{CacheSection, DRAIN_TIMEOUT};
pub use durable::{JournalSection, RepairSection};
pub use encryption::EncryptionSection;
pub use invalid::InvalidSetting;
pub use layers::{ConfigError, Overrides, is_encrypted, load, parse};
pub use metadata::MetadataSection;
pub use objects::{ObjectsSection, OriginSection};
pub use reads::ReadsSection;
pub use schema::{
    AdminSection, CONFIG_VERSION, DataMembershipSection, DataNodeFile, EvictionSection, FabricSection, LabelsSection,
    MemorySection, MetaFile, MetaMembershipSection, NODE_CREDENTIALS, NodeSection, RaftSection, TlsMode, TlsSection,
    ms,
};
pub use validate::{ConfigFile, check_region_bytes};

#[cfg(test)]
mod tests;

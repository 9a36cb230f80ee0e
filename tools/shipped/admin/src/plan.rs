//! The bootstrap plan, which describes a new cluster, and its file format. `quarry cluster files` and `quarry up` write
//! it. `raft-admin` reads it for a bootstrap or a restore.

use quarry_crashsafe as crashsafe;
use quarry_wire::{
    certificate::Certificate,
    ids::ClusterUuid,
    signed::{PublicKey, Signed},
};
use serde::{Deserialize, Serialize};
use std::{
    io,
    path::{Path, PathBuf},
};

/// The identity and initial members of a new cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BootstrapPlan {
    /// The cluster's id.
    pub cluster: ClusterUuid,
    /// The public root key.
    pub root: PublicKey,
    /// The number of shards, which only a restore can change.
    pub shards: u32,
    /// The initial meta nodes.
    pub metas: Vec<PlannedMeta>,
}

/// One meta node of a new cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlannedMeta {
    /// The node id.
    pub node: u64,
    /// host:port of its gRPC server.
    pub address: String,
    /// Its certificate.
    pub certificate: Signed<Certificate>,
}

/// Format version of plan files.
pub const PLAN_VERSION: u32 = 1;

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct PlanFile {
    version: u32,
    cluster: String,
    root: String,
    shards: u32,
    metas: Vec<PlanFileMeta>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct PlanFileMeta {
    node: u64,
    address: String,
    certificate: String,
}

/// Why a plan file cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum PlanError {
    /// The file cannot be read or written.
    #[error("the plan {}: {source}", path.display())]
    Io {
        /// The file's path.
        path: PathBuf,
        /// The I/O error.
        source: io::Error,
    },
    /// The file cannot be parsed.
    #[error("the plan {} cannot be parsed: {why}", path.display())]
    Layout {
        /// The file's path.
        path: PathBuf,
        /// The parse error.
        why: String,
    },
    /// A field has an invalid value.
    #[error("the plan {}: {field} must be {expected}, found {found}", path.display())]
    Field {
        /// The file's path.
        path: PathBuf,
        /// The field's name.
        field: &'static str,
        /// The expected value.
        expected: String,
        /// The actual value.
        found: String,
    },
}

impl BootstrapPlan {
    /// Writes the plan as a file. Nothing in it is secret.
    ///
    /// # Errors
    /// [`PlanError::Io`].
    pub fn write(&self, path: &Path) -> Result<(), PlanError> {
        crashsafe::replace(path, crashsafe::PUBLIC, self.text())
            .map_err(|source| PlanError::Io { path: path.to_owned(), source })
    }

    /// The contents of the plan's file.
    #[must_use]
    pub fn text(&self) -> String {
        let meta = |meta: &PlannedMeta| PlanFileMeta {
            node: meta.node,
            address: meta.address.clone(),
            certificate: hex::encode(meta.certificate.encode()),
        };
        let file = PlanFile {
            version: PLAN_VERSION,
            cluster: self.cluster.to_string(),
            root: self.root.to_string(),
            shards: self.shards,
            metas: self.metas.iter().map(meta).collect(),
        };
        toml::to_string(&file).expect("strings and numbers always serialize to TOML")
    }

    /// Reads a plan.
    ///
    /// # Errors
    /// [`PlanError`], with the field.
    pub fn read(path: &Path) -> Result<Self, PlanError> {
        let io = |source| PlanError::Io { path: path.to_owned(), source };
        let text = std::fs::read_to_string(path).map_err(io)?;
        let layout = |why: toml::de::Error| PlanError::Layout { path: path.to_owned(), why: why.to_string() };
        let file: PlanFile = toml::from_str(&text).map_err(layout)?;
        let field = |field, expected: &str, found: String| PlanError::Field {
            path: path.to_owned(),
            field,
            expected: expected.to_owned(),
            found,
        };
        if file.version != PLAN_VERSION {
            return Err(field("version", &PLAN_VERSION.to_string(), file.version.to_string()));
        }
        if file.metas.is_empty() {
            return Err(field("metas", "at least one meta node", "none".to_owned()));
        }
        let mut metas = Vec::new();
        for meta in file.metas {
            let bytes = hex::decode(&meta.certificate).unwrap_or_default();
            let certificate = Signed::decode(&bytes)
                .map_err(|error| field("certificate", "a signed certificate in hex", error.to_string()))?;
            metas.push(PlannedMeta { node: meta.node, address: meta.address, certificate });
        }
        let invalid_uuid = |_| field("cluster", "32 hex digits", file.cluster.clone());
        let wrong_root = |_| field("root", "64 hex digits", file.root.clone());
        Ok(Self {
            cluster: file.cluster.parse().map_err(invalid_uuid)?,
            root: file.root.parse().map_err(wrong_root)?,
            shards: file.shards,
            metas,
        })
    }
}

//! Offline disaster recovery: from a backup, or from one meta node after permanent loss of quorum.
//!
//! This module computes the states of all groups in the new generation, and `quarry-raft` writes them to a folder. The
//! generation is raised offline, not by the first leader, so the new cluster never holds an old grant, lease or copy
//! in memory, and never accepts an old node. Certificates, revocations, namespaces, request outcomes, assigned numbers
//! and the catalogs of durable values are preserved. A durable value is readable again once a holder offers its page.
//!
//! Keeps *Whole or absent*: the new folder is staged next to the old one and replaces it when complete. A crash leaves
//! either the old folder or a state that a second run finishes. A node refuses to start in that state.

pub mod backup;
mod error;
mod folder;
mod log;
mod restore;
mod state;
mod survivor;

pub use error::RecoveryError;
pub use folder::{RecoveryReport, is_vacant};
pub use log::{LogLine, damage, dump, groups};
pub use quarry_raft::{FoundGroup, FoundVote, LogPosition, Member};
pub use restore::{RestorePlan, restore, restore_resharded};
pub use state::{DataNodes, NewMeta};
pub use survivor::Survivor;

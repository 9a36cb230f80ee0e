//! How a cluster begins again: from a backup, or from what one meta node of a lost majority holds. Nothing runs meanwhile.
//!
//! Decides what the states of all groups are in the new generation; `quarry-raft` writes the folder that starts with them. The generation is
//! raised here, in the directory and in every shard, and not by whoever leads first: from its first moment the new cluster holds no grant, lease
//! or copy of the old one, and no node of the old one is heard. Certificates, revocations, namespaces, the outcomes of requests and all numbers
//! that were given stay.
//!
//! Keeps *Whole or absent*: the new folder is made beside the old one and takes its place when it is complete. A crash leaves the old folder, or
//! one that a repetition finishes; a node does not start on what lies between.

mod error;
mod folder;
mod log;
mod restore;
mod state;
mod survivor;

pub use error::RecoveryError;
pub use folder::{RecoveryReport, is_vacant};
pub use log::{LogLine, dump, groups};
pub use quarry_raft::{FoundGroup, FoundVote, Member, Place};
pub use restore::{RestorePlan, restore};
pub use state::NewMeta;
pub use survivor::Survivor;

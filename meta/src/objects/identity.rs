//! Decides the identity of one folder origin from the data nodes' reports. No I/O; `folders` collects the reports.
//!
//! Keeps *Verified folder*: a folder that the cluster has uploaded to takes its identity from the nodes that find uploads
//! there. Any other gets it from one node, and keeps it only if all nodes then see it.
//!
//! The *identity* is an ID stored in the shared folder, by which a data node tells it from an empty mount point or
//! another folder.

use super::error::{Cause, OriginError};
use quarry_proto::v1::{self, origin_failure::Kind};
use quarry_wire::ids::NodeId;
use std::collections::{BTreeMap, BTreeSet};

/// What one data node has reported about a folder.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Report {
    /// The node cannot use the folder.
    Failed(OriginError),
    /// `identity` is empty if the folder has none.
    Found { identity: String, has_uploads: bool },
}

impl From<v1::inspect_folders_reply::Report> for Report {
    fn from(
        v1::inspect_folders_reply::Report { failure, identity, has_uploads }: v1::inspect_folders_reply::Report,
    ) -> Self {
        failure.map_or(Self::Found { identity, has_uploads }, |failure| Self::Failed(failure.into()))
    }
}

/// What a meta node knows about a folder.
#[derive(Clone, Debug, Default)]
pub(super) struct Folder {
    pub(super) identity: Option<String>,
    /// Whether a shard relies on an object in the folder. Only maintained while the folder has no identity.
    pub(super) has_uploads: bool,
    pub(super) reports: BTreeMap<NodeId, Report>,
}

impl Folder {
    /// Takes the identity that the reports establish, if any.
    pub(super) fn adopt(&mut self) {
        let are_uploads_found = self.has_uploads && self.found().any(|(_, _, has_uploads)| has_uploads);
        let counted = self.found().filter(|(_, _, has_uploads)| *has_uploads || !are_uploads_found);
        let identities: BTreeSet<&str> = counted.map(|(_, identity, _)| identity).collect();
        let agreed = identities.first().filter(|identity| identities.len() == 1 && !identity.is_empty());
        let agreed = agreed.map(|identity| (*identity).to_owned());
        self.identity = self.identity.take().or(agreed);
    }

    /// The nodes, of which one may give the folder an identity.
    pub(super) fn creators(&self) -> Vec<NodeId> {
        let is_new = self.identity.is_none() && self.doubt().is_none();
        if !is_new {
            return Vec::new();
        }
        self.found().map(|(node, ..)| node).collect()
    }

    /// What the data nodes must find.
    pub(super) fn expected(&self, name: &str) -> v1::ExpectedFolder {
        let identity = self.identity.clone().unwrap_or_default();
        v1::ExpectedFolder { name: name.to_owned(), identity, doubt: self.doubt().unwrap_or_default() }
    }

    /// Whether an upload may begin. Once the folder has an identity, each node checks it by itself.
    pub(super) fn admit(&self, name: &str) -> Result<(), OriginError> {
        if self.identity.is_some() {
            return Ok(());
        }
        let why = match (self.found().next(), self.failures().next()) {
            (Some(_), _) => self.doubt().ok_or_else(not_inspected)?,
            (None, Some((_, failure))) => return Err(failure.clone()),
            (None, None) => return Err(not_inspected()),
        };
        Err(OriginError::new(Cause::Origin(Kind::Unavailable), format!("folder://{name} is not verified: {why}")))
    }

    /// Whether the node has found the folder's identity, and so checks it in every request.
    pub(super) fn is_verified_by(&self, node: NodeId) -> bool {
        self.found().any(|(finder, identity, _)| finder == node && self.identity.as_deref() == Some(identity))
    }

    /// Keeps those of `nodes` that may answer for the folder, the verified ones first.
    ///
    /// A node without a report may not have learnt the identity, and would take an empty mount point for the folder. It
    /// is used only while no node has one.
    pub(super) fn select(&self, nodes: &mut Vec<NodeId>) {
        let checks = |node: &NodeId| match self.reports.get(node) {
            Some(Report::Found { .. }) => true,
            // After any other failure, the node may have no `origin.folder` at all.
            Some(Report::Failed(failure)) => failure.cause == Cause::Origin(Kind::Unavailable),
            None => false,
        };
        if nodes.iter().any(checks) {
            nodes.retain(checks);
        }
        nodes.sort_by_key(|node| !self.is_verified_by(*node));
    }

    /// Whether the pages of uploaded objects may be evicted.
    pub(super) fn allows_eviction(&self) -> bool {
        !self.reports.is_empty() && self.problem().is_none()
    }

    /// Why some data node does not use the folder.
    pub(super) fn problem(&self) -> Option<String> {
        let Some((_, first)) = self.failures().next() else { return self.found().next().and_then(|_| self.doubt()) };
        Some(format!("on {}, {}", names(self.failures().map(|(node, _)| node)), first.why))
    }

    /// Why no node may use a folder without an identity.
    fn doubt(&self) -> Option<String> {
        if self.identity.is_some() {
            return None;
        }
        if let Some((_, one, _)) = self.found().find(|(_, identity, _)| !identity.is_empty()) {
            let agreeing = names(self.found().filter(|(_, identity, _)| *identity == one).map(|(node, ..)| node));
            let differing = names(self.found().filter(|(_, identity, _)| *identity != one).map(|(node, ..)| node));
            return Some(format!("{agreeing} and {differing} see different folders; mount the same one"));
        }
        if self.has_uploads {
            Some("no data node has found the uploaded objects there; mount the folder".to_owned())
        } else {
            None
        }
    }

    /// Each node that can use the folder, with the identity that it sees and whether it finds uploads there.
    fn found(&self) -> impl Iterator<Item = (NodeId, &str, bool)> {
        self.reports.iter().filter_map(|(node, report)| match report {
            Report::Found { identity, has_uploads } => Some((*node, identity.as_str(), *has_uploads)),
            Report::Failed(_) => None,
        })
    }

    fn failures(&self) -> impl Iterator<Item = (NodeId, &OriginError)> {
        self.reports.iter().filter_map(|(node, report)| match report {
            Report::Failed(failure) => Some((*node, failure)),
            Report::Found { .. } => None,
        })
    }
}

pub(super) fn not_inspected() -> OriginError {
    OriginError::new(Cause::Unreachable, "the data nodes have not inspected the folder yet")
}

fn names(nodes: impl Iterator<Item = NodeId>) -> String {
    nodes.map(|node| node.to_string()).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each report is an identity, with a `+` if the node finds uploads; `silent`, for none; or `failed`.
    fn folder(has_uploads: bool, reports: &[&str]) -> Folder {
        let report = |text: &&str| match *text {
            "silent" => None,
            "failed" => Some(Report::Failed(OriginError::new(Cause::Origin(Kind::Unavailable), "not mounted"))),
            _ => Some(Report::Found { identity: text.replace('+', ""), has_uploads: text.contains('+') }),
        };
        let reports = (1..).zip(reports).filter_map(|(node, text)| Some((NodeId(node), report(text)?))).collect();
        let mut folder = Folder { identity: None, has_uploads, reports };
        folder.adopt();
        folder
    }

    #[test]
    fn a_new_folder_gets_an_identity_only_if_all_nodes_see_it() {
        assert_eq!(folder(false, &["", "silent", ""]).creators(), [NodeId(1), NodeId(3)]);
        assert_eq!(folder(false, &["a", "silent", "a"]).identity.as_deref(), Some("a"));
        for reports in [["a", ""], ["a", "b"], ["a+", ""]] {
            let split = folder(false, &reports);
            assert!(split.identity.is_none() && split.creators().is_empty() && split.admit("f").is_err());
            assert!(split.problem().unwrap().starts_with("node-1 and node-2 see different folders"));
        }
    }

    #[test]
    fn a_used_folder_gets_its_identity_from_the_nodes_that_find_uploads() {
        assert_eq!(folder(true, &["", "b", "a+"]).identity.as_deref(), Some("a"));
        for reports in [["", ""], ["a+", "b+"], ["silent", ""]] {
            let lost = folder(true, &reports);
            assert!(lost.identity.is_none() && lost.creators().is_empty() && !lost.allows_eviction());
            assert!(lost.admit("f").is_err() && !lost.expected("f").doubt.is_empty());
        }
    }

    #[test]
    fn a_node_without_a_report_is_used_only_while_no_node_checks_the_folder() {
        let selected = |reports: &[&str]| {
            let mut nodes = (1..=3).map(NodeId).collect();
            folder(true, reports).select(&mut nodes);
            nodes.into_iter().map(|node| node.0).collect::<Vec<_>>()
        };
        assert_eq!(selected(&["silent", "failed", "a+"]), [3, 2]);
        assert_eq!(selected(&["", "a+"]), [2, 1]);
        assert_eq!(selected(&["silent", "failed"]), [2]);
        assert_eq!(selected(&["silent", "silent"]), [1, 2, 3]);
    }

    #[test]
    fn evictions_wait_for_a_report_and_stop_for_one_failure() {
        let allows = |reports: &[&str]| folder(true, reports).allows_eviction();
        assert!(!allows(&[]) && !allows(&["a+", "failed"]) && allows(&["a+", "silent"]));
    }
}

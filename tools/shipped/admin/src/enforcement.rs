//! Finds the nodes that still accept revoked TLS credentials, for `raft-admin revocation apply` and the health check.
//!
//! An administrator revokes credentials by publishing a *revocation list* of serials, and each node enforces the newest
//! list that it has received. The lists are numbered, but a restored cluster can use a number again for other contents.
//! This module therefore compares the serials that each node reports as refused, and not the numbers.

use crate::{CallError, check_permitted, encryption::Node, node_status, require_reply, status_of_present};
use futures::future::join_all;
use quarry_proto::v1;
use quarry_tools_common::{exit::Failure, member::Member};
use quarry_trust::{Identity, Trust, revoked::serial_of_name};
use quarry_wire::{certificate::Role, ids::ClusterUuid};
use std::{collections::BTreeSet, fmt, time::Duration};

/// The most serials in one message.
const SERIALS_SHOWN_MAX: usize = 8;

/// Why a revocation is not in force on a node that answers.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Gap {
    /// The node asks for no credentials.
    TlsIsOff,
    /// The node's own credentials are revoked. The other nodes refuse it, so it receives no further list.
    IsRevoked,
    /// The node still accepts the credentials with these serials.
    Accepts(Vec<u64>),
}

impl Gap {
    /// Returns why a node does not refuse all `revoked` serials, or `None` if it does. A node without TLS has no
    /// `status`.
    #[must_use]
    pub fn of(status: Option<&v1::CredentialsStatus>, revoked: &BTreeSet<u64>) -> Option<Self> {
        if revoked.is_empty() {
            return None;
        }
        let Some(status) = status else { return Some(Self::TlsIsOff) };
        // `status.revoked` has the serials that the node refuses, and `status.serials` those of its own credentials.
        if status.serials.iter().any(|serial| revoked.contains(serial)) {
            return Some(Self::IsRevoked);
        }
        let refused = status.revoked.iter().flat_map(|list| &list.serials).copied().collect();
        let accepted: Vec<u64> = revoked.difference(&refused).copied().collect();
        (!accepted.is_empty()).then_some(Self::Accepts(accepted))
    }
}

/// Completes a sentence that starts with the node.
impl fmt::Display for Gap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::TlsIsOff => f.write_str("runs without TLS, so it accepts every caller"),
            Self::IsRevoked => {
                f.write_str("has revoked credentials: install new ones from quarry keys node, or remove the node")
            }
            Self::Accepts(serials) => {
                f.write_str("lacks the newest revocation list, and accepts the revoked credentials")?;
                serials.iter().take(SERIALS_SHOWN_MAX).try_for_each(|serial| write!(f, " {serial}"))?;
                let more = serials.len().saturating_sub(SERIALS_SHOWN_MAX);
                if more > 0 { write!(f, " and {more} more") } else { Ok(()) }
            }
        }
    }
}

/// What a node says about credentials.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Report {
    /// The node.
    pub node: Node,
    /// Its status; `None` without TLS.
    pub answer: Result<Option<v1::CredentialsStatus>, CallError>,
}

impl Report {
    /// Asks all meta nodes, and all data nodes that are not decommissioned.
    ///
    /// # Errors
    /// No meta node answers, so the nodes are unknown.
    pub async fn of_all(trust: &Trust, configured_metas: &[String], deadline: Duration) -> Result<Vec<Self>, Failure> {
        let (metas, answers) = status_of_present(trust, configured_metas, deadline).await;
        check_permitted(&answers)?;
        require_reply(&answers)?;
        let ask = async |node: Node| {
            // The meta nodes have just sent their status, so only a data node needs another call.
            let answer = match metas.iter().zip(&answers).find(|(address, _)| **address == node.address) {
                Some((_, answer)) if matches!(node.member, Member::Meta(_)) => {
                    answer.clone().map(|reply| (reply.node, reply.credentials))
                }
                _ => node_status(trust, &node.address, deadline).await.map(|reply| (reply.node, reply.credentials)),
            };
            // If another node answers at this address, its status says nothing about the node that was asked for.
            let answer = answer.and_then(|(replier, status)| {
                if replier == node.member.node().0 {
                    return Ok(status);
                }
                let why = format!("node {replier} has its address");
                Err(CallError::Unreachable { address: node.address.clone(), why })
            });
            Self { node, answer }
        };
        Ok(join_all(Node::all(&metas, &answers).into_iter().map(ask)).await)
    }

    /// Whether revoking `serials` would lock this node out of the cluster.
    ///
    /// A serial revokes either one certificate, or all credentials that carry a node's number.
    #[must_use]
    pub fn is_cut_off_by(&self, cluster: ClusterUuid, serials: &BTreeSet<u64>) -> bool {
        // The serial of a node's number does not depend on the role, so `Role::Meta` serves for data nodes too.
        let serial_of_number =
            Identity::node(cluster, Role::Meta, self.node.member.node()).map(|it| serial_of_name(&it).0);
        let in_use = self.answer.iter().flatten().flat_map(|status| status.serials.iter().copied());
        in_use.chain(serial_of_number).any(|serial| serials.contains(&serial))
    }

    /// Why the node is not known to refuse all `revoked` credentials.
    #[must_use]
    pub fn problem(&self, revoked: &BTreeSet<u64>) -> Option<String> {
        match &self.answer {
            Ok(status) => Gap::of(status.as_ref(), revoked).map(|gap| format!("{} {gap}", self.node)),
            Err(error) => Some(format!("{}: {error}", self.node)),
        }
    }

    /// Whether waiting may solve the node's problem: it only lacks the newest list, or the call to it failed
    /// transiently.
    #[must_use]
    pub fn is_pending(&self, revoked: &BTreeSet<u64>) -> bool {
        match &self.answer {
            Ok(status) => matches!(Gap::of(status.as_ref(), revoked), Some(Gap::Accepts(_))),
            Err(error) => error.is_transient(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_node_that_reports_every_serial_enforces_a_revocation() {
        let status = |refused: Option<&[u64]>| v1::CredentialsStatus {
            serials: vec![1, 2],
            revoked: refused.map(|it| v1::RevokedCredentials { serials: it.to_vec() }),
            ..Default::default()
        };
        let revoked = BTreeSet::from([7, 8]);
        assert_eq!(Gap::of(Some(&status(Some(&[7, 8, 9]))), &revoked), None);
        assert_eq!(Gap::of(Some(&status(Some(&[7, 9]))), &revoked), Some(Gap::Accepts(vec![8])));
        assert_eq!(Gap::of(Some(&status(None)), &revoked), Some(Gap::Accepts(vec![7, 8])));
        assert_eq!(Gap::of(None, &revoked), Some(Gap::TlsIsOff));
        assert_eq!(Gap::of(Some(&status(Some(&[2]))), &[2].into()), Some(Gap::IsRevoked));
        assert_eq!(Gap::of(Some(&status(None)), &BTreeSet::new()), None);
    }
}

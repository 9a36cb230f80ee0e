//! Forms a new cluster from its plan, which names its ID, root key and first meta nodes. `raft-admin bootstrap` and
//! local clusters call this once the nodes have been started.

use crate::{
    CallError, call,
    plan::{BootstrapPlan, PlannedMeta},
};
use bytes::Bytes;
use quarry_proto::{refusal::Refusal, rpc, v1};
use quarry_trust::{Expect, Trust};
use std::{collections::VecDeque, time::Duration};

/// Timeout of a bootstrap call to one meta node. It includes the first elections.
const BOOTSTRAP_TIMEOUT: Duration = Duration::from_secs(10);

/// Pause between rounds of bootstrap calls.
const BOOTSTRAP_PAUSE: Duration = Duration::from_millis(100);

/// Bootstraps the cluster of `plan`. Tries its meta nodes in turn and follows leader hints. Idempotent.
///
/// # Errors
/// A permanent [`CallError`] immediately, otherwise the last error at the deadline. [`Refusal::AlreadyBootstrapped`]
/// only if a node belongs to another cluster.
pub async fn bootstrap(plan: &BootstrapPlan, trust: &Trust, deadline: Duration) -> Result<(), CallError> {
    let began = tokio::time::Instant::now();
    let left = || deadline.saturating_sub(began.elapsed());
    let member = |meta: &PlannedMeta| v1::MetaMember {
        node: meta.node,
        address: meta.address.clone(),
        certificate: Bytes::from(meta.certificate.encode()),
    };
    let request = v1::BootstrapRequest {
        cluster: Bytes::copy_from_slice(&plan.cluster.0),
        root: Bytes::copy_from_slice(&plan.root.0),
        shards: plan.shards,
        metas: plan.metas.iter().map(member).collect(),
    };
    let mut last = CallError::Address { address: String::new() };
    let mut hinted = None;
    while !plan.metas.is_empty() {
        let mut order = BootstrapOrder::new(&plan.metas, hinted);
        let mut bootstrapped = false;
        let mut pending = false;
        while let Some(meta) = order.next() {
            let answer =
                call(trust, Expect::META, &meta.address, rpc::bootstrap(&request), BOOTSTRAP_TIMEOUT.min(left())).await;
            let Err(error) = answer else { return Ok(()) };
            if let CallError::Refused { refusal, .. } = &error {
                match &**refusal {
                    Refusal::AlreadyBootstrapped(it) if it.cluster[..] == plan.cluster.0 => {
                        bootstrapped = true;
                        continue;
                    }
                    Refusal::NotLeader(it) => {
                        hinted = Some(it.leader);
                        order.prefer(it.leader);
                    }
                    _ => {}
                }
                pending = true;
            }
            if !error.is_transient() {
                return Err(error);
            }
            // A refusal is more informative than a later timeout or connection error.
            if matches!(error, CallError::Refused { .. }) || !matches!(last, CallError::Refused { .. }) {
                last = error;
            }
            if left().is_zero() {
                return Err(last);
            }
        }
        // "Already bootstrapped" from one node is not enough: another may still be completing the bootstrap.
        if bootstrapped && !pending {
            return Ok(());
        }
        tokio::time::sleep(BOOTSTRAP_PAUSE.min(left())).await;
    }
    Err(last)
}

/// The order of one round of bootstrap calls: each meta node once, hinted nodes first.
struct BootstrapOrder<'a>(VecDeque<&'a PlannedMeta>);

impl<'a> BootstrapOrder<'a> {
    pub(super) fn new(metas: &'a [PlannedMeta], first: Option<u64>) -> Self {
        let mut order = Self(metas.iter().collect());
        if let Some(node) = first {
            order.prefer(node);
        }
        order
    }
    /// Moves `node` to the front if it is still queued.
    fn prefer(&mut self, node: u64) {
        if let Some(at) = self.0.iter().position(|meta| meta.node == node) {
            let meta = self.0.remove(at).expect("the index comes from position()");
            self.0.push_front(meta);
        }
    }
    pub(super) fn next(&mut self) -> Option<&'a PlannedMeta> {
        self.0.pop_front()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::PlanError;
    use quarry_keys::identity::Root;
    use quarry_wire::{
        certificate::Role,
        ids::{CertificateSerial, NodeId},
    };

    #[test]
    fn bootstrap_tries_each_node_once_and_follows_hints() {
        let root = Root::generate().unwrap();
        let meta = |node: u64| {
            let certificate = root.certify(CertificateSerial(node), NodeId(node), Role::Meta).unwrap().certificate;
            PlannedMeta { node, address: format!("127.0.0.1:{node}"), certificate }
        };
        let metas = [meta(1), meta(2), meta(3)];
        let mut order = BootstrapOrder::new(&metas, None);
        let mut next = |hint| {
            let node = order.next().map(|meta| meta.node);
            order.prefer(hint);
            node
        };
        // Hints that name no leader, an unknown node or a node already tried do not change the order.
        assert_eq!([next(3), next(1), next(0), next(9)], [Some(1), Some(3), Some(2), None]);
        assert_eq!(BootstrapOrder::new(&metas, Some(2)).0.iter().map(|meta| meta.node).collect::<Vec<_>>(), [2, 1, 3]);
    }

    #[test]
    fn a_plan_round_trips_and_rejects_unknown_keys() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("bootstrap.toml");
        let root = Root::generate().unwrap();
        let identity = root.certify(CertificateSerial(1), NodeId(1), Role::Meta).unwrap();
        let meta =
            PlannedMeta { node: 1, address: "127.0.0.1:1".to_owned(), certificate: identity.certificate.clone() };
        let plan = BootstrapPlan { cluster: root.cluster, root: root.public(), shards: 1, metas: vec![meta] };
        plan.write(&path).unwrap();
        assert_eq!(BootstrapPlan::read(&path).unwrap(), plan);
        let text = std::fs::read_to_string(&path).unwrap();
        std::fs::write(&path, format!("shard_count = 1\n{text}")).unwrap();
        assert!(
            matches!(BootstrapPlan::read(&path), Err(PlanError::Layout { why, .. }) if why.contains("shard_count"))
        );
        std::fs::write(&path, text.replace("version = 1", "version = 9")).unwrap();
        assert!(matches!(BootstrapPlan::read(&path), Err(PlanError::Field { field: "version", .. })));
    }
}

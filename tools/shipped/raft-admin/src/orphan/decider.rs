//! Adopts or discards orphans for `raft-admin orphan`. A shard adopts an orphan in place. If it belongs in another
//! namespace, the command copies it there and then discards it.

use super::{adoption::Adopter, listing::Orphan};
use crate::{ClusterArgs, cluster_status::ClusterStatus};
use quarry_proto::v1::{self, decide_orphans_request::Decision};
use quarry_tools_common::exit::Failure;
use std::collections::BTreeMap;

/// The result for one orphan. The error says why the decision was refused.
type Outcome = Result<(), String>;

/// Carries out decisions. Each method returns one outcome per orphan, in order.
pub(super) struct Decider<'a> {
    pub(super) cluster: &'a ClusterStatus,
    pub(super) target: &'a ClusterArgs,
    pub(super) nodes: &'a [v1::DataNodeInfo],
    /// The names of the namespaces, by number.
    pub(super) names: &'a BTreeMap<u32, String>,
    /// This is `None` if the command only lists orphans.
    pub(super) decision: Option<Decision>,
    /// The namespace that `--into` names.
    pub(super) into: Option<&'a str>,
    /// Connects only when an orphan must be copied, because that needs the roles and the fabric of a writer.
    pub(super) adopter: Option<Adopter>,
}

impl Decider<'_> {
    pub(super) async fn apply(&mut self, shard: u32, orphans: &[Orphan]) -> Result<Vec<Outcome>, Failure> {
        match self.decision {
            Some(Decision::Adopt) => self.adopt(shard, orphans).await,
            Some(decision) => self.decide(shard, decision, orphans.iter().map(Orphan::id).collect()).await,
            None => Ok(vec![Ok(()); orphans.len()]),
        }
    }

    async fn decide(&self, shard: u32, decision: Decision, ids: Vec<v1::OrphanId>) -> Result<Vec<Outcome>, Failure> {
        if ids.is_empty() {
            return Ok(Vec::new());
        }
        Ok(self.cluster.durability.decide(shard, decision, ids).await?)
    }

    async fn adopt(&mut self, shard: u32, orphans: &[Orphan]) -> Result<Vec<Outcome>, Failure> {
        let mut copied = Vec::new();
        let mut in_place = Vec::new();
        // This has one entry per orphan. It is `None` for an orphan in `in_place`, whose outcome the shard supplies at
        // the end.
        let mut results = Vec::new();
        for orphan in orphans {
            let Some(into) = orphan.copy_target(self.names, self.into) else {
                in_place.push(orphan.id());
                results.push(None);
                continue;
            };
            let adopter = match &mut self.adopter {
                Some(adopter) => adopter,
                none => none.insert(Adopter::connect(self.target, self.nodes).await?),
            };
            let result =
                adopter.copy(&self.cluster.durability, (&orphan.key, orphan.version), &orphan.pages, into).await;
            if result.is_ok() {
                copied.push((results.len(), orphan.id()));
            }
            results.push(Some(result));
        }
        let (places, copied): (Vec<usize>, Vec<_>) = copied.into_iter().unzip();
        let discards = self.decide(shard, Decision::Discard, copied).await?;
        for (place, discarded) in places.into_iter().zip(discards) {
            if let Err(refusal) = discarded {
                results[place] =
                    Some(Err(format!("the value was copied, but its orphan was not discarded: {refusal}")));
            }
        }
        let mut adoptions = self.decide(shard, Decision::Adopt, in_place).await?.into_iter();
        Ok(results.into_iter().filter_map(|result| result.or_else(|| adoptions.next())).collect())
    }
}

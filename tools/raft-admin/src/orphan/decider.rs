//! Adopts or discards orphans for `raft-admin orphan`. A shard adopts an orphan in place. If it belongs in another
//! namespace, the command copies it there and then discards it.

use super::{adoption::Adopter, listing::Orphan};
use crate::{ClusterArgs, cluster_status::ClusterStatus};
use quarry_proto::v1::{self, decide_orphans_request::Decision};
use quarry_tools_common::exit::Failure;
use std::collections::BTreeMap;

/// Carries out decisions. Each method returns one refusal per orphan, which is empty on success.
pub(super) struct Decider<'a> {
    pub(super) cluster: &'a ClusterStatus,
    pub(super) target: &'a ClusterArgs,
    pub(super) nodes: &'a [v1::DataNodeInfo],
    pub(super) names: &'a BTreeMap<u32, String>,
    /// `None` changes nothing.
    pub(super) decision: Option<Decision>,
    pub(super) into: Option<&'a str>,
    /// Connects only when an orphan must be copied, because that needs the roles and the fabric of a writer.
    pub(super) adopter: Option<Adopter>,
}

impl Decider<'_> {
    pub(super) async fn apply(&mut self, shard: u32, orphans: &[Orphan]) -> Result<Vec<String>, Failure> {
        match self.decision {
            Some(Decision::Adopt) => self.adopt(shard, orphans).await,
            Some(decision) => self.decide(shard, decision, orphans.iter().map(Orphan::id).collect()).await,
            None => Ok(vec![String::new(); orphans.len()]),
        }
    }

    async fn decide(&self, shard: u32, decision: Decision, ids: Vec<v1::OrphanId>) -> Result<Vec<String>, Failure> {
        if ids.is_empty() {
            return Ok(Vec::new());
        }
        Ok(self.cluster.durability.decide(shard, decision, ids).await?)
    }

    async fn adopt(&mut self, shard: u32, orphans: &[Orphan]) -> Result<Vec<String>, Failure> {
        let mut copied = Vec::new();
        let mut in_place = Vec::new();
        // One per orphan; `None` stands for the shard's verdict on the next one of `in_place`.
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
            results.push(Some(result.err().unwrap_or_default()));
        }
        let (places, copied): (Vec<usize>, Vec<_>) = copied.into_iter().unzip();
        let discards = self.decide(shard, Decision::Discard, copied).await?;
        for (place, refusal) in places.into_iter().zip(discards).filter(|(_, refusal)| !refusal.is_empty()) {
            results[place] = Some(format!("the value was copied, but its orphan was not discarded: {refusal}"));
        }
        let mut refusals = self.decide(shard, Decision::Adopt, in_place).await?.into_iter();
        Ok(results.into_iter().filter_map(|result| result.or_else(|| refusals.next())).collect())
    }
}

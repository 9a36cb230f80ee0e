//! Fetches and interprets the counts of objects: their states, the upload backlog and the tombstones.
//!
//! The health check and `quarry top` use it. The upload backlog consists of the objects that the origin has yet to
//! receive.

use crate::{CallError, call};
use futures::future::join_all;
use quarry_proto::{
    rpc,
    v1::{self},
};
use quarry_tools_common::{machine::size, output::plural};
use quarry_trust::{Expect, Trust};
use quarry_wire::object::UploadState;
use serde_json::{Map, Value, json};
use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    time::Duration,
};

/// The states of objects that the cluster still has to upload.
const DUE: [UploadState; 3] = [UploadState::Pending, UploadState::Uploading, UploadState::Failed];

/// Health warns once the origin is this far behind for some key. A large upload can take as long.
const BEHIND_WARNING: Duration = Duration::from_secs(60);
/// From here on the cluster is degraded. The alert on the backlog has the same threshold.
const BEHIND_DEGRADED: Duration = Duration::from_secs(3600);

/// The objects of a cluster, each shard as its most advanced replica reports it.
#[derive(Clone, Debug, Default)]
pub struct ObjectCounts {
    /// In shard order. Only shards that can hold objects appear.
    shards: Vec<v1::ShardObjects>,
    /// What any meta node reports about origins.
    origin_problems: BTreeSet<String>,
    origin_warnings: BTreeSet<String>,
}

impl ObjectCounts {
    /// Asks the meta nodes that have sent these status replies. A cluster without durable shards gets no call.
    ///
    /// # Errors
    /// The first [`CallError`] if no node replies. A node of a build without objects counts as one that has none.
    pub async fn fetch<'a>(
        trust: &Trust,
        metas: impl IntoIterator<Item = (&'a String, &'a v1::StatusReply)>,
        deadline: Duration,
    ) -> Result<Self, CallError> {
        let mut metas: Vec<_> = metas.into_iter().collect();
        let generation = metas.iter().map(|(_, reply)| reply.generation).max();
        metas.retain(|(_, reply)| Some(reply.generation) == generation && !reply.durable.is_empty());
        let calls: Vec<_> = metas.into_iter().map(|(address, _)| status(trust, address, deadline)).collect();
        Self::merge(join_all(calls).await)
    }

    fn merge(answers: Vec<Result<v1::ObjectsStatusReply, CallError>>) -> Result<Self, CallError> {
        if answers.iter().all(Result::is_err)
            && let Some(Err(error)) = answers.first()
        {
            return Err(error.clone());
        }
        let origin_problems = answers.iter().flatten().flat_map(|reply| reply.origin_problems.clone()).collect();
        let origin_warnings = answers.iter().flatten().flat_map(|reply| reply.origin_warnings.clone()).collect();
        let mut rows: Vec<_> = answers.into_iter().flatten().flat_map(|reply| reply.shards).collect();
        rows.sort_by_key(|row| row.applied);
        let mut shards = BTreeMap::<u32, v1::ShardObjects>::new();
        for mut row in rows {
            // The most advanced replica may be a follower that was asked later than the leader. Only the leader knows
            // the progress of uploads and the refused deletes, so those keep their highest values.
            row.staged_bytes = row.staged_bytes.max(shards.get(&row.shard).map_or(0, |older| older.staged_bytes));
            if let Some(older) = shards.remove(&row.shard).filter(|older| older.refused_deletes > row.refused_deletes) {
                (row.refused_deletes, row.delete_refusal) = (older.refused_deletes, older.delete_refusal);
            }
            shards.insert(row.shard, row);
        }
        Ok(Self { shards: shards.into_values().collect(), origin_problems, origin_warnings })
    }

    /// For readers without credentials. Leaves out why the origin refused a delete, because that can name the key.
    #[must_use]
    pub fn redacted(mut self) -> Self {
        for shard in &mut self.shards {
            shard.delete_refusal = "raft-admin health shows the cause".into();
        }
        self
    }

    /// The findings that degrade a cluster, each with its remedy.
    #[must_use]
    pub fn problems(&self) -> Vec<String> {
        let findings = [
            (UploadState::Expired, "the TTL ended before an upload, and the bytes are gone; delete the keys"),
            (UploadState::Conflict, "the origin has another object of that name; save the bytes and delete the keys"),
            (UploadState::Failed, "the origin refused the upload, or a page is lost; quarry stat shows the reason"),
        ];
        let found = findings.into_iter().filter_map(|(state, advice)| {
            let (objects, _) = count(&self.shards, &[state]);
            if objects == 0 {
                return None;
            }
            Some(format!("{} in state {state}: {advice}", plural(objects, "object")))
        });
        let behind = self.behind(BEHIND_DEGRADED..Duration::MAX);
        self.origin_problems.iter().cloned().chain(found).chain(self.refused_deletes()).chain(behind).collect()
    }

    /// The findings that do not degrade it.
    pub(super) fn warnings(&self) -> Vec<String> {
        self.origin_warnings.iter().cloned().chain(self.behind(BEHIND_WARNING..BEHIND_DEGRADED)).collect()
    }

    /// The age of the oldest change that the origin lacks, if it is in `range`.
    fn behind(&self, range: Range<Duration>) -> Option<String> {
        let oldest = Duration::from_secs(self.shards.iter().map(|shard| shard.oldest_due_ms).max()? / 1_000);
        let (objects, bytes) = count(&self.shards, &DUE);
        if !range.contains(&oldest) {
            return None;
        }
        Some(format!(
            "the origin is {} behind for at least one key, with {} ({}) to upload: check the origin and \
             upload_rate; quarry ls --long shows the states",
            humantime::format_duration(oldest),
            plural(objects, "object"),
            size(bytes),
        ))
    }

    fn refused_deletes(&self) -> Option<String> {
        let cause = &self.shards.iter().find(|shard| shard.refused_deletes > 0)?.delete_refusal;
        let deletes = plural(self.shards.iter().map(|shard| shard.refused_deletes).sum::<u64>(), "delete");
        Some(format!("the origin refused {deletes} and may still hold the objects; the cluster keeps trying: {cause}"))
    }

    /// One JSON object per shard.
    #[must_use]
    pub fn json(&self) -> Value {
        let shard = |shard: &v1::ShardObjects| {
            let count = |states: &[UploadState]| count(std::slice::from_ref(shard), states);
            let state = |state: UploadState| {
                let (objects, bytes) = count(&[state]);
                (state.name().to_owned(), json!({ "objects": objects, "bytes": bytes }))
            };
            json!({
                "shard": shard.shard,
                "states": UploadState::ALL.into_iter().map(state).collect::<Map<_, _>>(),
                "backlog_bytes": count(&DUE).1,
                "staged_bytes": shard.staged_bytes,
                "oldest_due_ms": shard.oldest_due_ms,
                "sessions": shard.sessions,
                "tombstones": shard.tombstones,
                "refused_deletes": shard.refused_deletes,
                "oldest_tombstone_ms": shard.oldest_tombstone_ms,
            })
        };
        self.shards.iter().map(shard).collect()
    }

    /// Two lines about all shards: the states, and the backlog. `None` if no shard can hold objects.
    #[must_use]
    pub fn text(&self) -> Option<String> {
        let all = |of: fn(&v1::ShardObjects) -> u64| self.shards.iter().map(of);
        let oldest = Duration::from_secs(all(|it| it.oldest_due_ms).max()? / 1_000);
        let mut parts = vec![format!("objects: {}", count(&self.shards, &UploadState::ALL).0)];
        for state in UploadState::ALL {
            let (objects, _) = count(&self.shards, &[state]);
            if objects > 0 {
                parts.push(format!("{state}: {objects}"));
            }
        }
        Some(format!(
            "{}, open puts: {}, tombstones: {}\nupload backlog: {}, staged: {}, oldest: {}",
            parts.join(", "),
            all(|it| it.sessions).sum::<u64>(),
            all(|it| it.tombstones).sum::<u64>(),
            size(count(&self.shards, &DUE).1),
            size(all(|it| it.staged_bytes).sum()),
            humantime::format_duration(oldest),
        ))
    }
}

async fn status(trust: &Trust, address: &str, deadline: Duration) -> Result<v1::ObjectsStatusReply, CallError> {
    call(trust, Expect::META, address, rpc::objects_status(&v1::ObjectsStatusRequest {}), deadline).await
}

/// The objects in any of `states`, and their bytes.
fn count(shards: &[v1::ShardObjects], states: &[UploadState]) -> (u64, u64) {
    let counts = shards.iter().flat_map(|shard| &shard.counts);
    let counts = counts.filter(|it| states.iter().any(|state| it.state() == (*state).into()));
    counts.fold((0, 0), |(objects, bytes), it| (objects + it.objects, bytes + it.bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reply(applied: u64, staged_bytes: u64, states: &[UploadState]) -> v1::ObjectsStatusReply {
        let count = |state: &UploadState| v1::shard_objects::Count {
            state: v1::UploadState::from(*state).into(),
            objects: 2,
            bytes: 1 << 20,
        };
        let counts = states.iter().map(count).collect();
        let shard = v1::ShardObjects { shard: 1, applied, staged_bytes, counts, ..Default::default() };
        v1::ObjectsStatusReply { shards: vec![shard], ..Default::default() }
    }

    #[test]
    fn the_most_advanced_replica_counts_and_the_leader_adds_the_progress() {
        let answers = vec![Ok(reply(9, 0, &UploadState::ALL)), Ok(reply(8, 1024, &[UploadState::Pending]))];
        let counts = ObjectCounts::merge(answers).unwrap();
        assert!(counts.text().unwrap().ends_with("upload backlog: 3.0 MiB, staged: 1.0 KiB, oldest: 0s"));
        let problems = counts.problems();
        let found: Vec<_> = problems.iter().filter_map(|it| it.split(':').next()).collect();
        assert_eq!(found, ["expired", "conflict", "failed"].map(|state| format!("2 objects in state {state}")));
    }

    #[test]
    fn an_origin_that_falls_behind_is_a_warning_and_later_a_problem() {
        let findings = |seconds: u64| {
            let mut reply = reply(1, 0, &[UploadState::Uploading]);
            reply.shards[0].oldest_due_ms = seconds * 1_000;
            let counts = ObjectCounts::merge(vec![Ok(reply)]).unwrap();
            (counts.warnings(), counts.problems())
        };
        let counts = [59, 60, 3599, 3600].map(findings).map(|(warnings, problems)| (warnings.len(), problems.len()));
        assert_eq!(counts, [(0, 0), (1, 0), (1, 0), (0, 1)]);
        assert!(findings(90).0[0].starts_with("the origin is 1m 30s behind for at least one key, with 2 objects"));
    }

    #[test]
    fn the_leaders_refused_deletes_are_a_problem_even_if_a_follower_is_ahead() {
        let mut leader = reply(8, 0, &[]);
        (leader.shards[0].refused_deletes, leader.shards[0].delete_refusal) = (100, "403".into());
        let [problem] =
            ObjectCounts::merge(vec![Ok(leader), Ok(reply(9, 0, &[]))]).unwrap().problems().try_into().unwrap();
        assert!(problem.starts_with("the origin refused 100 deletes") && problem.ends_with("403"), "{problem}");
    }

    #[test]
    fn objects_are_unknown_only_if_every_meta_node_is_silent() {
        let silent = || Err(CallError::Unreachable { address: "m:2".into(), why: "no route".into() });
        assert!(ObjectCounts::merge(vec![silent()]).is_err());
        assert!(ObjectCounts::merge(vec![silent(), Ok(reply(1, 0, &[]))]).unwrap().problems().is_empty());
    }
}

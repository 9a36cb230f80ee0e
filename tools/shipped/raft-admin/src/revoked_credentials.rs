//! The part of `raft-admin revocation apply` that concerns TLS credentials.
//!
//! Before the revocation list is published, it checks that the list locks out neither the caller nor a node. Afterwards
//! it waits until every node refuses the credentials. It then rotates the read keys, because a revoked client could go
//! on reading with those that it knows.

use futures::future::join_all;
use quarry_admin::{enforcement::Report, regions};
use quarry_tools_common::{
    exit::{Code, Failure},
    output::plural,
};
use quarry_trust::Trust;
use quarry_wire::{ids::ClusterUuid, limits::LANE_LIFE_MAX};
use std::{collections::BTreeSet, time::Duration};
use tokio::time::{Instant, sleep};

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The calls of one command.
pub(crate) struct Nodes<'a> {
    pub(crate) trust: &'a Trust,
    pub(crate) metas: &'a [String],
    pub(crate) timeout: Duration,
}

/// How far a revocation is in force.
#[derive(Default)]
pub(crate) struct Outcome {
    /// One sentence for each node on which it is not.
    pub(crate) problems: Vec<String>,
    /// The data nodes whose read keys were rotated.
    pub(crate) rotated: Vec<u64>,
    /// Whether a problem will stay until the operator acts.
    is_lasting: bool,
}

impl Nodes<'_> {
    /// Fails if the `added` serials would cut off the caller, or a member unless `force` is set.
    pub(crate) async fn check(&self, cluster: ClusterUuid, added: &BTreeSet<u64>, force: bool) -> Result<(), Failure> {
        if self.trust.status().is_some_and(|own| own.serials.iter().any(|serial| added.contains(serial))) {
            let what = "the list revokes the credentials of this command: nothing was changed";
            let hint = "make other ones with quarry keys client --root FILE --role admin --name NAME --out FILE, under another name if the list revokes theirs, and pass them with --credentials";
            return Err(Failure::new(Code::Conflict, what).hint(hint));
        }
        if added.is_empty() || force {
            return Ok(());
        }
        let reports = Report::of_all(self.trust, self.metas, self.timeout).await?;
        let cut_off = reports.iter().filter(|it| it.is_cut_off_by(cluster, added));
        let cut_off: Vec<String> = cut_off.map(|it| it.node.to_string()).collect();
        if cut_off.is_empty() {
            return Ok(());
        }
        let what = format!("the list would cut off {}: nothing was changed", cut_off.join(", "));
        let hint = "install new credentials there first, or remove the node if the list revokes its number; --force cuts it off now, and the cluster stops without a majority of its meta nodes";
        Err(Failure::new(Code::Conflict, what).hint(hint))
    }

    /// Waits up to `wait` until all nodes refuse the `revoked` credentials, then rotates the read keys of those that do.
    pub(crate) async fn enforce(&self, revoked: &BTreeSet<u64>, wait: Duration) -> Outcome {
        let began = Instant::now();
        let reports = loop {
            let is_last = began.elapsed() >= wait;
            match Report::of_all(self.trust, self.metas, self.timeout).await {
                Ok(reports) if is_last || !reports.iter().any(|it| it.is_pending(revoked)) => break reports,
                Err(failure) if is_last => {
                    return Outcome { problems: vec![failure.to_string()], ..Outcome::default() };
                }
                Ok(_) | Err(_) => sleep(POLL_INTERVAL).await,
            }
        };
        let mut outcome = Outcome::default();
        let mut rotations = Vec::new();
        for report in &reports {
            if let Some(problem) = report.problem(revoked) {
                outcome.problems.push(problem);
                outcome.is_lasting |= !report.is_pending(revoked);
            } else if let quarry_tools_common::member::Member::Data(node) = report.node.member {
                let why = "credentials were revoked";
                let rotation =
                    regions::rotate(self.trust, node, &report.node.address, None, why, self.timeout.max(wait));
                rotations.push(async move { (node, rotation.await) });
            }
        }
        for (node, rotation) in join_all(rotations).await {
            match rotation {
                Ok(_) => outcome.rotated.push(node),
                Err(error) => {
                    outcome.is_lasting |= !error.is_transient();
                    outcome.problems.push(format!("data node {node} may keep its read keys: {error}"));
                }
            }
        }
        outcome
    }
}

impl Outcome {
    /// The lines for a revocation that is in force everywhere.
    pub(crate) fn text(&self, serials: usize) -> String {
        format!(
            "every node refuses the credentials of {} and has closed their connections; {} rotated the read keys\n\
             a revoked writer can commit nothing, and its write keys end within {} s",
            plural(serials, "serial"),
            plural(self.rotated.len(), "data node"),
            LANE_LIFE_MAX.as_secs()
        )
    }

    pub(crate) fn verdict(&self) -> Result<(), Failure> {
        if self.problems.is_empty() {
            return Ok(());
        }
        let what =
            format!("the list is published, but revoked credentials may still work: {}", self.problems.join("; "));
        let hint = "fix the cause and repeat the command, which also rotates the read keys; raft-admin node forget drops a data node that is gone";
        Err(Failure::new(if self.is_lasting { Code::Error } else { Code::Unavailable }, what).hint(hint))
    }
}

//! Waits for a local cluster, and reads the status of its members.

use crate::{LocalCluster, QUOTED_LINES, Report, STATUS_TIMEOUT, error::LocalError, wait_for_next_poll};
use quarry_admin as admin;
use quarry_proto::v1;
use quarry_tools_common::{exit::Code, member::Member, traffic::Traffic};
use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::Path,
    process::ExitStatus,
    time::Duration,
};

impl LocalCluster {
    /// Waits until the directory knows the data node's current region incarnations. Liveness is not enough: a restarted
    /// node still counts as alive with its old regions.
    pub(super) async fn wait_registered(
        &mut self,
        member: Member,
        until: tokio::time::Instant,
    ) -> Result<(), LocalError> {
        let address = self.address(member);
        loop {
            self.all_alive()?;
            if self.forgotten.contains(&member) {
                return Ok(());
            }
            let replies = self.metas_status().await;
            let leader = admin::leader_of(&replies, admin::DIRECTORY);
            let leader_replies = replies.iter().filter(|reply| leader.is_some_and(|leader| reply.node == leader.0));
            let mut nodes = leader_replies.flat_map(|reply| &reply.data_nodes);
            let known = nodes.find(|node| node.node == member.node().0).map_or(&[][..], |node| &node.regions);
            let own = admin::node_status(&self.trust, &address, STATUS_TIMEOUT).await.map(|reply| reply.regions);
            if own.is_ok_and(|own| !own.is_empty() && own.iter().all(|region| known.contains(region))) {
                return Ok(());
            }
            wait_for_next_poll(until, &format!("{member} has not registered its current regions yet")).await?;
        }
    }

    /// Waits until all running meta nodes know a leader for every group, and all running data nodes are alive and have
    /// free memory.
    ///
    /// # Errors
    /// [`LocalError::Deadline`] with the unmet condition, or [`LocalError::Ended`] if a process exited.
    pub async fn wait_ready(&mut self, deadline: Duration) -> Result<(), LocalError> {
        let until = tokio::time::Instant::now() + deadline;
        loop {
            self.all_alive()?;
            let replies = self.metas_status().await;
            let Some(missing) = self.missing(&replies) else { return Ok(()) };
            wait_for_next_poll(until, &missing).await?;
        }
    }

    /// Waits until the live data nodes have reported their journals, so that their durable values can be read.
    ///
    /// # Errors
    /// [`LocalError::Deadline`].
    pub async fn wait_recovered(&self, deadline: Duration) -> Result<(), LocalError> {
        let until = tokio::time::Instant::now() + deadline;
        loop {
            let replies = self.metas_status().await;
            let Some(node) = replies.iter().flat_map(|it| &it.durable).find_map(|it| it.recovering.first()) else {
                return Ok(());
            };
            wait_for_next_poll(until, &format!("{} has not reported its journal yet", Member::Data(*node))).await?;
        }
    }

    /// Describes the first unmet readiness condition.
    pub(super) fn missing(&self, replies: &[v1::StatusReply]) -> Option<String> {
        for member in self.running.keys().filter(|member| matches!(member, Member::Meta(_))) {
            let Some(reply) = replies.iter().find(|reply| reply.node == member.node().0) else {
                return Some(format!("{member} does not answer"));
            };
            if reply.groups.iter().any(|group| group.leader == 0) {
                return Some(format!("{member} knows no leader of a group"));
            }
        }
        let groups: BTreeSet<u32> = replies.iter().flat_map(|reply| reply.groups.iter().map(|it| it.group)).collect();
        for group in groups.iter().copied() {
            if admin::leader_of(replies, group).is_none() {
                return Some(format!("group {group} has no leader"));
            }
        }
        let leader = admin::leader_of(replies, admin::DIRECTORY)?;
        for member in self.running.keys().filter(|member| matches!(member, Member::Data(_))) {
            let leader_replies = replies.iter().filter(|reply| reply.node == leader.0);
            let mut nodes = leader_replies.flat_map(|reply| &reply.data_nodes);
            let node = nodes.find(|node| node.node == member.node().0);
            if let Some(problem) = node.and_then(admin::durable::missing_disk) {
                return Some(problem);
            }
            let standing = node.map(v1::DataNodeStatus::standing);
            if standing != Some(v1::Standing::Decommissioned) && !node.is_some_and(|node| node.alive) {
                return Some(format!("{member} has not registered"));
            }
            if standing != Some(v1::Standing::Serving) {
                // The shards borrow no memory from this node.
                continue;
            }
            // Memory may be free in a shard or in the directory. A single shard is lent all of it at once, so check its
            // leader.
            let single_shard = groups.len() == 2;
            let reporter = if single_shard { admin::leader_of(replies, admin::FIRST_SHARD)? } else { leader };
            let rows = replies.iter().filter(|reply| reply.node == reporter.0).flat_map(|reply| &reply.space);
            let is_free = |space: &v1::SpaceStatus| {
                space.region.is_some_and(|region| region.node == member.node().0)
                    && space.free_bytes > 0
                    && (!single_shard || space.shard == admin::FIRST_SHARD)
            };
            if !rows.into_iter().any(is_free) {
                return Some(format!("{member} has no free memory"));
            }
        }
        None
    }

    /// Waits until `group` has a leader and returns it.
    ///
    /// # Errors
    /// [`LocalError::Deadline`].
    pub async fn leader(&self, group: u32, deadline: Duration) -> Result<Member, LocalError> {
        let until = tokio::time::Instant::now() + deadline;
        loop {
            let replies = self.metas_status().await;
            if let Some(node) = admin::leader_of(&replies, group) {
                return Ok(Member::Meta(node.0));
            }
            wait_for_next_poll(until, &format!("group {group} has no leader")).await?;
        }
    }

    /// Fetches the status of every member, including those that are down.
    pub async fn status(&self) -> BTreeMap<Member, Report> {
        let mut tasks = Vec::new();
        for (member, address) in self.layout.members() {
            let trust = self.trust.clone();
            let address = address.to_string();
            tasks.push(tokio::spawn(async move {
                let report = match member {
                    Member::Meta(_) => {
                        Report::Meta(admin::status(&trust, &address, STATUS_TIMEOUT).await.map(Box::new))
                    }
                    Member::Data(_) => Report::Data(admin::node_status(&trust, &address, STATUS_TIMEOUT).await),
                };
                (member, report)
            }));
        }
        let mut reports = BTreeMap::new();
        for task in tasks {
            let (member, report) = task.await.expect("the status task does not panic");
            reports.insert(member, report);
        }
        reports
    }

    /// Sums the gRPC counters of all running members.
    ///
    /// # Errors
    /// [`LocalError::Call`] if a running member does not reply, because the sum would be incomplete.
    pub async fn traffic(&self) -> Result<Traffic, LocalError> {
        let mut traffic = Traffic::default();
        for (member, report) in self.status().await {
            if !self.running.contains_key(&member) {
                continue;
            }
            let counters = match report {
                Report::Meta(answer) => answer.map(|reply| reply.counters),
                Report::Data(answer) => answer.map(|reply| reply.counters),
            };
            traffic.add(&counters.map_err(|source| LocalError::Call { member, source })?);
        }
        Ok(traffic)
    }

    async fn metas_status(&self) -> Vec<v1::StatusReply> {
        let addresses: Vec<String> = self
            .layout
            .members()
            .filter(|(it, _)| self.running.contains_key(it) && matches!(it, Member::Meta(_)))
            .map(|(_, address)| address.to_string())
            .collect();
        admin::status_all(&self.trust, &addresses, STATUS_TIMEOUT).await.into_iter().filter_map(Result::ok).collect()
    }

    /// Reaps the processes that have exited since the last call.
    ///
    /// # Errors
    /// [`LocalError::Process`] if an exit status cannot be read.
    pub fn ended(&mut self) -> Result<Vec<(Member, ExitStatus)>, LocalError> {
        let mut ended = Vec::new();
        for (member, process) in &mut self.running {
            let status = process.ended().map_err(|source| LocalError::Process { member: *member, source })?;
            ended.extend(status.map(|status| (*member, status)));
        }
        for (member, _) in &ended {
            self.reap(*member);
        }
        Ok(ended)
    }

    /// Fails if a process has exited unexpectedly. A data node whose number is retired is expected to exit, with the
    /// code `Conflict`.
    pub(super) fn all_alive(&mut self) -> Result<(), LocalError> {
        let log_starts: BTreeMap<_, _> = self.running.iter().map(|(member, it)| (*member, it.log_start())).collect();
        for (member, status) in self.ended()? {
            let is_forgotten = matches!(member, Member::Data(_)) && status.code() == Some(Code::Conflict as i32);
            if !is_forgotten {
                return Err(LocalError::Ended {
                    member,
                    status,
                    log: tail(&self.log_file(member), log_starts[&member]),
                });
            }
            self.forgotten.insert(member);
        }
        Ok(())
    }
}

/// The last lines of `log` after the offset `start`.
pub(super) fn tail(log: &Path, start: u64) -> String {
    let text = fs::read(log).unwrap_or_default();
    let text =
        String::from_utf8_lossy(usize::try_from(start).ok().and_then(|start| text.get(start..)).unwrap_or(&text));
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(QUOTED_LINES)..].join("\n")
}

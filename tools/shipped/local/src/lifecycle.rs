//! Starts, pauses, kills and stops the members of a local cluster.

use crate::{
    LocalCluster, POLL, SHUTDOWN_TIMEOUT, environment, error::LocalError, ports::Port, process::Process, time_left,
    wait_for_next_poll,
};
use quarry_admin as admin;
use quarry_tools_common::member::Member;
use rustix::process::Signal;
use std::{
    fs,
    net::SocketAddr,
    process::{Command, ExitStatus},
    time::Duration,
};

impl LocalCluster {
    /// Starts all stopped members, bootstraps a new cluster, and waits until every data node's memory is available.
    ///
    /// # Errors
    /// [`LocalError`], with the tail of the log if a process exited.
    pub async fn start(&mut self, deadline: Duration) -> Result<(), LocalError> {
        let until = tokio::time::Instant::now() + deadline;
        let mut started = Vec::new();
        for member in self.members() {
            if !self.running.contains_key(&member) {
                self.spawn(member)?;
                started.push(member);
            }
        }
        let plan = self.layout.plan()?;
        let trust = self.trust.clone();
        let mut bootstrap = std::pin::pin!(admin::bootstrap(&plan, &trust, time_left(until)));
        loop {
            self.all_alive()?;
            tokio::select! {
                result = &mut bootstrap => match result {
                    Ok(()) => break,
                    Err(error) if !error.is_transient() => return Err(LocalError::Bootstrap(error)),
                    Err(error) => {
                        return Err(LocalError::Deadline { missing: format!("the cluster is not bootstrapped yet: {error}") });
                    }
                },
                () = tokio::time::sleep(POLL) => {}
            }
        }
        self.wait_ready(time_left(until)).await?;
        for member in started.into_iter().filter(|member| matches!(member, Member::Data(_))) {
            self.wait_registered(member, until).await?;
        }
        Ok(())
    }

    /// Creates and starts an empty meta node, ready to be added to the cluster. Returns the member and its address.
    ///
    /// # Errors
    /// [`LocalError`].
    pub fn add_meta(&mut self) -> Result<(Member, SocketAddr), LocalError> {
        let port = Port::reserve().map_err(LocalError::Ports)?;
        let address = port.address();
        let member = self.layout.add_meta(address, &self.spec)?;
        self._ports.push(port);
        if self.master_key_file().exists() {
            self.encrypt_member(member)?;
        }
        self.spawn(member)?;
        Ok((member, address))
    }

    /// Sends `signal` to a member. After SIGKILL or SIGTERM, waits for the exit and reaps the process.
    ///
    /// # Errors
    /// [`LocalError::NotRunning`], or [`LocalError::Deadline`] if the process does not exit.
    pub async fn kill(&mut self, member: Member, signal: Signal) -> Result<Option<ExitStatus>, LocalError> {
        let process = self.running.get_mut(&member).ok_or(LocalError::NotRunning { member })?;
        let io = |source| LocalError::Process { member, source };
        process.signal(signal).map_err(io)?;
        if signal != Signal::KILL && signal != Signal::TERM {
            return Ok(None);
        }
        let Some(status) = process.wait(SHUTDOWN_TIMEOUT).await.map_err(io)? else {
            return Err(LocalError::Deadline { missing: format!("{member} did not end after {signal:?}") });
        };
        self.reap(member);
        Ok(Some(status))
    }

    /// Suspends a member with SIGSTOP. Its connections stay open, but it sends no replies once this returns.
    ///
    /// # Errors
    /// [`LocalError::NotRunning`], or [`LocalError::Deadline`] if it does not stop.
    pub async fn pause(&mut self, member: Member) -> Result<(), LocalError> {
        self.kill(member, Signal::STOP).await?;
        let until = tokio::time::Instant::now() + SHUTDOWN_TIMEOUT;
        let process = self.running.get(&member).ok_or(LocalError::NotRunning { member })?;
        while !process.is_stopped().map_err(|source| LocalError::Process { member, source })? {
            wait_for_next_poll(until, &format!("{member} did not stop")).await?;
        }
        Ok(())
    }

    /// Resumes a paused member.
    ///
    /// # Errors
    /// [`LocalError::NotRunning`].
    pub async fn resume(&mut self, member: Member) -> Result<(), LocalError> {
        self.kill(member, Signal::CONT).await.map(|_| ())
    }

    /// Starts a member again, with the same keys, folder and address; kills it first if it runs.
    ///
    /// # Errors
    /// [`LocalError::Process`].
    pub fn restart(&mut self, member: Member) -> Result<(), LocalError> {
        if let Some(mut process) = self.running.remove(&member) {
            process.kill().map_err(|source| LocalError::Process { member, source })?;
        }
        self.spawn(member)
    }

    /// Stops all processes gracefully and kills those that time out. Data nodes stop first, so that they can finish
    /// their commits while the meta nodes still run.
    ///
    /// # Errors
    /// [`LocalError::Killed`] lists the killed processes. All processes have exited in that case too.
    pub async fn stop(&mut self) -> Result<(), LocalError> {
        let mut killed = Vec::new();
        let (data_nodes, metas): (Vec<Member>, Vec<Member>) =
            self.running.keys().copied().partition(|member| matches!(member, Member::Data(_)));
        for members in [data_nodes, metas] {
            for member in &members {
                if let Some(process) = self.running.get(member) {
                    // A paused process would not see SIGTERM.
                    for signal in [Signal::TERM, Signal::CONT] {
                        process.signal(signal).map_err(|source| LocalError::Process { member: *member, source })?;
                    }
                }
            }
            for member in members {
                let Some(process) = self.running.get_mut(&member) else { continue };
                let ended =
                    process.wait(SHUTDOWN_TIMEOUT).await.map_err(|source| LocalError::Process { member, source })?;
                if ended.is_none() {
                    killed.push(member);
                }
                self.reap(member);
            }
        }
        if killed.is_empty() { Ok(()) } else { Err(LocalError::Killed { members: killed }) }
    }

    /// Releases the processes without stopping them. They outlive this process only if they were started detached.
    pub fn leave_running(mut self) {
        for process in std::mem::take(&mut self.running).into_values() {
            std::mem::forget(process);
        }
    }

    pub(super) fn spawn(&mut self, member: Member) -> Result<(), LocalError> {
        let folder = self.layout.member_dir(member);
        let mut command = Command::new(&self.spec.binary);
        command.arg(match member {
            Member::Meta(_) => "meta",
            Member::Data(_) => "datanode",
        });
        command.arg("--config").arg(folder.join("config.toml"));
        command.envs(self.spec.environment.iter().map(|(name, value)| (name, value)));
        let names = std::env::vars_os().map(|(name, _)| name);
        for name in names.chain(self.spec.environment.iter().map(|(name, _)| name.into())) {
            if environment::is_for_other_role(member, &name) {
                command.env_remove(name);
            }
        }
        let io = |source| LocalError::Process { member, source };
        let process = Process::start(command, &folder.join("log"), self.spec.detached).map_err(io)?;
        fs::write(folder.join("pid"), format!("{}\n", process.pid().as_raw_nonzero())).map_err(io)?;
        self.running.insert(member, process);
        Ok(())
    }
}

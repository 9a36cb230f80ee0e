//! The systemd units of the nodes, and the calls to systemd's programs, for `quarry cluster install`.

use quarry_tools_common::{
    exit::{Code, Failure},
    member::Member,
};
use std::{path::Path, process::Stdio, time::Duration};
use tokio::{
    process::Command,
    time::{Instant, sleep, timeout},
};

/// The user and the program that the units name.
pub(super) const USER: &str = "quarry";
pub(super) const PROGRAM: &str = "/usr/bin/quarry";
/// The file from which `systemd-sysusers` creates that user.
pub(super) const SYSUSERS: &str = include_str!("../../../../../../deploy/systemd/quarry.sysusers.conf");

const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);
/// A data node touches all its memory before it reports anything.
const START_TIMEOUT: Duration = Duration::from_secs(300);
/// A node that has waited this long for its cluster counts as started, because the other nodes may be installed later.
const JOIN_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_PAUSE: Duration = Duration::from_millis(100);

/// The unit of one node.
pub(super) struct Unit {
    /// The name of the instance, such as `quarry-meta@1`.
    pub(super) name: String,
    /// The name and the text of the file that all nodes of its kind share.
    pub(super) template_name: String,
    pub(super) template: &'static str,
}

impl Unit {
    pub(super) fn of(member: Member) -> Self {
        let (kind, template) = match member {
            Member::Meta(_) => ("meta", include_str!("../../../../../../deploy/systemd/quarry-meta@.service")),
            Member::Data(_) => ("datanode", include_str!("../../../../../../deploy/systemd/quarry-datanode@.service")),
        };
        let name = format!("quarry-{kind}@{}", member.node().0);
        Self { name, template_name: format!("quarry-{kind}@.service"), template }
    }

    /// A property as `systemctl show` prints it.
    pub(super) async fn property(&self, name: &str) -> Result<String, Failure> {
        output_of(&["systemctl", "show", "--value", "--property", name, &self.name]).await
    }

    /// Waits until the node serves, or only waits for its cluster. Returns the node's own words for that.
    pub(super) async fn wait_until_started(&self) -> Result<String, Failure> {
        let deadline = Instant::now() + START_TIMEOUT;
        let mut waits_since = None;
        while Instant::now() < deadline {
            sleep(POLL_PAUSE).await;
            let state = self.property("SubState").await?;
            let status = self.property("StatusText").await?;
            if state == "running" {
                return Ok(status);
            }
            if state == "start" && status.starts_with("waits:") {
                let since = waits_since.get_or_insert_with(Instant::now);
                if since.elapsed() >= JOIN_TIMEOUT {
                    return Ok(status);
                }
            }
            // A unit is also dead while its start job waits for the network or a mount.
            let was_skipped =
                state == "dead" && self.property("Job").await?.is_empty() && self.property("SubState").await? == "dead";
            if state == "failed" || state == "auto-restart" || was_skipped {
                return Err(self.failure().await);
            }
        }
        let what = format!("{} is installed, but has not started within {START_TIMEOUT:?}", self.name);
        Err(Failure::new(Code::Unavailable, what).hint(format!("systemctl status {} shows its progress", self.name)))
    }

    async fn failure(&self) -> Failure {
        let log = output_of(&["journalctl", "--output=cat", "--lines=8", "--unit", &self.name]).await;
        Failure::error(format!("{} is installed, but does not start:\n{}", self.name, log.unwrap_or_default()))
            .hint("mend the cause and repeat the command; add --update if you have changed the configuration")
    }
}

pub(super) fn is_running() -> bool {
    Path::new("/run/systemd/system").is_dir()
}

/// A drop-in that lets a data node write to its disk tier and its folder of origins. `None` if it has neither folder.
pub(super) fn folders_drop_in(cache: Option<&Path>, origin: Option<&Path>) -> Option<String> {
    let escaped = |path: &Path| path.to_string_lossy().replace('\\', r"\\").replace('"', "\\\"").replace('%', "%%");
    let mut text = String::new();
    if let Some(origin) = origin.map(escaped) {
        text += &format!("[Unit]\nRequiresMountsFor=\"{origin}\"\n[Service]\nReadWritePaths=\"{origin}\"\n");
    }
    if let Some(cache) = cache.map(escaped) {
        // The minus lets the node start without that drive.
        text += &format!("[Service]\nReadWritePaths=\"-{cache}\"\n");
    }
    if text.is_empty() { None } else { Some(text) }
}

/// The numeric IDs of a user and of that user's group.
#[derive(Clone, Copy)]
pub(super) struct Account {
    pub(super) user: u32,
    pub(super) group: u32,
}

/// Fails if the nodes' user does not exist yet.
pub(super) async fn node_account() -> Result<Account, Failure> {
    let id = async |flag| output_of(&["id", flag, USER]).await?.parse().map_err(Failure::error);
    Ok(Account { user: id("-u").await?, group: id("-g").await? })
}

/// Runs a program, and returns what it has printed.
pub(super) async fn output_of(words: &[impl AsRef<str>]) -> Result<String, Failure> {
    let words: Vec<&str> = words.iter().map(AsRef::as_ref).collect();
    let mut command = Command::new(words[0]);
    command.args(&words[1..]).stdin(Stdio::null()).kill_on_drop(true);
    let why = match timeout(COMMAND_TIMEOUT, command.output()).await {
        Ok(Ok(output)) if output.status.success() => return Ok(String::from_utf8_lossy(&output.stdout).trim().into()),
        Ok(Ok(output)) => String::from_utf8_lossy(&output.stderr).trim().to_owned(),
        Ok(Err(error)) => error.to_string(),
        Err(_) => format!("it has not ended within {COMMAND_TIMEOUT:?}"),
    };
    Err(Failure::error(format!("{} failed: {why}", words.join(" "))))
}

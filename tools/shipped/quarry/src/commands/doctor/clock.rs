//! Checks the clocks. Leases use the boot-time clock, and versions use the wall clock.

use super::finding::Finding;
use quarry_client::{Clock as _, SystemClock};
use std::{path::Path, process::Stdio, time::Duration};
use tokio::{process::Command, time::timeout};

pub(super) async fn check(limit: Duration, findings: &mut Vec<Finding>) {
    findings.push(boot());
    findings.push(synchronised(sources(limit).await));
}

fn boot() -> Finding {
    let one = SystemClock.boot();
    let other = SystemClock.boot();
    if one > Duration::ZERO && other >= one {
        let up = Duration::from_secs(one.as_secs());
        return Finding::ok("clock", format!("boot-time clock at {}", humantime::format_duration(up)));
    }
    Finding::fail(
        "clock",
        format!("the boot-time clock went from {one:?} to {other:?}"),
        "use a kernel with CLOCK_BOOTTIME",
    )
}

/// The name of the first time service that responds, and whether it reports the clock as synchronised.
async fn sources(limit: Duration) -> Option<(&'static str, bool)> {
    if Path::new("/run/systemd/timesync/synchronized").exists() {
        return Some(("systemd-timesyncd", true));
    }
    if let Some(report) = output_of("timedatectl", &["show", "-p", "NTPSynchronized", "--value"], limit).await {
        match report.trim() {
            "yes" => return Some(("timedatectl", true)),
            "no" => return Some(("timedatectl", false)),
            _ => {}
        }
    }
    let report = output_of("chronyc", &["-n", "tracking"], limit).await?;
    Some(("chrony", leap_is_normal(&report)?))
}

/// Parses the leap status from the output of `chronyc tracking`.
fn leap_is_normal(tracking: &str) -> Option<bool> {
    let status = tracking.lines().find_map(|line| line.strip_prefix("Leap status"))?;
    Some(status.trim_start_matches([' ', ':']).trim() == "Normal")
}

/// Runs a command and returns its output. `None` if it is missing, fails or times out.
async fn output_of(command: &str, arguments: &[&str], limit: Duration) -> Option<String> {
    let mut command = Command::new(command);
    command.args(arguments).stdin(Stdio::null()).stderr(Stdio::null()).kill_on_drop(true);
    let output = timeout(limit, command.output()).await.ok()?.ok()?;
    if !output.status.success() {
        return None;
    }
    Some(String::from_utf8_lossy(&output.stdout).into_owned())
}

fn synchronised(report: Option<(&'static str, bool)>) -> Finding {
    const CHECK: &str = "clock sync";
    let remedy = "run chrony or systemd-timesyncd: writers whose clocks are more than ten minutes ahead are rejected";
    match report {
        Some((source, true)) => Finding::ok(CHECK, format!("synchronised according to {source}")),
        Some((source, false)) => Finding::warn(CHECK, format!("not synchronised according to {source}"), remedy),
        None => Finding::warn(CHECK, "no time synchronisation found (tried timesyncd, timedatectl, chrony)", remedy),
    }
}

#[cfg(test)]
mod tests {
    use super::{super::finding::State, *};

    #[test]
    fn time_service_output_is_parsed() {
        assert_eq!(leap_is_normal("Reference ID : 1\nLeap status     : Normal\n"), Some(true));
        assert_eq!(leap_is_normal("Leap status     : Not synchronised\n"), Some(false));
        assert_eq!(leap_is_normal("506 Cannot talk to daemon"), None);
        let states = [Some(("x", true)), Some(("x", false)), None].map(|report| synchronised(report).state);
        assert_eq!(states, [State::Ok, State::Warn, State::Warn]);
        assert_eq!(boot().state, State::Ok);
    }

    #[tokio::test]
    async fn a_missing_or_failing_command_has_no_output() {
        let limit = Duration::from_secs(30);
        assert_eq!(output_of("/no/such/command", &[], limit).await, None);
        assert_eq!(output_of("false", &[], limit).await, None);
        assert_eq!(output_of("echo", &["yes"], limit).await.as_deref(), Some("yes\n"));
    }
}

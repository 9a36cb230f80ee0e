//! Runs a test in network and mount namespaces of its own, where it may break links and replace `/etc/resolv.conf`.
//!
//! The namespaces disappear with the test's last process.

use std::{
    process::{Command, Stdio},
    time::Duration,
};

/// Environment variable that is set inside the namespaces.
const INSIDE: &str = "QUARRY_TEST_NETWORK";
/// Timeout of the whole test.
const TEST_TIMEOUT: Duration = Duration::from_secs(300);

/// Returns true if the calling test is inside its namespaces, where loopback is up. Otherwise runs it there to its end,
/// and returns false.
///
/// # Panics
/// If the test fails inside, or this user may make no namespace.
pub async fn is_inside() -> bool {
    if std::env::var_os(INSIDE).is_some() {
        network("ip link set lo up");
        return true;
    }
    let name = std::thread::current().name().expect("the harness names a test's thread after it").to_owned();
    let own = std::env::current_exe().expect("the test has an executable");
    let mut command = tokio::process::Command::new("unshare");
    // An unprivileged user needs a user namespace to configure the network.
    let as_root: &[&str] = if rustix::process::getuid().is_root() { &[] } else { &["--user", "--map-root-user"] };
    command.args(as_root).args(["--net", "--mount", "--"]).arg(own).args([&name, "--exact", "--nocapture"]);
    // In a user namespace every user is root, so the port locks in /tmp would be those of the real root.
    let temporary = tempfile::tempdir().expect("a temporary folder");
    command.env(INSIDE, "1").env("TMPDIR", temporary.path()).stdin(Stdio::null()).kill_on_drop(true);
    let output = tokio::time::timeout(TEST_TIMEOUT, command.output()).await.expect("it ends in time");
    let output = output.unwrap_or_else(|error| panic!("unshare cannot be run ({error}): tools/setup installs it"));
    let text = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
    assert!(
        output.status.success() && text.contains("1 passed"),
        "in a network of its own ({}; without the right to make one: run as root, or allow user namespaces):\n{text}",
        output.status
    );
    false
}

/// Runs a command that configures the namespaces. Its words are separated by spaces.
///
/// # Panics
/// If the command fails, or the test is not inside its namespaces.
pub fn network(command: &str) {
    assert!(std::env::var_os(INSIDE).is_some(), "{command} would change the host");
    let mut words = command.split(' ');
    let program = words.next().unwrap_or_default();
    let output = Command::new(program).args(words).output();
    let output = output.unwrap_or_else(|error| panic!("{program} cannot be run ({error}): tools/setup installs it"));
    assert!(output.status.success(), "{command}: {}", String::from_utf8_lossy(&output.stderr));
}

/// Silently drops the packets that `matching` selects, in the syntax of nftables.
pub fn drop_packets(matching: &str) {
    network("nft add table ip quarry");
    network("nft add chain ip quarry input { type filter hook input priority 0 ; }");
    network(&format!("nft add rule ip quarry input {matching} drop"));
}

/// Undoes all [`drop_packets`].
pub fn unblock() {
    network("nft delete table ip quarry");
}

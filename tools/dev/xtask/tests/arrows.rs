//! Runs `cargo xtask arrows` on this workspace.

use std::process::Command;

#[test]
fn the_workspace_has_no_forbidden_dependency_and_no_misplaced_unsafe_code() {
    let output = Command::new(env!("CARGO_BIN_EXE_xtask")).arg("arrows").output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

//! bash completes both commands with the scripts that they print.

use crate::text;
use std::{path::Path, process::Command};

/// What bash offers for the last word of `line`.
fn offers(line: &str) -> String {
    let script = r#"
        COMP_WORDS=($2); COMP_CWORD=$((${#COMP_WORDS[@]} - 1)); program=${COMP_WORDS[0]}
        source <("$1/$program" completions bash)
        [[ $(complete -p "$program") =~ -F\ ([^ ]+) ]]
        "${BASH_REMATCH[1]}" "$program" "${COMP_WORDS[-1]}" "${COMP_WORDS[-2]}"
        echo "${COMPREPLY[@]}""#;
    let folder = Path::new(env!("CARGO_BIN_EXE_quarry")).parent().unwrap();
    let output = Command::new("bash").args(["-c", script, "bash"]).arg(folder).arg(line).output().unwrap();
    text(&output.stdout).trim().to_owned()
}

#[test]
fn subcommands_and_options_are_completed_at_every_depth() {
    assert_eq!(offers("quarry namespace cre"), "create");
    assert_eq!(offers("raft-admin mem"), "member");
    assert_eq!(offers("raft-admin node dr"), "drain");
    assert_eq!(offers("raft-admin node rotate-key 1 --wa"), "--wait");
}

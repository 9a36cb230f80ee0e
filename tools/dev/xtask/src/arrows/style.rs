//! Checks two rules of style for which clippy has no lint. Folders of tests are exempt.

use super::{CheckError, read, rust_files};
use std::path::Path;

/// This is enough for an overview, the exports and a few shared types.
const MOD_LINES_MAX: usize = 120;
/// The text has two halves, so that this file passes the check.
const BLIND_FILTER: &str = concat!(".filter(", "|_|");

/// The problems of the workspace at `root`.
pub(super) fn check(root: &Path) -> Result<Vec<String>, CheckError> {
    let mut problems = Vec::new();
    for file in rust_files(root)? {
        let path = file.strip_prefix(root).unwrap_or(&file);
        if !path.iter().any(|part| part == "tests") {
            problems.extend(problems_of(path, &read(&file)?));
        }
    }
    Ok(problems)
}

fn problems_of(path: &Path, text: &str) -> Vec<String> {
    let mut problems = Vec::new();
    if path.ends_with("mod.rs") && text.lines().count() > MOD_LINES_MAX {
        problems.push(format!("{} has over {MOD_LINES_MAX} lines: move its logic into named files", path.display()));
    }
    for (number, line) in (1..).zip(text.lines()) {
        if line.contains(BLIND_FILTER) {
            problems.push(format!("{}:{number}: the filter ignores its argument: use an if", path.display()));
        }
    }
    problems
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_overview_and_a_filter_that_ignores_its_argument_are_found() {
        let text = format!("{}value{BLIND_FILTER} is_due)", "\n".repeat(MOD_LINES_MAX));
        assert_eq!(problems_of(Path::new("a.rs"), &text), ["a.rs:121: the filter ignores its argument: use an if"]);
        assert_eq!(problems_of(Path::new("a/mod.rs"), &text).len(), 2);
    }
}

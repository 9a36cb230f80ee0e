//! The patterns of `--exclude`. No I/O.
//!
//! A pattern matches a run of whole names in a path, so one that matches a folder excludes everything in it.

use glob::{MatchOptions, Pattern};
use quarry_tools_common::exit::Failure;

const OPTIONS: MatchOptions =
    MatchOptions { case_sensitive: true, require_literal_separator: true, require_literal_leading_dot: false };

/// Each pattern ends in `/**`, and is matched against a path with a final slash.
pub(super) struct Excludes(Vec<Pattern>);

impl Excludes {
    pub(super) fn parse(patterns: &[String]) -> Result<Self, Failure> {
        let parse = |pattern: &String| {
            compile(pattern).ok_or_else(|| {
                let message = format!("--exclude {pattern:?}: expected names with * and ?, or ** between slashes");
                Failure::usage(message).hint("repeat --exclude for alternatives; ? also matches [ and {")
            })
        };
        patterns.iter().map(parse).collect::<Result<_, _>>().map(Self)
    }

    /// Whether a pattern matches the path `relative`. None matches the folder itself, whose path is empty.
    pub(super) fn covers(&self, relative: &[u8]) -> bool {
        let path = format!("{}/", String::from_utf8_lossy(relative));
        !relative.is_empty() && self.0.iter().any(|pattern| pattern.matches_with(&path, OPTIONS))
    }
}

fn compile(pattern: &str) -> Option<Pattern> {
    let anchored = pattern.strip_prefix('/').or_else(|| pattern.strip_prefix("./"));
    let names: Vec<&str> = anchored.unwrap_or(pattern).split('/').filter(|name| !name.is_empty()).collect();
    // Other tools give these a meaning. Taking them literally would delete what the user meant to keep.
    if names.is_empty() || pattern.contains(['[', '{', '\\']) {
        return None;
    }
    let any_depth = if anchored.is_none() { "**/" } else { "" };
    Pattern::new(&format!("{any_depth}{}/**", names.join("/"))).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pattern_matches_whole_names_at_any_depth_unless_it_is_anchored() {
        for (pattern, covered, spared) in [
            ("*.tmp", &["a.tmp", "x/.tmp", "x/a.tmp/b"][..], &["a.tmp2", "tmp"][..]),
            ("logs/", &["logs/a", "x/logs/a/b"], &["logs2/a", "my-logs"]),
            ("logs/*", &["logs/a", "logs/a/b"], &["logs"]),
            ("/a/?", &["a/ö", "a/b/c"], &["x/a/b", "a/bc"]),
            ("./a/**/z", &["a/z", "a/b/c/z"], &["a/bz", "x/a/z"]),
            ("a*z", &["az", "abzz"], &["a/z"]),
            ("*", &["a"], &[""]),
        ] {
            let excludes = Excludes::parse(&[pattern.to_owned()]).unwrap();
            assert!(covered.iter().all(|path| excludes.covers(path.as_bytes())), "{pattern}");
            assert!(!spared.iter().any(|path| excludes.covers(path.as_bytes())), "{pattern}");
        }
    }

    #[test]
    fn the_syntax_of_other_tools_is_refused() {
        for pattern in ["", "/", "*.{a,b}", "[0-9]", "a\\*", "a**"] {
            assert!(Excludes::parse(&[pattern.to_owned()]).is_err(), "{pattern}");
        }
    }
}

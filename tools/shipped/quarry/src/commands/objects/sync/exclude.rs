//! The patterns of `--exclude`. No I/O.
//!
//! A pattern matches a run of whole names in a path, so one that matches a folder excludes everything in it.

use quarry_tools_common::exit::Failure;

/// Each pattern as its names. `**` stands for any number of names.
pub(super) struct Excludes(Vec<Vec<Vec<char>>>);

impl Excludes {
    pub(super) fn parse(patterns: &[String]) -> Result<Self, Failure> {
        let parse = |pattern: &String| {
            let anchored = pattern.strip_prefix('/').or_else(|| pattern.strip_prefix("./"));
            let names: Vec<&str> = anchored.unwrap_or(pattern).split('/').filter(|name| !name.is_empty()).collect();
            // Other tools give these a meaning. Taking them literally would delete what the user meant to keep.
            if names.is_empty()
                || pattern.contains(['[', '{', '\\'])
                || names.iter().any(|it| *it != "**" && it.contains("**"))
            {
                let message = format!("--exclude {pattern:?}: expected names with * and ?, or ** between slashes");
                return Err(Failure::usage(message).hint("repeat --exclude for alternatives; ? also matches [ and {"));
            }
            let any_depth = if anchored.is_none() { Some("**") } else { None };
            Ok(any_depth.into_iter().chain(names).chain(["**"]).map(|name| name.chars().collect()).collect())
        };
        patterns.iter().map(parse).collect::<Result<_, _>>().map(Self)
    }

    /// Whether a pattern matches the path `relative`. None matches the folder itself, whose path is empty.
    pub(super) fn covers(&self, relative: &[u8]) -> bool {
        let path = String::from_utf8_lossy(relative);
        let names: Vec<Vec<char>> = path.split('/').map(|name| name.chars().collect()).collect();
        let name_matches = |pattern: &Vec<char>, name: &Vec<char>| {
            matches(pattern, name, |it| *it == '*', |wanted, found| *wanted == '?' || wanted == found)
        };
        !relative.is_empty() && self.0.iter().any(|it| matches(it, &names, |name| name[..] == ['*'; 2], name_matches))
    }
}

/// Whether `pattern` matches all of `items`. A wildcard stands for any number of items.
fn matches<T>(pattern: &[T], items: &[T], is_wildcard: impl Fn(&T) -> bool, accepts: impl Fn(&T, &T) -> bool) -> bool {
    // Whether the pattern so far matches the first n items.
    let mut reached: Vec<bool> = (0..=items.len()).map(|count| count == 0).collect();
    for part in pattern {
        if is_wildcard(part) {
            let first = reached.iter().position(|it| *it).unwrap_or(reached.len());
            reached[first..].fill(true);
        } else {
            let next = items.iter().zip(&reached).map(|(item, before)| *before && accepts(part, item));
            reached = std::iter::once(false).chain(next).collect();
        }
    }
    reached[items.len()]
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

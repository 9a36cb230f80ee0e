//! Finds the panics of a cluster's processes, which retries and the other nodes would otherwise hide.

use std::{
    fs,
    path::{Path, PathBuf},
};

/// Lines of a panic that the failure quotes, which include the start of its backtrace.
const QUOTED_LINES: usize = 40;

/// Panics when dropped if a log below its folder shows a panic. A log is a file named `log` or `*.log`.
///
/// It must be dropped before the folder is removed, so declare it after a temporary folder.
#[derive(Debug)]
pub struct PanicCheck(PathBuf);

impl PanicCheck {
    /// Covers the logs that `folder` will have at the drop.
    #[must_use]
    pub fn new(folder: &Path) -> Self {
        Self(folder.to_owned())
    }
}

impl Drop for PanicCheck {
    fn drop(&mut self) {
        // A second panic would abort all tests of this process.
        if !std::thread::panicking()
            && let Some(found) = find_panic(&self.0)
        {
            panic!("{found}");
        }
    }
}

/// Describes a panic that a log below `folder` shows. Skips what it cannot read, because nodes may be removing files.
#[must_use]
pub fn find_panic(folder: &Path) -> Option<String> {
    fs::read_dir(folder).ok()?.flatten().find_map(|entry| {
        let kind = entry.file_type().ok()?;
        let path = entry.path();
        let is_log = path.ends_with("log") || path.extension().is_some_and(|it| it == "log");
        // A node's `data` has journals, but no output.
        if kind.is_dir() && !path.ends_with("data") {
            find_panic(&path)
        } else if kind.is_file() && is_log {
            panic_in_log(&path)
        } else {
            None
        }
    })
}

fn panic_in_log(path: &Path) -> Option<String> {
    let bytes = fs::read(path).ok()?;
    let log = String::from_utf8_lossy(&bytes);
    let panic: Vec<_> = log.lines().skip_while(|line| !line.contains("panicked at")).take(QUOTED_LINES).collect();
    if panic.is_empty() { None } else { Some(format!("{} shows a panic:\n{}", path.display(), panic.join("\n"))) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[should_panic(expected = "meta-1/log shows a panic")]
    fn a_panic_in_the_log_of_a_node_fails_the_test() {
        let dir = tempfile::tempdir().unwrap();
        let _panics = PanicCheck::new(dir.path());
        let node = dir.path().join("cluster/meta-1");
        fs::create_dir_all(&node).unwrap();
        fs::write(node.join("log"), "serves\nthread 'main' panicked at lib.rs:1:1:\n").unwrap();
    }
}

//! `cargo xtask screenshot`: takes docs/status-page.png from a cluster under load, in headless Chromium.
//!
//! The browser test takes the screenshot, so the image shows the tested page.

use crate::execute::{ExecuteError, execute};
use std::{
    fs, io,
    path::{Path, PathBuf},
    process::Command,
};

/// Size limit that keeps the repository small.
const BYTES_MAX: u64 = 300_000;

/// Why the task failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ScreenshotError {
    #[error(transparent)]
    Execute(#[from] ExecuteError),
    #[error("{}: {source}; is Chromium installed?", path.display())]
    Absent { path: PathBuf, source: io::Error },
    #[error("the picture has {found} bytes, expected at most {BYTES_MAX}")]
    Large { found: u64 },
}

pub(crate) fn run(root: &Path) -> Result<String, ScreenshotError> {
    let file = root.join("docs/status-page.png");
    // Use a temporary name, so that the old image stays if the new one is too large.
    let taken = file.with_extension("new.png");
    let mut test = Command::new(env!("CARGO"));
    test.current_dir(root).args([
        "test",
        "--locked",
        "--package",
        "quarry",
        "--test",
        "quarry",
        "--",
        "--ignored",
        "browser",
    ]);
    execute("cargo test", test.env("QUARRY_SCREENSHOT", &taken))?;
    let absent = |source| ScreenshotError::Absent { path: taken.clone(), source };
    let found = fs::metadata(&taken).map_err(absent)?.len();
    if found > BYTES_MAX {
        return Err(ScreenshotError::Large { found });
    }
    fs::rename(&taken, &file).map_err(absent)?;
    Ok(format!("{} has {found} bytes", file.display()))
}

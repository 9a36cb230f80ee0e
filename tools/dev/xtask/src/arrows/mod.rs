//! `cargo xtask arrows`: checks that the dependencies between crates, and between the folders of a crate, point one way.
//! It also checks the rules of `style`.

mod crates;
mod folders;
mod style;

use std::{
    fs, io,
    path::{Path, PathBuf},
};

/// Why the check failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CheckError {
    #[error("cargo metadata: {0}")]
    Cargo(String),
    #[error("{}: {source}", path.display())]
    Io { path: PathBuf, source: io::Error },
    #[error("{} problems:\n{}", .0.len(), .0.join("\n"))]
    Found(Vec<String>),
}

/// Checks the workspace at `root`.
pub(crate) fn check(root: &Path) -> Result<String, CheckError> {
    let problems = [crates::check(root)?, folders::check(root)?, style::check(root)?].concat();
    if problems.is_empty() {
        Ok("no forbidden dependency between crates or folders, no misplaced unsafe code".to_owned())
    } else {
        Err(CheckError::Found(problems))
    }
}

fn rust_files(root: &Path) -> Result<Vec<PathBuf>, CheckError> {
    let mut files = Vec::new();
    let mut folders = vec![root.to_owned()];
    while let Some(folder) = folders.pop() {
        let io = |source| CheckError::Io { path: folder.clone(), source };
        for entry in fs::read_dir(&folder).map_err(io)? {
            let path = entry.map_err(io)?.path();
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            if path.is_dir() && !path.is_symlink() && !name.starts_with('.') && name != "target" {
                folders.push(path);
            } else if path.extension().is_some_and(|it| it == "rs") {
                files.push(path);
            }
        }
    }
    Ok(files)
}

fn read(path: &Path) -> Result<String, CheckError> {
    fs::read_to_string(path).map_err(|source| CheckError::Io { path: path.to_owned(), source })
}

//! Finds the `quarry` binary that runs the nodes of a local cluster, and checks that it has the caller's build id.
//!
//! The *build id* is a hash of the sources. The check keeps a test from running nodes that were built from other code.

use crate::error::LocalError;
use quarry_build_id::BUILD_ID;
use std::{
    path::{Path, PathBuf},
    process::Command,
};

/// Finds the `quarry` binary in the Cargo profile folder of the running test or tool.
///
/// # Errors
/// [`LocalError::Binary`] if it is missing, [`LocalError::StaleBinary`] if its build id differs from the caller's.
pub fn built_binary() -> Result<PathBuf, LocalError> {
    let own =
        std::env::current_exe().map_err(|source| LocalError::Io { path: PathBuf::from("/proc/self/exe"), source })?;
    // A tool lies in the profile folder, such as `target/debug`, and a test in its `build/PACKAGE/HASH/out`.
    let folders = own.ancestors().skip(1).take(5);
    let found = folders.map(|folder| folder.join("quarry")).find(|path| path.is_file());
    let found = found
        .ok_or_else(|| LocalError::Binary { path: own.with_file_name("quarry"), why: "it is not there".to_owned() })?;
    check_binary(&found)?;
    Ok(found)
}

/// Refuses a binary of another build.
pub(super) fn check_binary(path: &Path) -> Result<(), LocalError> {
    let binary = |why: String| LocalError::Binary { path: path.to_owned(), why };
    let output = Command::new(path).arg("--build-id").output().map_err(|error| binary(error.to_string()))?;
    let found = String::from_utf8_lossy(&output.stdout).trim().to_owned();
    if !output.status.success() {
        return Err(binary(format!("it ended with {}", output.status)));
    }
    if found != BUILD_ID {
        return Err(LocalError::StaleBinary { path: path.to_owned(), found });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_binary_of_another_build_is_refused() {
        assert!(matches!(check_binary(Path::new("/bin/true")), Err(LocalError::StaleBinary { .. })));
        assert!(matches!(check_binary(Path::new("/nowhere/quarry")), Err(LocalError::Binary { .. })));
    }
}

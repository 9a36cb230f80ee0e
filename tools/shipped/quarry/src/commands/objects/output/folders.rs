//! Checks and creates the local folders into which `cp`, `mv` and `sync` download.

use crate::commands::values::destination::{folder_of, in_the_way, make_folders};
use quarry_tools_common::exit::Failure;
use std::path::{Component, Path, PathBuf};

/// Creates the folders for the file `relative` in `root`, except in a dry run, and returns its path. Below `root` it
/// follows no link, so a key never leads out of it.
pub(in crate::commands::objects) fn prepare(root: &Path, relative: &Path, dry_run: bool) -> Result<PathBuf, Failure> {
    if !relative.components().all(|part| matches!(part, Component::Normal(_))) {
        return Err(Failure::error(format!("{} is not a path inside the destination", relative.display())));
    }
    let mut path = root.to_owned();
    for part in relative {
        path.push(part);
        match path.symlink_metadata() {
            Ok(about) if about.is_symlink() => return Err(in_the_way(&path, "a symbolic link")),
            Ok(about) if !about.is_dir() && !about.is_file() => return Err(in_the_way(&path, "a special file")),
            Ok(_) | Err(_) => {}
        }
    }
    if !dry_run {
        make_folders(folder_of(&path))?;
    }
    Ok(path)
}

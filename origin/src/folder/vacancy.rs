//! A directory that has the name of a key. It gives way if it holds nothing but empty directories, which a crash or
//! another program's deletes leave behind. Every function blocks on the disk.
//!
//! Only `rmdir` removes anything here, so a file that appears meanwhile stays, and the upload fails.

use super::dir::{Dir, Result};
use rustix::fs::FileType;

/// No key has more segments. The limit bounds the recursion and the open descriptors.
const DEPTH_MAX: usize = 256;

/// Fails if `name` is a directory that would not give way.
pub(super) fn check(parent: &Dir, name: &str) -> Result<()> {
    visit(parent, name, false)
}

/// Removes `name` if it is a directory, or fails. The caller holds the exclusive lock, so no commit is about to use it.
pub(super) fn clear(parent: &Dir, name: &str) -> Result<()> {
    check(parent, name)?;
    visit(parent, name, true)
}

fn visit(parent: &Dir, name: &str, removes: bool) -> Result<()> {
    let Some(obstacle) = first_obstacle(parent, name, removes, DEPTH_MAX)? else { return Ok(()) };
    let what = format!(
        "a folder, but the key needs a file there; it holds {obstacle:?}, and the upload goes on once it is empty"
    );
    Err(parent.collision(name, &what))
}

/// The path from `parent` of an entry that must stay; `None` if `name` is no directory, or has only empty ones.
fn first_obstacle(parent: &Dir, name: &str, removes: bool, depth: usize) -> Result<Option<String>> {
    let Some(dir) = parent.child(name)? else { return Ok(None) };
    for (entry, kind) in dir.all_entries()? {
        let obstacle = match entry.to_str() {
            Ok(entry) if kind == FileType::Directory && depth > 0 => first_obstacle(&dir, entry, removes, depth - 1)?,
            _ => Some(entry.to_string_lossy().into_owned()),
        };
        if let Some(obstacle) = obstacle {
            return Ok(Some(format!("{name}/{obstacle}")));
        }
    }
    let stays = removes && !parent.remove_if_empty(name);
    Ok(if stays { Some(format!("{name}/")) } else { None })
}

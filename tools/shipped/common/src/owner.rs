//! Keeps a node's files usable for the node's user, and names the remedy if they are not.

use crate::{
    exit::{Code, Failure},
    output::shell_word,
};
use rustix::{
    fs::{Access, Mode, access},
    io::Errno,
    process::{Gid, Uid, geteuid},
    thread::{capabilities, set_capabilities, set_thread_res_gid, set_thread_res_uid},
};
use std::{
    fs::{self, Metadata},
    os::unix::fs::MetadataExt as _,
    path::{self, Path, PathBuf},
};

/// Under root, makes all further files belong to the owner of `folder`, or of the folder in which it will be created.
///
/// Unlike a `chown` at the end, this also holds for an interrupted command. It affects only this thread and those that
/// it starts afterwards, so call it before opening the folder, and after running any other program.
///
/// # Errors
/// If root may not change its user, as in a container without capabilities.
pub fn write_as_owner_of(folder: &Path) -> Result<(), Failure> {
    let Some((path, metadata)) = nearest_existing(folder) else { return Ok(()) };
    // The sticky bit marks a folder that all users share, such as `/tmp`.
    let is_shared = Mode::from_raw_mode(metadata.mode()).contains(Mode::SVTX);
    if !geteuid().is_root() || metadata.uid() == 0 || is_shared {
        return Ok(());
    }
    switch_user(Uid::from_raw(metadata.uid()), Gid::from_raw(metadata.gid())).map_err(|error| {
        let owner = user_name(metadata.uid());
        Failure::error(format!("cannot write as the user {owner}, who owns {}: {error}", path.display()))
            .hint(run_as(&owner))
    })
}

/// Keeps root's capabilities, because the owner may have no access to the folders above, as with a container's volume.
fn switch_user(user: Uid, group: Gid) -> Result<(), Errno> {
    let held = capabilities(None)?;
    set_thread_res_gid(None::<Gid>, group, None::<Gid>)?;
    set_thread_res_uid(None::<Uid>, user, None::<Uid>)?;
    set_capabilities(None, held)
}

/// Adds the [`folder_remedy`] to a failure that has no more specific code.
#[must_use]
pub fn explain_folder(failure: Failure, folder: &Path) -> Failure {
    match folder_remedy(folder) {
        Some(remedy) if failure.code == Code::Error => failure.hint(remedy),
        _ => failure,
    }
}

/// Adds the remedy if this user cannot read `file` because it has another owner.
#[must_use]
pub fn explain_key_file(failure: Failure, file: &Path) -> Failure {
    match fs::metadata(file) {
        Ok(metadata) if is_denied_by_other_owner(file, &metadata, Access::READ_OK) => {
            failure.hint(owner_remedy(file, metadata.uid(), file))
        }
        _ => failure,
    }
}

/// The remedy if this user cannot create a node's `folder`, or cannot use a part of it that has another owner.
#[must_use]
pub fn folder_remedy(folder: &Path) -> Option<String> {
    let (path, metadata) = nearest_existing(folder)?;
    if folder.exists() {
        let (file, owner) = find_unusable(&path, &metadata)?;
        return Some(owner_remedy(&file, owner, &path));
    }
    let user = user_name(geteuid().as_raw());
    if is_denied_by_other_owner(&path, &metadata, Access::EXEC_OK) {
        let owner = user_name(metadata.uid());
        return Some(format!("the user {user} cannot enter {}, which belongs to {owner}", path.display()));
    }
    if is_denied_by_other_owner(&path, &metadata, Access::WRITE_OK) {
        return Some(format!("create the folder as root: install -d -m 700 -o {user} {}", shell_word(folder)));
    }
    None
}

/// The remedy for a `file` of `owner`, which is `top` or lies below it.
fn owner_remedy(file: &Path, owner: u32, top: &Path) -> String {
    let user = user_name(geteuid().as_raw());
    let name = user_name(owner);
    let file = file.display();
    let top = shell_word(top);
    let chown = format!("{file} belongs to {name}; if the node's user is {user}, run as root: chown -R {user} {top}");
    if owner == 0 { chown } else { format!("{chown}; otherwise {}", run_as(&name)) }
}

fn run_as(user: &str) -> String {
    format!("run the command as the owner: runuser -u {user} -- COMMAND")
}

/// The first file at or below `path` that this user cannot use, and its owner. Follows no link below `path`.
fn find_unusable(path: &Path, metadata: &Metadata) -> Option<(PathBuf, u32)> {
    if is_denied_by_other_owner(path, metadata, Access::READ_OK | Access::WRITE_OK) {
        return Some((path.to_owned(), metadata.uid()));
    }
    if !metadata.is_dir() {
        return None;
    }
    let mut entries = fs::read_dir(path).ok()?.flatten().filter(|entry| entry.file_name() != "lost+found");
    entries.find_map(|entry| find_unusable(&entry.path(), &entry.metadata().ok()?))
}

fn is_denied_by_other_owner(path: &Path, metadata: &Metadata, needed: Access) -> bool {
    metadata.uid() != geteuid().as_raw() && access(path, needed) == Err(Errno::ACCESS)
}

fn nearest_existing(folder: &Path) -> Option<(PathBuf, Metadata)> {
    let folder = path::absolute(folder).ok()?;
    folder.ancestors().find_map(|path| Some((path.to_owned(), fs::metadata(path).ok()?)))
}

/// The name of a local user, or else the number.
fn user_name(user: u32) -> String {
    let number = user.to_string();
    let users = fs::read_to_string("/etc/passwd").unwrap_or_default();
    let entry = users.lines().find(|line| line.split(':').nth(2) == Some(number.as_str()));
    entry.and_then(|line| line.split(':').next()).map_or(number, str::to_owned)
}

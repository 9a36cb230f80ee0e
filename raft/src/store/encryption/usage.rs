//! Counts the bytes of a folder by data key. It reads only the FORMAT file and the headers of snapshots, so it needs no
//! key and no lock.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use quarry_encryption::{DataKeyId, StreamHeader, Usage};

use crate::error::{IoContext, RaftError};
use crate::store::read_format;

/// The data keys that a node's folder needs; none if it is plain or unused. The folder may be in use. Blocks.
///
/// # Errors
/// [`RaftError::Storage`], [`RaftError::WrongVersion`].
pub fn needed_keys(dir: &Path) -> Result<Vec<DataKeyId>, RaftError> {
    Ok(read_format(dir)?.and_then(|format| format.key_list).map(|list| list.ids).unwrap_or_default())
}

/// The sizes of the files in a node's folder, which may be in use. The whole log counts under the oldest key that it
/// may need. Blocks.
///
/// # Errors
/// [`RaftError::Storage`], [`RaftError::WrongVersion`].
pub fn folder_usage(dir: &Path) -> Result<Usage, RaftError> {
    let key_list = read_format(dir)?.and_then(|format| format.key_list);
    let log_key = key_list.filter(|list| !list.has_plain_log).map(|list| list.ids[0]);
    let mut usage = Usage::default();
    let snapshots = dir.join("snapshots");
    let mut count = |path: &Path, bytes| {
        if !path.starts_with(&snapshots) {
            usage.add(log_key, bytes);
            return Ok(());
        }
        match StreamHeader::read(&File::open(path)?, 0) {
            // A damaged header names no key, but its file is not plain.
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {}
            header => usage.add(header?.map(|header| header.key()), bytes),
        }
        Ok(())
    };
    for_each_file(dir, &mut count).context(|| format!("measure {}", dir.display()))?;
    Ok(usage)
}

/// Visits the files below `dir` with their lengths, and skips those that vanish.
fn for_each_file(dir: &Path, visit: &mut dyn FnMut(&Path, u64) -> io::Result<()>) -> io::Result<()> {
    for item in fs::read_dir(dir)? {
        let path = item?.path();
        if path.ends_with("lost+found") {
            continue;
        }
        let visited = fs::metadata(&path)
            .and_then(|found| if found.is_dir() { for_each_file(&path, visit) } else { visit(&path, found.len()) });
        match visited {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            visited => visited?,
        }
    }
    Ok(())
}

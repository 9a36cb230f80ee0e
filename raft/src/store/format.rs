//! Reads and writes the FORMAT file, which names a Raft folder's format, node, generation and data keys. The store
//! checks it before it opens the log, so that a node never uses another node's folder or a newer format.

use std::io;
use std::path::Path;

use super::encryption::KeyList;
use super::{disk, unfinished};
use crate::config::HostConfig;
use crate::error::{IoContext, RaftError};
use crate::folder::generation;
use crate::ids::RaftNodeId;

const FORMAT: &str = "quarry-raft 2";
/// The format of an encrypted folder.
const FORMAT_ENCRYPTED: &str = "quarry-raft 3";
/// The older format, which has no journal.
pub(super) const FORMAT_WITHOUT_JOURNAL: &str = "quarry-raft 1";

pub(crate) fn write_format(
    dir: &Path,
    node: RaftNodeId,
    generation: u32,
    key_list: Option<&KeyList>,
) -> Result<(), RaftError> {
    let path = dir.join("FORMAT");
    let format = if key_list.is_some() { FORMAT_ENCRYPTED } else { FORMAT };
    let mut text = format!("{format}\nnode {node}\n");
    if generation != generation::FIRST {
        text.push_str(&format!("generation {generation}\n"));
    }
    if let Some(list) = key_list {
        text.push_str(&format!("{}\n", list.line()));
    }
    disk::write_small(&path, text.as_bytes()).context(|| format!("write {}", path.display()))
}

/// The contents of the FORMAT file.
pub(crate) struct FormatRecord {
    pub(crate) format: &'static str,
    pub(crate) node: RaftNodeId,
    pub(crate) generation: u32,
    /// `None` for a plain folder.
    pub(crate) key_list: Option<KeyList>,
}

/// Reads the FORMAT file; `None` for an unused folder.
pub(crate) fn read_format(dir: &Path) -> Result<Option<FormatRecord>, RaftError> {
    let path = dir.join("FORMAT");
    let lost = |found: &str| RaftError::Storage {
        operation: "read the FORMAT file".to_owned(),
        source: unfinished::lost(&path, found),
    };
    let wrong_version = |found: &str| RaftError::WrongVersion {
        dir: dir.to_owned(),
        expected: format!("{FORMAT} or 3"),
        found: found.to_owned(),
    };
    let found = match std::fs::read_to_string(&path) {
        Ok(found) => found,
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            // The FORMAT file is written before the log, so a folder with a log must have had one.
            return if dir.join("log").exists() { Err(lost("is absent")) } else { Ok(None) };
        }
        Err(error) if error.kind() == io::ErrorKind::InvalidData => return Err(lost("is damaged")),
        Err(error) => return Err(error).context(|| format!("read {}", path.display())),
    };
    let mut lines = found.lines().peekable();
    let first = lines.next().unwrap_or_default();
    let supported =
        [FORMAT, FORMAT_ENCRYPTED, FORMAT_WITHOUT_JOURNAL].into_iter().find(|supported| *supported == first);
    let node = lines.next().and_then(|line| line.strip_prefix("node ")).and_then(|id| id.parse().ok());
    let generation = match lines.next_if(|line| !line.starts_with("keys ")) {
        None => Some(generation::FIRST),
        Some(line) => line.strip_prefix("generation ").and_then(|number| number.parse().ok()),
    };
    let key_list = lines.next().and_then(KeyList::parse);
    let is_key_list_valid = if first == FORMAT_ENCRYPTED { key_list.is_some() } else { key_list.is_none() };
    match (supported, node, generation) {
        (Some(format), Some(node), Some(generation)) if is_key_list_valid => {
            Ok(Some(FormatRecord { format, node: RaftNodeId(node), generation, key_list }))
        }
        (Some(_), ..) => Err(lost("is cut short or damaged")),
        (None, ..) if FORMAT.starts_with(first) => Err(lost("is empty or cut short")),
        _ if first.strip_prefix("quarry-raft ").is_some_and(|version| version.parse::<u32>().is_ok()) => {
            Err(wrong_version(first))
        }
        _ => Err(lost("is damaged")),
    }
}

/// Checks the folder's owner and returns its format. Initializes an unused folder.
pub(super) fn check_format(config: &HostConfig) -> Result<FormatRecord, RaftError> {
    let dir = &config.dir;
    let node = config.node;
    match read_format(dir)? {
        None => {
            let key_list = config.keys.as_deref().map(|store| KeyList::new(store, false));
            write_format(dir, node, generation::FIRST, key_list.as_ref())?;
            let format = if key_list.is_some() { FORMAT_ENCRYPTED } else { FORMAT };
            Ok(FormatRecord { format, node, generation: generation::FIRST, key_list })
        }
        Some(record) if record.node == node => Ok(record),
        Some(record) => Err(RaftError::WrongNode { dir: dir.clone(), expected: node, found: record.node }),
    }
}

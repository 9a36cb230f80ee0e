//! The small files of a version, such as its configuration. The manifest lists them, and their bytes are stored back to
//! back. No I/O.

use super::error::WeightsError;
use bytes::Bytes;
use std::collections::BTreeMap;

const COUNT_MAX: usize = 64;
const NAME_BYTES_MAX: usize = 255;
/// A version is an adapter if it has this file, as a folder is for PEFT.
const ADAPTER_CONFIG: &str = "adapter_config.json";

/// The length of each file, by its name.
pub(super) type Lengths = BTreeMap<String, usize>;

/// The small files of a version. Their names are relative paths, which stay inside a folder.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Files(BTreeMap<String, Bytes>);

impl Files {
    /// The most bytes of all files of a version.
    pub const BYTES_MAX: usize = 64 << 20;

    /// # Errors
    /// [`WeightsError::Invalid`] for more than 64 files or [`BYTES_MAX`](Self::BYTES_MAX), or an unusable name.
    pub fn new(files: impl IntoIterator<Item = (impl Into<String>, impl Into<Bytes>)>) -> Result<Self, WeightsError> {
        let files = Self(files.into_iter().map(|(name, bytes)| (name.into(), bytes.into())).collect());
        check(&files.lengths()).map_err(WeightsError::invalid)?;
        Ok(files)
    }

    /// The files in the order of their names.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &Bytes)> {
        self.0.iter().map(|(name, bytes)| (name.as_str(), bytes))
    }

    pub(super) fn lengths(&self) -> Lengths {
        self.0.iter().map(|(name, bytes)| (name.clone(), bytes.len())).collect()
    }

    pub(super) fn join(&self) -> Bytes {
        Vec::from_iter(self.0.values().map(|bytes| &bytes[..])).concat().into()
    }

    /// The inverse of `join`. `None` if `joined` has another length.
    pub(super) fn split(lengths: &Lengths, mut joined: Bytes) -> Option<Self> {
        if joined.len() != lengths.values().sum::<usize>() {
            return None;
        }
        Some(Self(lengths.iter().map(|(name, length)| (name.clone(), joined.split_to(*length))).collect()))
    }
}

pub(super) fn is_adapter(lengths: &Lengths) -> bool {
    lengths.contains_key(ADAPTER_CONFIG)
}

/// Readers check this too, because they write the files to a folder, beside those of the tensors.
pub(super) fn check(lengths: &Lengths) -> Result<(), String> {
    let (count, bytes) = (lengths.len(), lengths.values().fold(0_usize, |sum, length| sum.saturating_add(*length)));
    if count > COUNT_MAX || bytes > Files::BYTES_MAX {
        let limit = Files::BYTES_MAX >> 20;
        return Err(format!(
            "a version has at most {COUNT_MAX} files of {limit} MiB in all, not {count} of {bytes} bytes"
        ));
    }
    let is_usable = |name: &str| {
        name.len() <= NAME_BYTES_MAX
            && name.split('/').all(|part| !part.is_empty() && !part.starts_with('.'))
            && !name.contains(char::is_control)
            && !name.contains(".safetensors")
    };
    match lengths.keys().find(|name| !is_usable(name)) {
        Some(name) => Err(format!(
            "a version's file has a relative path of up to {NAME_BYTES_MAX} bytes, is not hidden, and holds no tensors, unlike {name:?}"
        )),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_are_split_as_they_were_joined() {
        let files = Files::new([("b/c.json", "{}"), ("empty", ""), ("a", "text")]).unwrap();
        assert_eq!(Files::split(&files.lengths(), files.join()), Some(files.clone()));
        assert_eq!(Files::split(&files.lengths(), files.join().slice(1..)), None);
    }

    #[test]
    fn no_file_leaves_its_folder_or_replaces_the_tensors() {
        for name in ["", "/a", "../a", "a/../../b", "a/", ".env", "a\n", "model.safetensors.index.json"] {
            assert!(Files::new([(name, "")]).is_err(), "{name}");
        }
        assert!(check(&Lengths::from([("a".to_owned(), usize::MAX), ("b".to_owned(), 2)])).is_err());
    }
}

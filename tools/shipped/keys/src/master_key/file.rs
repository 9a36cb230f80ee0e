//! A file of master keys: one per line, the current one first.

use super::printable;
use quarry_crashsafe as crashsafe;
use quarry_encryption::{MasterKey, MasterKeyId, MasterKeySource, MasterKeys};
use quarry_trust::secret::{self, SecretError};
use std::{
    fmt, fs, io,
    os::unix::fs::{MetadataExt as _, chown},
    path::{Path, PathBuf},
};
use zeroize::Zeroizing;

/// A file of master keys. It has the permissions of every other key file.
#[derive(Clone)]
pub struct MasterKeyFile(PathBuf);

impl MasterKeyFile {
    /// Names the file, and does not open it.
    #[must_use]
    pub fn new(path: &Path) -> Self {
        Self(path.to_owned())
    }

    /// Creates the file with one new key.
    ///
    /// # Errors
    /// [`io::ErrorKind::AlreadyExists`], or any other I/O error.
    pub fn create(&self) -> io::Result<MasterKeyId> {
        let key = MasterKey::generate();
        crashsafe::create(&self.0, crashsafe::SECRET, with_first_line(&key, b"")).map(|()| key.id())
    }

    /// Puts a new key in front of the file's lines, and returns all keys. The file keeps its owner and mode.
    ///
    /// The caller must exclude concurrent calls, or one would drop the key of another.
    ///
    /// # Errors
    /// A message. The file still has all of its keys.
    pub fn add_key(&self) -> Result<MasterKeys, String> {
        let failed = |error: io::Error| format!("{self}: {error}");
        let path = fs::canonicalize(&self.0).map_err(failed)?;
        let earlier = self.text()?;
        self.parse(&earlier)?;
        let text = with_first_line(&MasterKey::generate(), &earlier);
        let before = fs::metadata(&path).map_err(failed)?;
        crashsafe::replace(&path, crashsafe::SECRET, &text).map_err(failed)?;
        chown(&path, Some(before.uid()), Some(before.gid()))
            .and_then(|()| fs::set_permissions(&path, before.permissions()))
            .map_err(|error| format!("{self} has the new key, but not its earlier owner and mode: {error}"))?;
        self.parse(&text)
    }

    fn text(&self) -> Result<Zeroizing<Vec<u8>>, String> {
        secret::read(&self.0).map(Zeroizing::new).map_err(|error| match error {
            SecretError::Io(error) => format!("{self}: {error}"),
            SecretError::Open { found } => {
                format!("{self} has mode {found:03o}, so other users can reach it; {}", secret::EXPECTED)
            }
        })
    }

    fn parse(&self, text: &[u8]) -> Result<MasterKeys, String> {
        MasterKeys::parse(text).map_err(|why| format!("{self}: {why}"))
    }
}

fn with_first_line(key: &MasterKey, rest: &[u8]) -> Zeroizing<Vec<u8>> {
    let comment = format!("  # master key {}\n", key.id());
    // A byte order mark is valid only at the start of the file.
    let rest = rest.strip_prefix("\u{feff}".as_bytes()).unwrap_or(rest);
    Zeroizing::new([key.to_hex().as_bytes(), comment.as_bytes(), rest].concat())
}

impl MasterKeySource for MasterKeyFile {
    fn read(&self) -> Result<MasterKeys, String> {
        self.parse(&self.text()?)
    }
}

impl fmt::Display for MasterKeyFile {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "the file {}", printable(&self.0.to_string_lossy()))
    }
}

impl fmt::Debug for MasterKeyFile {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, formatter)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt as _;

    #[test]
    fn a_new_key_goes_in_front_and_no_key_is_ever_replaced() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("master.key");
        let file = MasterKeyFile::new(&path);
        assert!(file.add_key().is_err() && !path.exists());
        let first = file.create().unwrap();
        assert_eq!(file.create().unwrap_err().kind(), io::ErrorKind::AlreadyExists);
        fs::set_permissions(&path, fs::Permissions::from_mode(0o400)).unwrap();
        let second = file.add_key().unwrap().current().id();
        assert_eq!(file.read().unwrap().all().iter().map(MasterKey::id).collect::<Vec<_>>(), [second, first]);
        assert_ne!(first, second);
        assert_eq!(fs::metadata(&path).unwrap().mode() & 0o777, 0o400);
    }

    #[test]
    fn an_unusable_file_is_refused_without_showing_a_key() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("master.key");
        let key = MasterKey::generate().to_hex();
        for (text, mode, cause) in [(&key[..], 0o644, "has mode 644"), (&key[1..], 0o600, "line 1 is not a key")] {
            fs::write(&path, text).unwrap();
            fs::set_permissions(&path, fs::Permissions::from_mode(mode)).unwrap();
            let file = MasterKeyFile::new(&path);
            for error in [file.read().unwrap_err(), file.add_key().unwrap_err()] {
                assert!(
                    error.contains(cause) && error.contains("master.key") && !error.contains(&key[9..30]),
                    "{error}"
                );
            }
            assert_eq!(fs::read_to_string(&path).unwrap(), text);
        }
        let error = MasterKeyFile::new(&folder.path().join(&key[..])).read().unwrap_err();
        assert!(error.contains("looks like a key") && !error.contains(&key[9..30]), "{error}");
    }
}

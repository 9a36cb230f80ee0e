//! Reads and writes text files, and names the file in each error.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

/// Why a file was not read or written.
#[derive(Debug, thiserror::Error)]
#[error("{}: {source}", path.display())]
pub(crate) struct FileError {
    path: PathBuf,
    source: io::Error,
}

impl FileError {
    pub(crate) fn at(path: &Path) -> impl FnOnce(io::Error) -> Self {
        move |source| Self { path: path.to_owned(), source }
    }
}

pub(crate) fn read(path: &Path) -> Result<String, FileError> {
    fs::read_to_string(path).map_err(FileError::at(path))
}

/// Writes a file, and creates its folder if needed.
pub(crate) fn write(path: &Path, text: &str) -> Result<(), FileError> {
    path.parent().map_or(Ok(()), fs::create_dir_all).and_then(|()| fs::write(path, text)).map_err(FileError::at(path))
}

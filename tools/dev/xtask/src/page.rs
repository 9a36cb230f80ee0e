//! Generated blocks in Markdown pages. A pair of named markers delimits each block.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

pub(crate) const PERFORMANCE: &str = "docs/performance.md";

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

/// Returns `page` with `block` between the markers of `name`, or `None` if it lacks one of them.
pub(crate) fn replace_block(page: &str, name: &str, block: &str) -> Option<String> {
    let (before, rest) = page.split_once(&format!("<!-- begin {name} -->"))?;
    let (_, after) = rest.split_once(&format!("<!-- end {name} -->"))?;
    Some(format!("{before}<!-- begin {name} -->\n\n{}\n\n<!-- end {name} -->{after}", block.trim()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_block_between_its_markers_is_replaced() {
        let page =
            "a\n<!-- begin small -->\nold\n<!-- end small -->\nb\n<!-- begin meta -->\nstays\n<!-- end meta -->\n";
        let new = replace_block(page, "small", "new\n").unwrap();
        assert_eq!(
            new,
            "a\n<!-- begin small -->\n\nnew\n\n<!-- end small -->\nb\n<!-- begin meta -->\nstays\n<!-- end meta -->\n"
        );
        assert_eq!(replace_block(&new, "small", "new\n").unwrap(), new);
        assert_eq!(replace_block(page, "fabric", "new"), None);
        assert_eq!(replace_block("<!-- begin small -->", "small", "new"), None);
    }
}

//! Keeps the marks of a downloaded checkpoint, such as that of a milestone, since a file has no user metadata.

use crate::commands::values::destination::folder_of;
use quarry_client::{
    Metadata,
    rules::{METADATA, missing_marks},
};
use quarry_tools_common::exit::Failure;
use std::{
    fs::{self, File},
    io::{self, ErrorKind},
    path::Path,
};

/// If `file` is a `.metadata`, creates the files that its folder lacks for the marks in `metadata`.
pub(in crate::commands::objects) fn write_marks(file: &Path, metadata: &Metadata) -> Result<(), Failure> {
    if !file.ends_with(METADATA) || missing_marks(metadata, &[]).is_empty() {
        return Ok(());
    }
    let folder = folder_of(file);
    create_missing(folder, metadata).map_err(|error| Failure::of_file(folder, &error))
}

fn create_missing(folder: &Path, metadata: &Metadata) -> io::Result<()> {
    let mut names = Vec::new();
    for entry in fs::read_dir(folder)? {
        names.push(entry?.file_name().to_string_lossy().into_owned());
    }
    for name in missing_marks(metadata, &names) {
        // The download of the source's own file may have ended since the listing.
        if let Err(error) = File::create_new(folder.join(name))
            && error.kind() != ErrorKind::AlreadyExists
        {
            return Err(error);
        }
    }
    Ok(())
}

//! Writes the files of an export into a hidden subfolder, and moves them up once all are on the disk.

use super::{super::pieces, plan::Plan};
use crate::commands::values::interrupt::{end, interruption};
use quarry_client::weights::{Files, HeldVersion};
use quarry_tools_common::exit::{Code, Failure};
use std::{
    fs::{self, File},
    io,
    os::unix::fs::FileExt as _,
    path::Path,
    sync::Arc,
};

const PARTIAL: &str = ".quarry-partial";
const CONFIG: &str = "config.json";
const SHARD_BYTES: usize = 5_000_000_000;

pub(crate) async fn export(held: &HeldVersion, folder: &Path) -> Result<(), Failure> {
    let partial = folder.join(PARTIAL);
    let _lock = prepare(folder, &partial)?;
    let mut interrupted = interruption(&Arc::default()).map_err(Failure::error)?;
    let written = tokio::select! {
        written = write(held, &partial) => written,
        Some(signal) = interrupted.recv() => {
            drop(fs::remove_dir_all(&partial));
            end(signal);
            Err(Failure::error("interrupted"))
        }
    };
    let result = written.and_then(|()| move_up(&partial, folder).map_err(|error| Failure::of_file(folder, &error)));
    if result.is_err() {
        drop(fs::remove_dir_all(&partial));
    }
    result
}

/// Leaves only an empty `partial` in `folder`, and returns the lock that keeps other exports out.
fn prepare(folder: &Path, partial: &Path) -> Result<File, Failure> {
    let failure = |error: io::Error| Failure::of_file(folder, &error);
    fs::create_dir_all(folder).map_err(failure)?;
    let lock = File::open(folder).map_err(failure)?;
    let is_locked = matches!(lock.try_lock(), Err(fs::TryLockError::WouldBlock));
    // Files of another model would mix with these, and Transformers would prefer some of them.
    let entries = fs::read_dir(folder).and_then(Iterator::collect::<io::Result<Vec<_>>>).map_err(failure)?;
    if is_locked || entries.iter().any(|entry| entry.file_name() != PARTIAL) {
        return Err(
            Failure::new(Code::Conflict, format!("{} is not empty", folder.display())).hint("name a new folder")
        );
    }
    if partial.exists() {
        fs::remove_dir_all(partial).map_err(failure)?;
    }
    fs::create_dir(partial).map_err(failure)?;
    Ok(lock)
}

async fn write(held: &HeldVersion, partial: &Path) -> Result<(), Failure> {
    let plan = Plan::new(held.tensors(), held.is_adapter(), SHARD_BYTES)?;
    let files = held.files().await?;
    warn_of_missing(held, &files);
    for (name, bytes) in files.iter() {
        // This setting names a file of the imported folder, which the export does not have.
        let config =
            str::from_utf8(bytes).ok().map(|text| text.replace("\"transformers_weights\"", "\"imported_weights\""));
        let bytes = if name == CONFIG { config.as_ref().map_or(&bytes[..], String::as_bytes) } else { bytes };
        write_at(&partial.join(name), bytes, 0)?;
    }
    for (name, start) in &plan.files {
        write_at(&partial.join(name), start, 0)?;
    }

    for group in pieces::groups(held.tensors().to_vec(), pieces::GROUP_BYTES)? {
        let mut targets = Vec::new();
        for piece in group {
            let bytes = pieces::span(&piece)?.len();
            targets.push((piece, vec![0; bytes]));
        }
        held.read_into(&mut targets).await?;
        for (piece, bytes) in targets {
            let (file, offset) = plan.places[&piece.tensor().name];
            write_at(&partial.join(&plan.files[file].0), &bytes, offset + pieces::span(&piece)?.start as u64)?;
        }
    }

    for name in files.iter().map(|(name, _)| name).chain(plan.files.iter().map(|(name, _)| name.as_str())) {
        let path = partial.join(name);
        File::open(&path).and_then(|file| file.sync_all()).map_err(|error| Failure::of_file(&path, &error))?;
    }
    Ok(())
}

fn write_at(path: &Path, bytes: &[u8], offset: u64) -> Result<(), Failure> {
    let write = || {
        fs::create_dir_all(path.parent().unwrap_or(path))?;
        File::options().create(true).truncate(false).write(true).open(path)?.write_all_at(bytes, offset)
    };
    write().map_err(|error| Failure::of_file(path, &error))
}

/// No program loads the folder before it has the configuration, which therefore comes last.
fn move_up(partial: &Path, folder: &Path) -> io::Result<()> {
    let mut names = fs::read_dir(partial)?.map(|entry| Ok(entry?.file_name())).collect::<io::Result<Vec<_>>>()?;
    names.sort_by_key(|name| name == CONFIG || name == "adapter_config.json");
    for name in names {
        fs::rename(partial.join(&name), folder.join(&name))?;
    }
    fs::remove_dir(partial)?;
    File::open(folder)?.sync_all()
}

fn warn_of_missing(held: &HeldVersion, files: &Files) {
    let has = |start: &str| files.iter().any(|(name, _)| name.starts_with(start));
    let missing = match (has(CONFIG), has("tokenizer")) {
        _ if held.is_adapter() => return,
        (true, true) => return,
        (true, false) => "no tokenizer",
        (false, _) => "no config.json",
    };
    eprintln!("warning: version {} has {missing}: add the files of its base model to the folder", held.info().id);
}

//! `get` and `cat`: read values to standard output or into files.

use super::{
    DeadlineScope, Opened, close, destination,
    destination::{SignalGate, make_folders},
    in_namespace,
    interrupt::on_interrupt,
    progress::Progress,
    tally::{Tally, error_field, missing},
};
use crate::{
    cli::{CatArgs, GetArgs},
    commands::objects,
};
use parking_lot::Mutex;
use quarry_client::{Key, Namespace, Version};
use quarry_tools_common::{
    exit::{Failure, Format},
    stdout,
};
use serde_json::json;
use std::{
    ffi::OsStr,
    fs,
    os::unix::ffi::OsStrExt as _,
    path::{Path, PathBuf},
    sync::Arc,
};

/// Maximum keys and target bytes per call.
const BATCH_MAX: usize = 512;
const BATCH_BYTES: u64 = 16 << 20;

pub(crate) async fn get(args: GetArgs, format: Format) -> Result<(), Failure> {
    let keys = args.form.read_all(&args.keys)?;
    match &args.into {
        Some(target) => into_files(&args, &keys, target, format).await,
        None => {
            let [key] = &keys[..] else {
                let hint = "quarry cat writes several values one after the other, -O DIR writes each into a file";
                return Err(Failure::usage("several values need a destination folder").hint(hint));
            };
            let progress = Progress::new(&args.watch, format, 1);
            to_stdout(&args.namespace, std::slice::from_ref(key), &[args.form.text(key)], progress).await
        }
    }
}

/// The state that a `get` into files shares with the signal handler.
struct GetState {
    progress: Progress,
    /// The temporary file being written.
    unfinished: Option<PathBuf>,
}

impl GetState {
    fn interrupted(&mut self) {
        if let Some(file) = self.unfinished.take() {
            // Best effort: a leftover file is recognizable by its name.
            let _ = fs::remove_file(file);
        }
        self.progress.interrupted();
    }
}

impl SignalGate for Mutex<GetState> {
    fn defer_signals<T>(&self, step: impl FnOnce(&mut Option<PathBuf>) -> T) -> T {
        step(&mut self.lock().unfinished)
    }
}

/// Writes each value to its file. A key that is not a valid relative path fails without affecting the others.
async fn into_files(args: &GetArgs, keys: &[Key], target: &Path, format: Format) -> Result<(), Failure> {
    let is_folder = keys.len() > 1 || target.is_dir() || target.as_os_str().as_bytes().ends_with(b"/");
    let place = |key: &Key| match is_folder {
        true => path_within(target, key).ok_or_else(|| not_a_path(&args.form.text(key))),
        false => Ok(target.to_owned()),
    };
    let places: Vec<Result<PathBuf, Failure>> = keys.iter().map(place).collect();
    let wanted: Vec<Key> =
        keys.iter().zip(&places).filter(|(_, place)| place.is_ok()).map(|(key, _)| key.clone()).collect();
    let state = GetState { progress: Progress::new(&args.watch, format, keys.len()), unfinished: None };
    let state = Arc::new(Mutex::new(state));
    let mut tally = Tally::default();
    let mut report = |key: &Key, written: Result<(Version, usize, &Path), Failure>| {
        let name = args.form.text(key);
        let row = match (&written, format) {
            (Ok((version, bytes, path)), Format::Json) => {
                let fields = json!({ "version": version.to_string(), "bytes": bytes, "file": path.to_string_lossy() });
                Some(args.form.json(key, fields).to_string())
            }
            (Err(failure), Format::Json) => Some(args.form.json(key, error_field(failure)).to_string()),
            (Err(failure), Format::Text) if keys.len() > 1 => Some(format!("{name}: {failure}")),
            (Ok(_) | Err(_), Format::Text) => None,
        };
        match written {
            Ok((_, bytes, _)) => {
                tally.record_success();
                state.lock().progress.add(bytes as u64);
            }
            Err(failure) => tally.record_failure(name, failure),
        }
        if let Some(row) = row {
            // Release the lock before a write that may block: the signal handler needs it.
            state.lock().progress.clear();
            stdout::line(row)?;
        }
        state.lock().progress.show();
        Ok::<(), Failure>(())
    };
    let mut rest = keys.iter().zip(&places);
    let mut connected = None;
    if !wanted.is_empty() {
        let (client, namespace) = match in_namespace(&args.namespace, DeadlineScope::of(keys.len())).await? {
            Opened::Values(client, namespace) => (client, namespace),
            Opened::Objects(opened) => return objects::get(opened, args, keys, target, is_folder, format).await,
        };
        connected = Some(client);
        on_interrupt(&state, GetState::interrupted)?;
        let mut batches = Batches::new(&wanted);
        while let Some((_, results)) = batches.next(&namespace).await {
            for result in results {
                // Report invalid keys in command-line order.
                let (key, path) = loop {
                    match rest.next().expect("each wanted key has a place") {
                        (key, Ok(path)) => break (key, path),
                        (key, Err(failure)) => report(key, Err(failure.clone()))?,
                    }
                };
                let written =
                    result.and_then(|value| value.ok_or_else(|| missing(&args.form.text(key)))).and_then(|value| {
                        if is_folder && let Some(folder) = path.parent() {
                            make_folders(folder)?;
                        }
                        destination::write(path, &value.bytes, !is_folder, &*state)?;
                        Ok((value.version, value.bytes.len(), &**path))
                    });
                report(key, written)?;
            }
        }
    }
    for (key, place) in rest {
        if let Err(failure) = place {
            report(key, Err(failure.clone()))?;
        }
    }
    state.lock().progress.end();
    if let Some(client) = connected {
        close(client).await;
    }
    tally.end()
}

pub(crate) async fn cat(args: CatArgs, format: Format) -> Result<(), Failure> {
    let keys = args.form.read_all(&args.keys)?;
    let names: Vec<String> = keys.iter().map(|key| args.form.text(key)).collect();
    let progress = Progress::new(&args.watch, format, keys.len());
    to_stdout(&args.namespace, &keys, &names, progress).await
}

/// Concatenates the values on standard output. A missing or unreadable value does not stop the others.
async fn to_stdout(
    args: &crate::cli::InNamespace,
    keys: &[Key],
    names: &[String],
    mut progress: Progress,
) -> Result<(), Failure> {
    let (client, namespace) = match in_namespace(args, DeadlineScope::of(keys.len())).await? {
        Opened::Values(client, namespace) => (client, namespace),
        Opened::Objects(opened) => return objects::to_stdout(opened, keys, names, progress).await,
    };
    let mut tally = Tally::default();
    let mut batches = Batches::new(keys);
    'all: while let Some((range, results)) = batches.next(&namespace).await {
        for (name, result) in names[range].iter().zip(results) {
            match result.and_then(|value| value.ok_or_else(|| missing(name))) {
                Ok(value) => {
                    tally.record_success();
                    progress.add(value.bytes.len() as u64);
                    progress.show();
                    // Stop if the reader has closed the pipe.
                    if !stdout::part(&value.bytes)? {
                        break 'all;
                    }
                }
                Err(failure) => tally.record_failure(name.clone(), failure),
            }
        }
    }
    progress.end();
    close(client).await;
    tally.end()
}

/// Reads keys in order, adapting the batch size to the size of the values.
struct Batches<'a> {
    keys: &'a [Key],
    at: usize,
    size: usize,
}

type Read = Result<Option<quarry_client::Value>, Failure>;

impl<'a> Batches<'a> {
    fn new(keys: &'a [Key]) -> Self {
        Self { keys, at: 0, size: 1 }
    }

    async fn next(&mut self, namespace: &Namespace) -> Option<(std::ops::Range<usize>, Vec<Read>)> {
        let range = self.at..self.keys.len().min(self.at + self.size);
        if range.is_empty() {
            return None;
        }
        self.at = range.end;
        let results = namespace.get_many(&self.keys[range.clone()]).await;
        let length = |it: &Result<Option<quarry_client::Value>, _>| {
            it.as_ref().ok().and_then(Option::as_ref).map_or(0, |value| value.bytes.len() as u64)
        };
        self.size = next_size(range.len(), results.iter().map(length).sum());
        Some((range, results.into_iter().map(|it| it.map_err(Failure::from)).collect()))
    }
}

/// The size of the next batch after `keys` keys returned `bytes` bytes. Consecutive values tend to be similar in size.
fn next_size(keys: usize, bytes: u64) -> usize {
    let each = (bytes / keys.max(1) as u64).max(1);
    let fit = usize::try_from(BATCH_BYTES / each).unwrap_or(usize::MAX);
    // Grow gradually, so that one small value does not trigger a huge batch of large ones.
    fit.clamp(1, (keys * 4).min(BATCH_MAX))
}

/// The path for `key` under `folder`, or `None` if the key could escape the folder.
fn path_within(folder: &Path, key: &Key) -> Option<PathBuf> {
    let bytes = key.as_bytes();
    let harmless = |part: &[u8]| !part.is_empty() && part != b"." && part != b".." && !part.contains(&0);
    if bytes.split(|byte| *byte == b'/').all(harmless) { Some(folder.join(OsStr::from_bytes(bytes))) } else { None }
}

fn not_a_path(key: &str) -> Failure {
    Failure::usage(format!("the key {key} names no file in a folder: its parts may not be empty, . or .."))
        .hint("get it alone, with -O FILE")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_key_leads_out_of_the_folder() {
        let at = |key: &str| path_within(Path::new("/d"), &Key::new(key).unwrap());
        assert_eq!(at("a/b.bin"), Some(PathBuf::from("/d/a/b.bin")));
        for key in ["../a", "a/../../b", "/etc/passwd", "a//b", ".", "a/.", "a/", "a\0b"] {
            assert_eq!(at(key), None, "{key:?}");
        }
    }

    #[test]
    fn calls_grow_with_small_values_and_shrink_with_large_ones() {
        assert_eq!(next_size(1, 4096), 4);
        assert_eq!(next_size(4, 4 * 4096), 16);
        assert_eq!(next_size(512, 512 * 4096), BATCH_MAX);
        assert_eq!(next_size(16, 16 << 24), 1);
        assert_eq!(next_size(4, 0), 16);
    }
}

//! `put`: writes values from standard input, files or folders.
//!
//! The command reads its first batch before it connects. If the namespace turns out to hold objects, `objects::put`
//! takes over, with the bytes that were already read from pipes.

use super::{
    DeadlineScope, Opened, close, in_namespace,
    interrupt::on_interrupt,
    progress::Progress,
    sources::{Source, check_unchanged, is_input, name, row, sources},
    tally::{Tally, error_field},
};
use crate::{
    cli::{PutArgs, UploadArgs},
    commands::{objects, objects::Started},
};
use bytes::Bytes;
use crc32c::crc32c;
use parking_lot::Mutex;
use quarry_client::{Availability, Client, Key, Namespace, PutError, PutItem, PutMode, PutOptions, Status, Version};
use quarry_tools_common::{
    exit::{Code, Failure, Format},
    stdout::line,
};
use quarry_wire::{frame::header_bytes, limits::EXTENT_BYTES};
use serde_json::json;
use std::{
    collections::BTreeMap,
    fs,
    io::{self, ErrorKind, Read},
    path::{Path, PathBuf},
    sync::Arc,
};

/// A batch ends when it reaches either limit.
const BATCH_KEYS: usize = 512;
const BATCH_BYTES: usize = 32 << 20;

/// The result of a successful put.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Written {
    version: Version,
    bytes: usize,
    /// The key already held the same bytes.
    already: bool,
}

/// What a put of objects needs to know of a batch that was read as values.
#[derive(Default)]
struct ReadAhead {
    /// The pipes and devices, which cannot be read again.
    streams: BTreeMap<PathBuf, Started>,
    /// Whether some input is too large for a value.
    has_oversized: bool,
}

/// How an existing value must be kept to count as written.
#[derive(Clone, Copy)]
struct Retention {
    copies: u8,
    has_hold: bool,
}

impl Retention {
    fn of(args: &PutArgs, namespace: &Namespace) -> Self {
        Self { copies: args.copies.unwrap_or_else(|| namespace.info().copies), has_hold: args.hold.is_some() }
    }
}

pub(crate) async fn put(args: PutArgs, format: Format) -> Result<(), Failure> {
    let sources = sources(&args)?;
    let single = args.key.is_some();
    let mode = if args.replace { PutMode::Replace } else { PutMode::Create };
    let progress = Arc::new(Mutex::new(Progress::new(&args.watch, format, sources.len())));
    let mut tally = Tally::default();
    let mut connected: Option<(Client, Namespace)> = None;
    let mut repeated = false;
    let mut rest = &sources[..];
    while !rest.is_empty() {
        let mut ahead = ReadAhead::default();
        let unwritten = rest;
        let (batch, later) = read_batch(rest, mode, &mut ahead);
        let named = &rest[..rest.len() - later.len()];
        rest = later;
        let items: Vec<PutItem> = batch.iter().filter_map(|item| item.as_ref().ok()).cloned().collect();
        let mut results = Vec::new();
        // Connect lazily, so that input errors are reported even without a cluster.
        if connected.is_none() && (!items.is_empty() || ahead.has_oversized) {
            match in_namespace(&args.namespace, DeadlineScope::of(sources.len())).await {
                Ok(Opened::Objects(opened)) => {
                    drop((batch, items));
                    return objects::put(opened, &args, unwritten, ahead.streams, tally, format).await;
                }
                Ok(Opened::Values(client, namespace)) => {
                    connected = Some((client, namespace.with_put_options(put_options(&args)?)));
                    if !single {
                        on_interrupt(&progress, Progress::interrupted)?;
                    }
                }
                // The command has connected only because an oversized input might be an object. Without such a cluster
                // or namespace, it reports the size instead.
                Err(failure) if items.is_empty() && failure.code == Code::NotFound => {}
                Err(failure) => return Err(failure),
            }
        }
        if !items.is_empty() {
            let (_, namespace) = connected.as_ref().expect("it was just connected");
            results = match single {
                true => write(namespace, &items).await.into_iter().map(|result| Ok(result?)).collect(),
                false => write_missing(namespace, Retention::of(&args, namespace), &items, &mut repeated).await,
            };
        }
        let mut results = results.into_iter();
        for (source, item) in named.iter().zip(batch) {
            let put = item.and_then(|_| results.next().expect("a result for each value that was read"));
            let name = name(&args, source);
            let row = match (&put, format) {
                (Ok(written), Format::Json) => {
                    let mut about = json!({ "version": written.version.to_string(), "bytes": written.bytes });
                    if !single {
                        about["already_there"] = written.already.into();
                    }
                    Some(row(&args, source, about))
                }
                (Ok(written), Format::Text) if single => Some(written.version.to_string()),
                (Ok(written), Format::Text) => Some(format!("{}  {name}", written.version)),
                // The failure of a single put is reported only on exit.
                (Err(_), _) if single => None,
                (Err(failure), Format::Json) => Some(row(&args, source, error_field(failure))),
                (Err(failure), Format::Text) => Some(format!("{name}: {failure}")),
            };
            match put {
                Ok(written) => {
                    tally.record_success();
                    let mut progress = progress.lock();
                    if written.already { progress.already() } else { progress.add(written.bytes as u64) }
                }
                Err(failure) => tally.record_failure(name, failure),
            }
            if let Some(row) = row {
                // Release the lock before a write that may block: the signal handler needs it.
                progress.lock().clear();
                line(row)?;
            }
            progress.lock().show();
        }
    }
    progress.lock().end();
    if let Some((client, _)) = connected {
        close(client).await;
    }
    tally.end()
}

fn put_options(args: &PutArgs) -> Result<PutOptions, Failure> {
    if args.upload != UploadArgs::default() {
        return Err(Failure::usage(
            "--upload, --content-type, --if-absent, --if-version and --wait-origin need a namespace of objects",
        ));
    }
    if !args.after.is_empty() || args.after_prefix.is_some() {
        return Err(Failure::usage("--after and --after-prefix need a namespace of objects"));
    }
    let options = PutOptions::new().bulk(args.bulk);
    let options = args.copies.map_or(options, |copies| options.copies(copies));
    Ok(args.hold.map_or(options, |hold| options.ttl(hold)))
}

async fn write(namespace: &Namespace, items: &[PutItem]) -> Vec<Result<Written, PutError>> {
    let results = namespace.put_many(items.to_vec()).await.into_iter().zip(items);
    results.map(|(result, item)| Ok(Written { version: result?, bytes: item.bytes.len(), already: false })).collect()
}

/// Writes a batch, treating keys that already hold the same bytes as written. Existing keys set `repeated`, which makes
/// the next batch check before writing, so that a rerun sends only the missing values.
async fn write_missing(
    namespace: &Namespace,
    wanted: Retention,
    items: &[PutItem],
    repeated: &mut bool,
) -> Vec<Result<Written, Failure>> {
    let mut results = if *repeated { check_existing(namespace, wanted, items).await } else { vec![None; items.len()] };
    *repeated = results.iter().any(Option::is_some);
    let absent: Vec<usize> = (0..items.len()).filter(|at| results[*at].is_none()).collect();
    let of = |places: &[usize]| places.iter().map(|at| items[*at].clone()).collect::<Vec<PutItem>>();
    let mut exist = Vec::new();
    for (at, result) in absent.iter().zip(write(namespace, &of(&absent)).await) {
        if matches!(result, Err(PutError::Exists { .. })) {
            exist.push(*at);
        }
        results[*at] = Some(result.map_err(Failure::from));
    }
    if !exist.is_empty() {
        *repeated = true;
        for (at, found) in exist.iter().zip(check_existing(namespace, wanted, &of(&exist)).await) {
            // A key that has disappeared since the put remains a conflict.
            results[*at] = found.or_else(|| results[*at].take());
        }
    }
    results.into_iter().map(|result| result.expect("every item was found or written")).collect()
}

/// Compares each item with the stored value. `None` if the key was not found.
async fn check_existing(
    namespace: &Namespace,
    wanted: Retention,
    items: &[PutItem],
) -> Vec<Option<Result<Written, Failure>>> {
    let keys: Vec<Key> = items.iter().map(|item| item.key.clone()).collect();
    let conflict = |current| Err(PutError::Exists { current }.into());
    let mut results = vec![None; items.len()];
    let mut candidates = Vec::new();
    for (at, status) in namespace.status_many(&keys).await.into_iter().enumerate() {
        match status {
            Ok(Some(status)) if may_be_written(&status, &items[at].bytes, wanted) => {
                candidates.push((at, status.version))
            }
            Ok(Some(status)) => results[at] = Some(conflict(status.version)),
            // The put reports what is wrong with the cluster.
            Ok(None) | Err(_) => {}
        }
    }
    let keys: Vec<Key> = candidates.iter().map(|(at, _)| keys[*at].clone()).collect();
    for ((at, version), value) in candidates.into_iter().zip(namespace.fresh().get_many(&keys).await) {
        results[at] = value.transpose().map(|value| match value? {
            value if value.version == version && value.bytes == items[at].bytes => {
                Ok(Written { version, bytes: value.bytes.len(), already: true })
            }
            value => conflict(value.version),
        });
    }
    results
}

/// Whether the stored value matches `bytes` and `wanted` as far as its status shows. The caller must still read it,
/// because different bytes may have the same CRC.
fn may_be_written(status: &Status, bytes: &[u8], wanted: Retention) -> bool {
    let may_be_same = status.payload_bytes == bytes.len() as u64 && status.payload_crc == crc32c(bytes);
    let is_kept = status.copies_wanted >= wanted.copies && status.hold_left.is_some() == wanted.has_hold;
    may_be_same && is_kept && status.availability != Availability::Lost
}

/// Reads one batch of values. Also returns the remaining sources.
fn read_batch<'a>(
    sources: &'a [Source],
    mode: PutMode,
    ahead: &mut ReadAhead,
) -> (Vec<Result<PutItem, Failure>>, &'a [Source]) {
    let mut batch = Vec::new();
    let mut length = 0;
    for source in sources {
        if batch.len() == BATCH_KEYS || length >= BATCH_BYTES {
            break;
        }
        let item = source.key.clone().and_then(|key| {
            let bytes = read_value(&source.file, EXTENT_BYTES - header_bytes(key.as_bytes().len()) as u64, ahead)?;
            Ok(PutItem { key, bytes, mode })
        });
        length += item.as_ref().map_or(0, |item| item.bytes.len());
        batch.push(item);
    }
    let later = &sources[batch.len()..];
    (batch, later)
}

/// Reads a file, or standard input for `-`. Input over `limit` bytes is rejected without reading all of it.
fn read_value(file: &Path, limit: u64, ahead: &mut ReadAhead) -> Result<Bytes, Failure> {
    let failed = |error: io::Error| match error.kind() {
        ErrorKind::IsADirectory => {
            Failure::error(format!("{} is a folder, and a key has the bytes of one file", file.display()))
                .hint("--prefix TEXT --files DIR writes the files of a folder under keys that begin with TEXT")
        }
        _ => Failure::of_file(file, &error),
    };
    let mut regular = None;
    let mut source: Box<dyn Read + Send> = if is_input(file) {
        Box::new(io::stdin())
    } else {
        let opened = Arc::new(fs::File::open(file).map_err(failed)?);
        let about = opened.metadata().map_err(failed)?;
        if about.is_file() && about.len() > limit {
            ahead.has_oversized = true;
            return Err(PutError::TooLarge { limit, found: about.len() }.into());
        }
        regular = if about.is_file() { Some((Arc::clone(&opened), about)) } else { None };
        Box::new(opened)
    };
    let mut bytes = Vec::new();
    source.by_ref().take(limit + 1).read_to_end(&mut bytes).map_err(failed)?;
    if let Some((opened, before)) = &regular {
        check_unchanged(opened, before).map_err(failed)?;
    }
    let is_oversized = bytes.len() as u64 > limit;
    let bytes = Bytes::from(bytes);
    if regular.is_none() {
        let rest = if is_oversized { source } else { Box::new(io::empty()) };
        ahead.streams.insert(file.to_owned(), Started { head: bytes.clone(), rest });
    }
    if is_oversized {
        ahead.has_oversized = true;
        let message =
            format!("a value under this key has at most {limit} bytes, {} has more: split it", file.display());
        return Err(Failure::error(message));
    }
    Ok(bytes)
}

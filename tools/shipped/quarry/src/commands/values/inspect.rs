//! `ls` and `exists`: commands that read only metadata.

use super::{
    DeadlineScope, Opened, close,
    folder::{Printer, Row},
    in_namespace,
};
use crate::{
    cli::{ExistsArgs, KeyForm, ListArgs},
    commands::objects,
};
use quarry_client::{Key, Listed};
use quarry_tools_common::{
    exit::{Code, Failure, Format},
    stdout,
};
use quarry_wire::limits::{KEY_BYTES_MAX, KEYS_PER_CALL_MAX};
use serde_json::{Value, json};

pub(crate) async fn ls(args: ListArgs, format: Format) -> Result<(), Failure> {
    let prefix = args.prefix.as_deref().map_or(Ok(Vec::new()), |prefix| args.form.bytes(prefix))?;
    let mut after = args.after.as_deref().map(|key| args.form.read(key)).transpose()?;
    let (client, namespace) = match in_namespace(&args.namespace, DeadlineScope::Series).await? {
        Opened::Values(client, namespace) => (client, namespace),
        Opened::Objects(opened) => return objects::ls(opened, &args, &prefix, after, format).await,
    };
    let mut printer = Printer::new(&args, format);
    while printer.left > 0 {
        let page = namespace.list(&prefix, after.as_ref(), printer.left.min(KEYS_PER_CALL_MAX)).await?;
        let folder = |key: &Key| if printer.is_by_folder() { folder_of(key, prefix.len()) } else { None };
        let mut rows = Vec::new();
        for entry in &page.entries {
            match folder(&entry.key) {
                Some(folder) if matches!(rows.last(), Some(Row::Folder(last)) if *last == folder) => {}
                Some(folder) => rows.push(Row::Folder(folder)),
                None => {
                    let key = entry.key.clone();
                    let bytes = entry.payload_bytes;
                    let modified = std::time::UNIX_EPOCH
                        .checked_add(std::time::Duration::from_millis(entry.version.clock.wall_ms()));
                    rows.push(Row::Key { key, bytes, modified, row: row(&args, entry, format) });
                }
            }
        }
        // If the reply ends within a subfolder, the next call skips the rest of it, because it has its row already.
        after = page.after.map(|end| match rows.last() {
            Some(Row::Folder(last)) if end.as_bytes().starts_with(last.as_bytes()) => last_key_in(last),
            _ => end,
        });
        if !printer.page(rows)? || after.is_none() {
            break;
        }
    }
    close(client).await;
    printer.total()
}

/// `key` up to and including its first slash after the prefix.
fn folder_of(key: &Key, prefix_bytes: usize) -> Option<Key> {
    let slash = key.as_bytes().iter().skip(prefix_bytes).position(|byte| *byte == b'/')?;
    Key::new(&key.as_bytes()[..=prefix_bytes + slash]).ok()
}

/// The greatest possible key that begins with `folder`.
fn last_key_in(folder: &Key) -> Key {
    let mut bytes = folder.as_bytes().to_vec();
    bytes.resize(KEY_BYTES_MAX, u8::MAX);
    Key::new(bytes).expect("it has the length of the longest key")
}

fn row(args: &ListArgs, entry: &Listed, format: Format) -> String {
    let Listed { key, version, payload_bytes, payload_crc, copies } = entry;
    match format {
        Format::Json => args
            .form
            .json(
                key,
                json!({
                    "version": version.to_string(),
                    "bytes": payload_bytes,
                    "crc32c": format!("{payload_crc:08x}"),
                    "copies": copies,
                }),
            )
            .to_string(),
        Format::Text if args.long => {
            format!("{payload_bytes:>10}  {payload_crc:08x}  {copies}  {version}  {}", args.form.text(key))
        }
        Format::Text => args.form.text(key),
    }
}

/// Prints `run`, the number of leading keys that exist, and fails if a key is missing.
pub(crate) async fn exists(args: ExistsArgs, format: Format) -> Result<(), Failure> {
    let keys = args.form.read_all(&args.keys)?;
    let (client, run) = match in_namespace(&args.namespace, DeadlineScope::One).await? {
        Opened::Values(client, namespace) => (client, namespace.exists_many(&keys).await.map_err(Failure::from)),
        Opened::Objects((client, objects)) => (client, objects::exists(&objects, &keys).await),
    };
    close(client).await;
    let run = run?;
    let of = keys.len();
    let next = keys.get(run);
    stdout::line(match format {
        Format::Json => {
            json!({ "run": run, "of": of, "first_missing": next.map(|key| named(&args.form, key)) }).to_string()
        }
        Format::Text => run.to_string(),
    })?;
    match next {
        None => Ok(()),
        Some(key) => Err(Failure::new(
            Code::NotFound,
            format!("there is no key {}, number {} of {of}", args.form.text(key), run + 1),
        )),
    }
}

fn named(form: &KeyForm, key: &Key) -> Value {
    form.json(key, json!({}))
}

//! `stat`, `ls`, `exists` and `persist` on objects: the commands that move no bytes through this process.

use crate::{
    cli::{KeyForm, ListArgs, PersistArgs},
    commands::{
        objects::{
            list_all,
            listing::{Listing, left_out_failure, wants_notice, with_notice},
            location::url,
            modified_text, parse_key, printable, stat_json, state_name, warn,
        },
        values::{
            DeadlineScope, close, connect_with_timeout, folder,
            folder::Printer,
            tally::{Tally, error_field, missing},
        },
    },
};
use futures::{Stream, StreamExt as _, stream};
use quarry_client::{Checkpoint, Client, Key, ObjectError, ObjectKey, ObjectStat, Objects, Options, UploadState};
use quarry_tools_common::{
    exit::{Code, Failure, Format},
    output::plural,
    stderr, stdout,
};
use serde_json::{Value, json};
use std::{os::unix::ffi::OsStrExt as _, pin::pin};

/// The most calls at once.
pub(super) const CALLS_MAX: usize = 32;

/// The result for one key, as JSON fields and as text.
pub(super) type Row = Result<(Value, String), Failure>;

pub(crate) async fn stat(
    (client, objects): (Client, Objects),
    form: &KeyForm,
    keys: &[Key],
    format: Format,
) -> Result<(), Failure> {
    let row = async |key: &Key| {
        let stat = objects.stat(key.as_bytes()).await?.ok_or_else(|| missing(&form.text(key)))?;
        Ok((stat_json(&stat), stat_text(&form.text(key), &stat)))
    };
    let result = report(form, keys, stream::iter(keys).map(&row).buffered(CALLS_MAX), format).await;
    close(client).await;
    result
}

fn stat_text(name: &str, stat: &ObjectStat) -> String {
    let mut state = state_name(stat).to_owned();
    if stat.state == Some(UploadState::Uploading) {
        state += &format!(", {} of {} bytes", stat.uploaded_bytes, stat.length);
    }
    let fields = [
        ("version", stat.version.map(|version| version.to_string())),
        ("bytes", Some(stat.length.to_string())),
        ("crc32c", stat.checksum.map(|checksum| format!("{checksum:08x}"))),
        ("state", Some(state)),
        ("detail", Some(stat.detail.clone()).filter(|detail| !detail.is_empty())),
        ("type", stat.content_type.clone()),
        ("etag", stat.etag.clone()),
        ("hold", stat.hold_left.map(|left| format!("{} left", humantime::format_duration(left)))),
        ("copies", Some(if stat.cached { format!("{} wanted", stat.copies) } else { "none in journals".to_owned() })),
        ("modified", modified_text(stat)),
    ];
    let pairs = stat.metadata.iter().map(|(name, value)| ("metadata", Some(format!("{name}={value}"))));
    let lines = fields
        .into_iter()
        .chain(pairs)
        .filter_map(|(field, text)| Some(format!("\n  {field:<8} {}", printable(&text?))));
    lines.fold(name.to_owned(), |text, line| text + &line)
}

pub(crate) async fn persist(args: PersistArgs, format: Format) -> Result<(), Failure> {
    let form = KeyForm::default();
    let connect = &args.namespace.connect;
    let named = form.read_all(&args.keys)?;
    // The timeout is for the uploads. An unreachable cluster fails as soon as in other commands.
    let call_timeout = connect.timeout.min(Options::default().timeout);
    let client = connect_with_timeout(connect, call_timeout, DeadlineScope::Series).await?;
    let objects = client.objects(&args.namespace.namespace).await?;
    let keys = match &args.prefix {
        None => named,
        Some(prefix) => list_all(&objects, prefix.as_bytes()).await?.into_iter().map(|it| it.key.into()).collect(),
    };
    if keys.is_empty() {
        let prefix = args.prefix.unwrap_or_default();
        return Err(Failure::new(Code::NotFound, format!("no object's key begins with {prefix:?}")));
    }
    let parsed: Vec<_> = keys.iter().map(|key| parse_key(key.as_bytes())).collect();
    let valid: Vec<ObjectKey> = parsed.iter().flatten().cloned().collect();
    let mut results = objects.persist(&valid, connect.timeout).await.into_iter();
    close(client).await;
    let rows = parsed.into_iter().map(|key| {
        let key = key?;
        let result = results.next().expect("persist has a result for each key");
        let stat = result.map_err(|error| persist_failure(&objects, error))?;
        Ok((stat_json(&stat), format!("{key}: {}", state_name(&stat))))
    });
    report(&form, &keys, stream::iter(rows), format).await
}

/// Names the command that uploads a skipped step.
fn persist_failure(objects: &Objects, error: ObjectError) -> Failure {
    if let ObjectError::NotUploaded { stat } = &error
        && stat.state == Some(UploadState::Never)
        && objects.policy().origin.is_some()
    {
        let key = stat.key.as_str();
        let mut folders = key.rmatch_indices('/').map(|(slash, _)| &key[..slash]);
        if let Some((folder, step)) = folders.find_map(|folder| Some((folder, Checkpoint::step_of(folder)?))) {
            let run = url(&objects.info().name, folder.rsplit_once('/').map_or("", |(run, _)| run).as_bytes());
            let hint = format!("quarry checkpoint persist {run} {step} uploads a step that its save has skipped");
            return Failure::from(error).hint(printable(&hint));
        }
    }
    error.into()
}

/// Prints one row per key.
pub(super) async fn report(
    form: &KeyForm,
    keys: &[Key],
    rows: impl Stream<Item = Row>,
    format: Format,
) -> Result<(), Failure> {
    let mut rows = pin!(stream::iter(keys).zip(rows));
    let mut tally = Tally::default();
    while let Some((key, row)) = rows.next().await {
        let name = form.text(key);
        stdout::line(match (&row, format) {
            (Ok((fields, _)), Format::Json) => form.json(key, fields.clone()).to_string(),
            (Ok((_, text)), Format::Text) => text.clone(),
            (Err(failure), Format::Json) => {
                let mut row = error_field(failure);
                if failure.code == Code::NotFound {
                    row["state"] = "not_found".into();
                }
                form.json(key, row).to_string()
            }
            (Err(failure), Format::Text) => format!("{name}: {}", printable(&failure.to_string())),
        })?;
        match row {
            Ok(_) => tally.record_success(),
            Err(failure) => tally.record_failure(name, failure),
        }
    }
    tally.end()
}

/// Counts the leading keys that exist.
pub(crate) async fn exists(objects: &Objects, keys: &[Key]) -> Result<usize, Failure> {
    let mut stats = stream::iter(keys).map(|key| objects.stat(key.as_bytes())).buffered(CALLS_MAX);
    let mut run = 0;
    while let Some(stat) = stats.next().await {
        match stat {
            Ok(Some(_)) => run += 1,
            Ok(None) | Err(ObjectError::InvalidKey(_)) => break,
            Err(error) => return Err(error.into()),
        }
    }
    Ok(run)
}

pub(crate) async fn ls(
    (client, objects): (Client, Objects),
    args: &ListArgs,
    prefix: &[u8],
    after: Option<Key>,
    format: Format,
) -> Result<(), Failure> {
    if prefix.starts_with(b"quarry://") {
        return Err(Failure::usage("with --namespace, ls takes the start of a key, not a URL"));
    }
    let after = after.map(|key| parse_key(key.as_bytes())).transpose();
    let after = after.map_err(|failure| failure.about(|why| format!("--after: {why}")))?;
    let mut printer = Printer::new(args, format);
    let notifies = wants_notice(&objects, args.cluster_only, format);
    let mut listing = Listing::new(&objects, prefix, after, args.cluster_only);
    listing.is_by_folder = printer.is_by_folder();
    let mut left_out = 0_usize;
    while let Some(page) = with_notice(notifies, Box::pin(listing.next(printer.left))).await? {
        let row = |stat: &ObjectStat| folder::Row::Key {
            key: stat.key.clone().into(),
            bytes: stat.length,
            modified: stat.modified,
            row: list_row(args, stat, format),
        };
        let folders = page.folders.iter().filter_map(|name| Key::new(name).ok()).map(folder::Row::Folder);
        if !printer.page(page.entries.iter().map(row).chain(folders).collect())? {
            break;
        }
        // The other forms print each object's state.
        if format == Format::Text && !args.long {
            for stat in page.entries.iter().filter(|stat| stat.state == Some(UploadState::Expired)) {
                warn(
                    &format!("{} has expired: its bytes are gone, and its key stays until a delete", stat.key),
                    format,
                );
            }
        }
        left_out += page.left_out.len();
        for object in &page.left_out {
            stderr::line(match format {
                Format::Json => json!({ "left_out": object.name, "why": object.why }).to_string(),
                Format::Text => format!("{}: {}", printable(&object.name), left_out_failure(object)),
            });
        }
    }
    close(client).await;
    match listing.origin_failure {
        Some(failure) => Err(failure),
        None if left_out > 0 => Err(Failure::error(format!("{} of the origin left out", plural(left_out, "object")))),
        None => printer.total(),
    }
}

fn list_row(args: &ListArgs, stat: &ObjectStat, format: Format) -> String {
    let key = stat.key.clone().into();
    match format {
        Format::Json => args.form.json(&key, stat_json(stat)).to_string(),
        Format::Text if args.long => {
            let checksum = stat.checksum.map_or_else(|| "-".to_owned(), |checksum| format!("{checksum:08x}"));
            let version = stat.version.map_or_else(|| "-".to_owned(), |version| version.to_string());
            let state = state_name(stat);
            let key = args.form.text(&key);
            format!("{:>13}  {checksum:<8}  {state:<9}  {version:<48}  {key}", stat.length)
        }
        Format::Text => args.form.text(&key),
    }
}

//! `multipart ls` and `multipart abort`: list or abort the open multipart uploads of a namespace.

use crate::{
    cli::{InNamespace, KeyForm, MultipartCommand},
    commands::{
        objects::{
            LIST_PAGE,
            metadata::{CALLS_MAX, Row, report},
        },
        values::{DeadlineScope, close, connect},
    },
};
use futures::{StreamExt as _, stream};
use quarry_client::{Client, Key, MultipartStat, Objects};
use quarry_tools_common::{
    exit::{Code, Failure, Format},
    output::plural,
};
use quarry_wire::units::millis;
use serde_json::{Value, json};
use std::{ffi::OsString, os::unix::ffi::OsStrExt as _};

/// These commands never print keys in hexadecimal.
const KEYS_AS_TEXT: KeyForm = KeyForm { key_hex: false };

pub(crate) async fn multipart(command: MultipartCommand, format: Format) -> Result<(), Failure> {
    match command {
        MultipartCommand::Ls { prefix, namespace } => {
            let (client, _, uploads) = list(&namespace, prefix).await?;
            close(client).await;
            let rows = uploads.iter().map(|upload| Ok(describe(upload)));
            report(&KEYS_AS_TEXT, &keys(&uploads), stream::iter(rows), format).await
        }
        MultipartCommand::Abort { key, prefix, upload: wanted_version, older_than, namespace } => {
            let (client, objects, mut uploads) = list(&namespace, key.clone().or(prefix)).await?;
            // Each given option narrows the choice. `--upload` names one upload by its version.
            uploads.retain(|it| {
                key.as_ref().is_none_or(|key| key.as_bytes() == it.key.as_str().as_bytes())
                    && wanted_version.as_ref().is_none_or(|version| *version == it.version.to_string())
                    && older_than.is_none_or(|age| it.began.elapsed().is_ok_and(|elapsed| elapsed > age))
            });
            let rows = stream::iter(&uploads).map(|upload| abort(&objects, upload)).buffered(CALLS_MAX);
            let result = match key {
                Some(key) if uploads.is_empty() => {
                    Err(Failure::new(Code::NotFound, format!("{} has no such open upload", key.display())))
                }
                _ => report(&KEYS_AS_TEXT, &keys(&uploads), rows, format).await,
            };
            close(client).await;
            result
        }
    }
}

/// Connects, and lists all open uploads whose keys begin with `prefix`.
async fn list(
    namespace: &InNamespace,
    prefix: Option<OsString>,
) -> Result<(Client, Objects, Vec<MultipartStat>), Failure> {
    // With `Series`, `--timeout` applies to each call, and not to the whole command.
    let client = connect(&namespace.connect, DeadlineScope::Series).await?;
    let objects = client.objects(&namespace.namespace).await?;
    let prefix = prefix.unwrap_or_default();
    let mut uploads = Vec::<MultipartStat>::new();
    loop {
        let after = uploads.last().map(|last| (&last.key, Some(last.version)));
        let page = objects.list_multiparts(prefix.as_bytes(), after, LIST_PAGE).await?;
        uploads.extend(page.entries);
        if !page.more {
            return Ok((client, objects, uploads));
        }
    }
}

async fn abort(objects: &Objects, upload: &MultipartStat) -> Row {
    let MultipartStat { key, version, length, .. } = upload;
    let was_open = objects.multipart(key, *version)?.abort().await?;
    let text = format!("{key}: {version} {}", if was_open { "aborted" } else { "has ended" });
    Ok((json!({ "version": version.to_string(), "bytes": length, "aborted": was_open }), text))
}

fn describe(upload: &MultipartStat) -> (Value, String) {
    let MultipartStat { key, version, parts, length, .. } = upload;
    let began = humantime::format_rfc3339_seconds(upload.began).to_string();
    let text = format!("{key}: {version} began {began}, {} with {length} bytes", plural(*parts, "part"));
    let version = version.to_string();
    let expires_in_ms = millis(upload.expires_in);
    (
        json!({ "version": version, "began": began, "parts": parts, "bytes": length, "expires_in_ms": expires_in_ms }),
        text,
    )
}

fn keys(uploads: &[MultipartStat]) -> Vec<Key> {
    uploads.iter().map(|upload| upload.key.clone().into()).collect()
}

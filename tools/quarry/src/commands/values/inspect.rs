//! `ls` and `exists`: commands that read only metadata.

use super::{DeadlineScope, Opened, close, in_namespace, objects};
use crate::{
    cli::{ExistsArgs, KeyForm, ListArgs},
    exit::{Code, Failure, Format},
};
use quarry::stdout;
use quarry_client::{Key, Listed};
use quarry_wire::limits::KEYS_PER_CALL_MAX;
use serde_json::{Value, json};

pub(crate) async fn ls(args: ListArgs, format: Format) -> Result<(), Failure> {
    let prefix = args.prefix.as_deref().map_or(Ok(Vec::new()), |prefix| args.form.bytes(prefix))?;
    let mut after = args.after.as_deref().map(|key| args.form.read(key)).transpose()?;
    let mut left = args.limit.unwrap_or(usize::MAX);
    let (client, namespace) = match in_namespace(&args.namespace, DeadlineScope::Series).await? {
        Opened::Values(client, namespace) => (client, namespace),
        Opened::Objects(opened) => return objects::ls(opened, &args, &prefix, after, format).await,
    };
    while left > 0 {
        let page = namespace.list(&prefix, after.as_ref(), left.min(KEYS_PER_CALL_MAX)).await?;
        left -= page.entries.len().min(left);
        let mut text = String::new();
        for entry in &page.entries {
            text.push_str(&row(&args, entry, format));
            text.push('\n');
        }
        // Stop if the reader has closed the pipe.
        if !stdout::part(text.as_bytes())? {
            break;
        }
        after = page.after;
        if after.is_none() {
            break;
        }
    }
    close(client).await;
    Ok(())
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

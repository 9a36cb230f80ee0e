//! The client commands: namespaces and values.

mod destination;
mod inspect;
mod interrupt;
mod progress;
mod read;
mod sources;
mod stat;
mod tally;
mod write;

pub(crate) use inspect::{exists, ls};
pub(crate) use read::{cat, get};
pub(crate) use stat::stat;
pub(crate) use write::put;

use crate::{
    cli::{ClassArg, Connect, InNamespace, NamespaceCommand, RmArgs},
    exit::{Failure, Format},
    output::table,
};
use quarry::{named::cluster, stderr, stdout::line};
use quarry_client::{Class, Client, Namespace, NamespaceInfo, NamespaceSpec, Options};
use serde_json::{Value, json};
use std::time::Duration;
use tally::{Tally, missing, of_row};
use tokio::time::Instant;

/// Whether `--timeout` applies to the whole command or to each operation of a series.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum DeadlineScope {
    One,
    Series,
}

impl DeadlineScope {
    /// The scope for a command on `count` keys or files.
    const fn of(count: usize) -> Self {
        if count > 1 { Self::Series } else { Self::One }
    }
}

/// Connects to the cluster that a file or a URL names.
pub(crate) async fn connect(args: &Connect, scope: DeadlineScope) -> Result<Client, Failure> {
    let cluster = cluster(&args.cluster, args.credentials.as_deref())?;
    Ok(Client::connect(cluster, options(args.timeout, scope, Instant::now())).await?)
}

fn options(timeout: Duration, scope: DeadlineScope, now: Instant) -> Options {
    let until = (scope == DeadlineScope::One).then(|| now + timeout);
    Options { timeout, until, ..Options::default() }
}

async fn in_namespace(args: &InNamespace, scope: DeadlineScope) -> Result<(Client, Namespace), Failure> {
    let client = connect(&args.connect, scope).await?;
    let namespace = client.namespace(&args.namespace).await?;
    Ok((client, namespace))
}

/// Closes the client. The work is already done, so an error is printed but does not fail the command.
async fn close(client: Client) {
    if let Err(error) = client.close().await {
        stderr::line(format_args!("quarry: {error}"));
    }
}

pub(crate) async fn namespace(command: NamespaceCommand, format: Format) -> Result<(), Failure> {
    match command {
        NamespaceCommand::Create { name, class, copies, least, quota, connect: to } => {
            let client = connect(&to, DeadlineScope::One).await?;
            let class = match class {
                ClassArg::Cache => Class::Cache,
                ClassArg::Durable => Class::Durable,
            };
            let small = |number: u32| u8::try_from(number).expect("the parser allows 1 to 3");
            let least = least.map(small);
            let spec = NamespaceSpec { name, class, copies: small(copies), least, quota_bytes: quota };
            let created = client.create_namespace(spec).await?;
            match format {
                Format::Json => line(of_namespace(created.info()))?,
                Format::Text => line(format_args!("made {} {:?}", created.info().id, created.info().name))?,
            }
            close(client).await;
        }
        NamespaceCommand::List { connect: to } => {
            let client = connect(&to, DeadlineScope::One).await?;
            let all = client.list_namespaces().await?;
            match format {
                Format::Json => line(Value::from_iter(all.iter().map(of_namespace)))?,
                Format::Text => {
                    let mut shown = table(&["id", "name", "class", "copies", "least", "quota"]);
                    for it in &all {
                        let class = format!("{:?}", it.class).to_lowercase();
                        shown.add_row(vec![
                            it.id.to_string(),
                            it.name.clone(),
                            class,
                            it.copies.to_string(),
                            it.least.to_string(),
                            it.quota_bytes.map_or_else(|| "none".to_owned(), |bytes| format!("{bytes} B")),
                        ]);
                    }
                    line(&shown)?;
                }
            }
            close(client).await;
        }
    }
    Ok(())
}

fn of_namespace(it: &NamespaceInfo) -> Value {
    let class = format!("{:?}", it.class).to_lowercase();
    json!({ "id": it.id.0, "name": it.name, "class": class, "copies": it.copies, "least": it.least,
        "quota_bytes": it.quota_bytes })
}

pub(crate) async fn rm(args: RmArgs, format: Format) -> Result<(), Failure> {
    let keys = args.form.read_all(&args.keys)?;
    let (client, namespace) = in_namespace(&args.namespace, DeadlineScope::One).await?;
    let results = namespace.delete_many(&keys).await;
    close(client).await;
    let mut tally = Tally::default();
    for (key, result) in keys.iter().zip(results) {
        let name = args.form.text(key);
        let removed = result.map_err(Failure::from).and_then(|version| version.ok_or_else(|| missing(&name)));
        line(match (&removed, format) {
            (Ok(version), Format::Json) => args.form.json(key, json!({ "deleted": version.to_string() })).to_string(),
            (Ok(version), Format::Text) => format!("{name}: deleted {version}"),
            (Err(failure), Format::Json) => args.form.json(key, of_row(failure)).to_string(),
            (Err(failure), Format::Text) => format!("{name}: {failure}"),
        })?;
        match removed {
            Ok(_) => tally.record_success(),
            Err(failure) => tally.record_failure(name, failure),
        }
    }
    tally.end()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_single_operation_has_one_overall_deadline() {
        let (now, timeout) = (Instant::now(), Duration::from_secs(3));
        assert_eq!(options(timeout, DeadlineScope::of(1), now).until, Some(now + timeout));
        // With many files, each has its own deadline.
        assert_eq!(options(timeout, DeadlineScope::of(1_000), now).until, None);
        assert_eq!(options(timeout, DeadlineScope::Series, now).timeout, timeout);
    }
}

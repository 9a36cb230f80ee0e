//! The client commands for namespaces and values, and what those for objects share with them.

pub(super) mod destination;
pub(super) mod folder;
pub(super) mod inspect;
pub(super) mod interrupt;
pub(super) mod namespaces;
pub(super) mod progress;
pub(super) mod read;
pub(super) mod remove;
pub(super) mod sources;
pub(super) mod stat;
pub(super) mod tally;
pub(super) mod write;

pub(crate) use inspect::{exists, ls};
pub(crate) use namespaces::namespace;
pub(crate) use read::{cat, get};
pub(crate) use remove::rm;
pub(crate) use stat::stat;
pub(crate) use write::put;

use crate::cli::{Connect, InNamespace};
use quarry_client::{Class, Client, Locality, Namespace, Objects, Options};
use quarry_tools_common::{exit::Failure, named::cluster, stderr};
use std::time::Duration;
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
    connect_with_timeout(args, args.timeout, scope).await
}

pub(super) async fn connect_with_timeout(
    args: &Connect,
    timeout: Duration,
    scope: DeadlineScope,
) -> Result<Client, Failure> {
    let cluster = cluster(&args.cluster, args.credentials.as_deref())?;
    let locality = Locality::new(&args.client_host, &args.client_zone)?.or_environment()?;
    // The meta nodes' names are resolved before the command's deadline starts. With a dead name server, this DNS lookup
    // and that of the data nodes would otherwise use up the default timeout.
    let builder = Client::builder(cluster).resolve_names(timeout).await;
    Ok(builder.options(options(timeout, scope, Instant::now())).locality(locality).connect().await?)
}

fn options(timeout: Duration, scope: DeadlineScope, now: Instant) -> Options {
    let until = if scope == DeadlineScope::One { Some(now + timeout) } else { None };
    Options { timeout, until, ..Options::default() }
}

/// An open namespace and its client.
enum Opened {
    Values(Client, Namespace),
    Objects((Client, Objects)),
}

/// Opens a namespace of either kind. Only a durable one costs a further call, which asks whether it holds objects.
async fn in_namespace(args: &InNamespace, scope: DeadlineScope) -> Result<Opened, Failure> {
    let mut client = connect(&args.connect, scope).await?;
    // The connection has just fetched the names.
    let namespace = client.trusting_view().namespace(&args.namespace).await?;
    if namespace.info().class == Class::Cache || client.trusting_view().object_policy(&args.namespace).await?.is_none()
    {
        return Ok(Opened::Values(client, namespace));
    }
    if scope == DeadlineScope::One {
        // Reconnect, because this client's overall deadline would cut a long transfer short.
        close(client).await;
        client = connect(&args.connect, DeadlineScope::Series).await?;
    }
    let objects = client.trusting_view().objects(&args.namespace).await?;
    Ok(Opened::Objects((client, objects)))
}

/// Closes the client. The work is already done, so an error is printed but does not fail the command.
pub(super) async fn close(client: Client) {
    if let Err(error) = client.close().await {
        stderr::line(format_args!("quarry: {error}"));
    }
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

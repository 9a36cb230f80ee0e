//! Runs the subcommands of `quarry weights`, and prints their results.

use super::import::{Outcome, Receipt, Request, import};
use crate::{
    cli::WeightsCommand,
    commands::{
        objects::{location::Location, printable},
        values::{DeadlineScope, close, connect},
    },
};
use quarry_client::{
    Client,
    weights::{Rewind, VersionId, VersionInfo, Weights, WeightsError},
};
use quarry_tools_common::{
    exit::{Code, Failure, Format},
    machine,
    output::table,
    stdout::line,
};
use serde_json::{Value, json};
use std::time::{Duration, UNIX_EPOCH};

pub(crate) async fn run(command: WeightsCommand, format: Format) -> Result<(), Failure> {
    let (WeightsCommand::Import { model, .. }
    | WeightsCommand::Activate { model, .. }
    | WeightsCommand::Ls(model)
    | WeightsCommand::Rm(model)) = &command;
    let Location::Remote { namespace, path: name, .. } = Location::parse(&model.url)? else {
        return Err(Failure::usage("expected a model as quarry://NAMESPACE/MODEL"));
    };
    let client = connect(&model.connect, DeadlineScope::Series).await?;
    let work = async {
        let open = || client.weights(&namespace, &name);
        match &command {
            WeightsCommand::Ls(_) => ls(&client, &namespace, &name, format).await,
            WeightsCommand::Import { source, step, rewind, force, .. } => {
                let rewind = if *rewind { Rewind::Allow } else { Rewind::Refuse };
                let request = Request { step: *step, rewind, force: *force };
                let weights = open().await?;
                print_import(format, &import(&client.namespace(&namespace).await?, &weights, source, request).await?)
            }
            WeightsCommand::Activate { version, .. } => {
                let weights = open().await?;
                let id = find(&weights, version).await?;
                weights.activate(id).await?;
                print(format, json!({ "version": id.to_string() }), &format!("activated {id}"))
            }
            WeightsCommand::Rm(_) => {
                let weights = open().await?;
                Receipt::delete(&client.namespace(&namespace).await?, weights.name()).await?;
                weights.remove().await?;
                print(format, json!({ "model": name }), &format!("removed {name}"))
            }
        }
    };
    let result = Box::pin(work).await;
    close(client).await;
    result
}

fn print_import(format: Format, outcome: &Outcome) -> Result<(), Failure> {
    let (current, text) = match outcome {
        Outcome::Published(version) => (version, format!("published {}, {}", version.id, machine::size(version.bytes))),
        Outcome::Skipped { imported, current } => {
            (current, format!("already imported as {imported}; the current version stays {}", current.id))
        }
    };
    let mut json = version_json(current);
    json["published"] = matches!(outcome, Outcome::Published(_)).into();
    print(format, json, &text)
}

/// The version that a user means by an ID or a step.
async fn find(weights: &Weights, text: &str) -> Result<VersionId, Failure> {
    let Ok(step) = text.parse::<u64>() else { return Ok(text.parse()?) };
    let versions = weights.versions().await?;
    match Vec::from_iter(versions.iter().filter(|version| version.id.step() == step))[..] {
        [only] => Ok(only.id),
        [] => Err(Failure::new(Code::NotFound, format!("no kept version has step {step}"))
            .hint("quarry weights ls lists them")),
        _ => Err(Failure::usage(format!("several versions have step {step}"))
            .hint("name one as quarry weights ls prints it")),
    }
}

async fn ls(client: &Client, namespace: &str, name: &str, format: Format) -> Result<(), Failure> {
    let names = if name.is_empty() { client.models(namespace).await? } else { vec![name.to_owned()] };
    let mut versions = table(&["model", "version", "state", "size", "published", "servers"]);
    let mut servers = table(&["model", "server", "version", "error"]);
    let mut models = Vec::new();
    for name in names {
        let weights = client.weights(namespace, &name).await?;
        let following = weights.servers().await?;
        let mut listed = Vec::new();
        for (age, version) in weights.versions().await?.iter().rev().enumerate() {
            let state = match weights.check_whole(version).await {
                Ok(()) if age == 0 => "current",
                Ok(()) => "kept",
                Err(WeightsError::Lost { .. }) => "lost",
                Err(WeightsError::NotFound { .. }) => continue,
                Err(error) => return Err(error.into()),
            };
            let published = humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_millis(version.published_ms));
            let count = following.iter().filter(|server| server.version == Some(version.id)).count();
            let (id, size) = (version.id.to_string(), machine::size(version.bytes));
            versions.add_row([name.clone(), id, state.to_owned(), size, published.to_string(), count.to_string()]);
            let mut row = version_json(version);
            row["state"] = state.into();
            listed.push(row);
        }
        let mut reported = Vec::new();
        for server in following {
            let version = server.version.map(|id| id.to_string());
            reported.push(json!({ "name": server.name, "version": version, "error": server.error }));
            let version = version.unwrap_or_else(|| "none".to_owned());
            servers.add_row([name.clone(), printable(&server.name), version, printable(&server.error)]);
        }
        models.push(json!({ "model": weights.name(), "versions": listed, "servers": reported }));
    }

    if !name.is_empty() && versions.is_empty() && servers.is_empty() {
        return Err(WeightsError::NotFound { model: name.to_owned(), version: None }.into());
    }
    let text = if servers.is_empty() { versions.to_string() } else { format!("{versions}\n\n{servers}") };
    print(format, models.into(), &text)
}

fn version_json(version: &VersionInfo) -> Value {
    let VersionInfo { id, bytes, published_ms, .. } = version;
    json!({ "version": id.to_string(), "step": id.step(), "bytes": bytes, "published_ms": published_ms })
}

fn print(format: Format, json: Value, text: &str) -> Result<(), Failure> {
    Ok(if format == Format::Json { line(json) } else { line(text) }?)
}

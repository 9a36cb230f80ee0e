//! Runs the subcommands of `quarry weights`, and prints their results.

use super::{
    export::export,
    fit::Kind,
    import::{Outcome, Receipt, Request, import},
    ls::{ls, version_json},
};
use crate::{
    cli::WeightsCommand,
    commands::{
        objects::location::Location,
        values::{DeadlineScope, close, connect},
    },
};
use quarry_client::{
    Client,
    weights::{HeldVersion, Rewind, VersionId, Weights, WeightsError},
};
use quarry_tools_common::{
    exit::{Failure, Format},
    machine,
    stdout::line,
};
use serde_json::{Value, json};
use std::ffi::OsStr;

/// `name` may end with `@` and a version's name.
struct ModelUrl {
    namespace: String,
    name: String,
}

impl ModelUrl {
    fn parse(url: &OsStr) -> Result<Self, Failure> {
        match Location::parse(url)? {
            Location::Remote { namespace, path, .. } => Ok(Self { namespace, name: path }),
            Location::Standard | Location::Local(_) => {
                Err(Failure::usage("expected a model as quarry://NAMESPACE/MODEL"))
            }
        }
    }

    async fn open(&self, client: &Client) -> Result<Weights, Failure> {
        Ok(client.weights(&self.namespace, &self.name).await?)
    }

    /// For a command that changes the model, and must not seem to concern one version.
    async fn open_whole(&self, client: &Client) -> Result<Weights, Failure> {
        let weights = self.open(client).await?;
        match weights.follows() {
            Some(name) => Err(Failure::usage(format!("this command takes a whole model, so leave out @{name}"))),
            None => Ok(weights),
        }
    }
}

pub(crate) async fn run(command: WeightsCommand, format: Format) -> Result<(), Failure> {
    let (WeightsCommand::Import { model, .. }
    | WeightsCommand::Export { model, .. }
    | WeightsCommand::Activate { model, .. }
    | WeightsCommand::Tag { model, .. }
    | WeightsCommand::Untag { model, .. }
    | WeightsCommand::Cp { model, .. }
    | WeightsCommand::Ls(model)
    | WeightsCommand::Rm(model)) = &command;
    let url = ModelUrl::parse(&model.url)?;
    let client = connect(&model.connect, DeadlineScope::Series).await?;
    let result = Box::pin(execute(&client, &url, &command)).await;
    close(client).await;
    let (json, text) = result?;
    Ok(if format == Format::Json { line(json) } else { line(text) }?)
}

/// Returns the result as JSON and as text.
async fn execute(client: &Client, url: &ModelUrl, command: &WeightsCommand) -> Result<(Value, String), Failure> {
    let rewind_of = |is_allowed: &bool| if *is_allowed { Rewind::Allow } else { Rewind::Refuse };
    match command {
        WeightsCommand::Ls(_) => ls(client, &url.namespace, &url.name).await,
        WeightsCommand::Import { source, step, rewind, force, adapter, .. } => {
            let request = Request { step: *step, rewind: rewind_of(rewind), force: *force, is_adapter: *adapter };
            let (weights, namespace) = (url.open_whole(client).await?, client.namespace(&url.namespace).await?);
            Ok(describe_import(&import(client, &namespace, &weights, source, request).await?))
        }
        WeightsCommand::Export { folder, .. } => {
            let Location::Local(folder) = Location::parse(folder)? else {
                return Err(Failure::usage("an export needs a local folder").hint("quarry cp -r then uploads that"));
            };
            let held = url.open(client).await?.open_followed().await?;
            Box::pin(export(&held, &folder)).await?;
            Ok((version_json(held.info()), format!("exported {} to {}", held.info().id, folder.display())))
        }
        WeightsCommand::Cp { source, rewind, force, .. } => {
            let weights = url.open_whole(client).await?;
            let held = ModelUrl::parse(source)?.open(client).await?.open_followed().await?;
            if !force {
                check_successor(&weights, &held).await?;
            }
            let version = weights.copy(&held, rewind_of(rewind)).await.map_err(|error| match error {
                WeightsError::StepBehind { .. } => Failure::from(error).hint("pass --rewind"),
                WeightsError::Fenced { .. } => {
                    Failure::from(error).hint("another copy or a trainer has begun meanwhile")
                }
                error => error.into(),
            })?;
            let other = weights.versions().await?.pop().filter(|current| current.id != version.id);
            let remark = other.map(|current| format!("; the current version is {}", current.id)).unwrap_or_default();
            Ok((version_json(&version), format!("copied {}, {}{remark}", version.id, machine::size(version.bytes))))
        }
        WeightsCommand::Activate { version, .. } => {
            let weights = url.open_whole(client).await?;
            let id = find(&weights, version).await?;
            weights.activate(id).await?;
            Ok((json!({ "version": id.to_string() }), format!("activated {id}")))
        }
        WeightsCommand::Tag { version, tag, .. } => {
            let weights = url.open_whole(client).await?;
            let id = find(&weights, version).await?;
            weights.tag(id, tag).await?;
            Ok((json!({ "version": id.to_string(), "tag": tag }), format!("tagged {id} as {tag}")))
        }
        WeightsCommand::Untag { tag, .. } => {
            url.open_whole(client).await?.untag(tag).await?;
            Ok((json!({ "tag": tag }), format!("removed the tag {tag}")))
        }
        WeightsCommand::Rm(_) => {
            let weights = url.open_whole(client).await?;
            // With tags, the removal is refused.
            if weights.tags().await?.is_empty() {
                Receipt::delete(&client.namespace(&url.namespace).await?, weights.name()).await?;
            }
            weights.remove().await.map_err(|error| match error {
                WeightsError::Tagged { .. } => Failure::from(error).hint("quarry weights untag removes a tag"),
                error => error.into(),
            })?;
            Ok((json!({ "model": url.name }), format!("removed {}", url.name)))
        }
    }
}

fn describe_import(outcome: &Outcome) -> (Value, String) {
    let (current, text) = match outcome {
        Outcome::Published(version) => (version, format!("published {}, {}", version.id, machine::size(version.bytes))),
        Outcome::Skipped { imported, current } => {
            (current, format!("already imported as {imported}; the current version stays {}", current.id))
        }
    };
    let mut json = version_json(current);
    json["published"] = matches!(outcome, Outcome::Published(_)).into();
    (json, text)
}

/// Refuses a version that the servers of the model's current one could not take.
async fn check_successor(weights: &Weights, next: &HeldVersion) -> Result<(), Failure> {
    match weights.open_followed().await {
        // A version that the model keeps has been its current one.
        Ok(_) if weights.versions().await?.iter().any(|kept| kept.id == next.info().id) => Ok(()),
        Ok(current) => Kind::of(&current).check_successor(&Kind::of(next)),
        Err(WeightsError::NotFound { .. } | WeightsError::Lost { .. }) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

async fn find(weights: &Weights, name: &str) -> Result<VersionId, Failure> {
    let found = weights.find(&name.parse().map_err(WeightsError::from)?).await;
    Ok(found.map_err(|error| Failure::from(error).hint("quarry weights ls lists the kept versions"))?.id)
}

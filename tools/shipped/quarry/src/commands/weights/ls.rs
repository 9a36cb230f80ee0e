//! `quarry weights ls`: all that fills a quota, and the servers.

use crate::commands::objects::printable;
use quarry_client::{
    Client,
    weights::{LeftoverState, ServerInfo, ServerState, VersionInfo, Weights, WeightsError},
};
use quarry_tools_common::{exit::Failure, machine::size, output::table};
use serde_json::{Value, json};
use std::time::{Duration, UNIX_EPOCH};

/// The rows of both tables, and the same as JSON.
#[derive(Default)]
struct Listing {
    versions: Vec<[String; 7]>,
    servers: Vec<[String; 6]>,
    models: Vec<Value>,
}

/// Lists one model, or for an empty `name` the whole namespace.
pub(super) async fn ls(client: &Client, namespace: &str, name: &str) -> Result<(Value, String), Failure> {
    let mut listing = Listing::default();
    let mut other_bytes = 0;
    if name.is_empty() {
        let contents = client.weights_contents(namespace).await?;
        for name in &contents.models {
            listing.add(&client.weights(namespace, name).await?).await?;
        }
        other_bytes = contents.other_bytes;
    } else {
        let weights = client.weights(namespace, name).await?;
        listing.add(&weights).await?;
        if listing.versions.is_empty() && listing.servers.is_empty() {
            return Err(WeightsError::NotFound { model: weights.name().to_owned(), version: None }.into());
        }
    }

    let mut versions = table(&["model", "version", "state", "size", "published", "servers", "tags"]);
    let mut servers = table(&["model", "server", "version", "follows", "state", "error"]);
    let mut parts = vec![versions.add_rows(listing.versions).to_string()];
    if other_bytes > 0 {
        parts.push(format!("Other values of the namespace have {}.", size(other_bytes)));
    }
    if !listing.servers.is_empty() {
        parts.push(servers.add_rows(listing.servers).to_string());
    }
    Ok((listing.models.into(), parts.join("\n\n")))
}

impl Listing {
    async fn add(&mut self, weights: &Weights) -> Result<(), Failure> {
        let model = weights.name();
        let (live, silent, tags) = (weights.servers().await?, weights.silent_servers().await?, weights.tags().await?);
        let mut versions = Vec::new();
        for (age, version) in weights.versions().await?.iter().rev().enumerate() {
            let state = match weights.check_whole(version).await {
                Ok(()) if age == 0 => "current",
                Ok(()) => "kept",
                Err(WeightsError::Lost { .. }) => "lost",
                Err(WeightsError::NotFound { .. }) => continue,
                Err(error) => return Err(error.into()),
            };
            let published = humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_millis(version.published_ms));
            let count = live.iter().filter(|server| server.version == Some(version.id)).count();
            let tags = Vec::from_iter(tags.iter().filter(|(_, it)| it.id == version.id).map(|(tag, _)| tag.as_str()));
            let (id, tagged) = (version.id.to_string(), printable(&tags.join(",")));
            self.versions.push([
                model.into(),
                id,
                state.into(),
                size(version.bytes),
                published.to_string(),
                count.to_string(),
                tagged,
            ]);
            let mut row = version_json(version);
            (row["state"], row["tags"]) = (state.into(), tags.into());
            versions.push(row);
        }

        let mut leftovers = Vec::new();
        for leftover in weights.leftovers().await? {
            let state = match leftover.state {
                LeftoverState::Unfinished => "unfinished",
                LeftoverState::Held => "held",
                LeftoverState::Retired => "retired",
            };
            let (id, none) = (leftover.id.to_string(), String::new);
            leftovers.push(json!({ "version": id, "state": state, "bytes": leftover.bytes }));
            self.versions.push([model.into(), id, state.into(), size(leftover.bytes), none(), none(), none()]);
        }

        let [servers, silent] =
            [live, silent].map(|all| Value::from_iter(all.iter().map(|it| self.add_server(model, it))));
        self.models.push(json!({ "model": model, "versions": versions, "leftovers": leftovers, "servers": servers, "silent_servers": silent }));
        Ok(())
    }

    fn add_server(&mut self, model: &str, server: &ServerInfo) -> Value {
        let state = match server.state {
            ServerState::Lagging => "lagging",
            ServerState::Refusing => "refusing",
            ServerState::Silent => "silent",
            _ if server.version.is_none() => "starting",
            _ => "serving",
        };
        let (version, follows) =
            (server.version.map(|id| id.to_string()), server.follows.as_ref().map(ToString::to_string));
        let json = json!({ "name": server.name, "version": version, "follows": follows, "state": state, "error": server.error });
        let (version, follows) =
            (version.unwrap_or_else(|| "none".into()), follows.map_or_else(|| "current".into(), |it| format!("@{it}")));
        self.servers.push([
            model.into(),
            printable(&server.name),
            version,
            follows,
            state.into(),
            printable(&server.error),
        ]);
        json
    }
}

pub(super) fn version_json(version: &VersionInfo) -> Value {
    let VersionInfo { id, bytes, published_ms, .. } = version;
    json!({ "version": id.to_string(), "step": id.step(), "bytes": bytes, "published_ms": published_ms })
}

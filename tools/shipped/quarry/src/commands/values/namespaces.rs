//! `quarry namespace`: creates, lists, changes, clears and deletes namespaces.
//!
//! The cluster stores a namespace of objects as a `durable` one with an `ObjectPolicy`, which has its origin and upload
//! settings. `least` is the fewest copies with which a put succeeds, which `--min-copies` sets.

use super::{DeadlineScope, close, connect};
use crate::{
    cli::{ClassArg, Connect, NamespaceCommand, PolicyArgs, PurgeArgs, SetArgs},
    commands::objects::parse_origin,
};
use quarry_admin::{PROBE_TIMEOUT, status_all, usage};
use quarry_client::{
    CallError, Class, Client, NamespaceChange, NamespaceInfo, NamespaceSpec, ObjectError, ObjectPolicy, ObjectsSpec,
    Unuploaded,
};
use quarry_proto::v1;
use quarry_tools_common::{
    exit::{Failure, Format},
    named::cluster,
    output::table,
    stderr,
    stdout::line,
};
use quarry_wire::{certificate::Role, units::millis};
use serde_json::{Value, json};
use std::io::{self, IsTerminal as _};

/// What the commands print about a namespace.
struct Described {
    info: NamespaceInfo,
    /// This is `None` unless the namespace holds objects.
    policy: Option<ObjectPolicy>,
    /// Whether a put replaces an existing object.
    overwrites: bool,
    is_memory: bool,
}

pub(crate) async fn namespace(command: NamespaceCommand, format: Format) -> Result<(), Failure> {
    match command {
        NamespaceCommand::Create { name, class, copies, least, quota, policy, connect: to } => {
            let implied = if policy.origin.is_some() { ClassArg::Objects } else { ClassArg::Cache };
            let class = class.unwrap_or(implied);
            let to_u8 = |number: u32| u8::try_from(number).expect("the parser allows 1 to 3");
            let stored =
                if matches!(class, ClassArg::Cache | ClassArg::Memory) { Class::Cache } else { Class::Durable };
            let copies = to_u8(copies);
            let least = least.map(to_u8);
            let spec = NamespaceSpec { name, class: stored, copies, least, quota_bytes: quota };
            let objects = if class == ClassArg::Objects { Some(objects_spec(&spec, &policy)?) } else { None };
            if objects.is_none() && *policy != PolicyArgs::default() {
                let options = "--origin, --upload, --ttl, --upload-rate, --upload-parts, --overwrite and --revalidate";
                return Err(Failure::usage(format!("{options} need --class objects")));
            }
            let client = connect(&to, DeadlineScope::One).await?;
            let created = match objects {
                Some(spec) => {
                    let objects = client.create_objects(spec).await?;
                    Described {
                        info: objects.info().clone(),
                        policy: Some(objects.policy().clone()),
                        overwrites: objects.overwrites(),
                        is_memory: false,
                    }
                }
                None => {
                    let is_memory = class == ClassArg::Memory;
                    let created = if is_memory {
                        client.create_memory_namespace(spec).await
                    } else {
                        client.create_namespace(spec).await
                    };
                    Described { info: created?.info().clone(), policy: None, overwrites: false, is_memory }
                }
            };
            let Described { info: NamespaceInfo { id, name, .. }, policy, .. } = &created;
            match format {
                Format::Json => line(created.json())?,
                Format::Text if policy.is_none() => line(format_args!("made {id} {name:?}"))?,
                Format::Text => line(format_args!("made {id} {name:?}, origin {}", created.origin()))?,
            }
            close(client).await;
        }
        NamespaceCommand::List { connect: to } => {
            let client = connect(&to, DeadlineScope::One).await?;
            let all = list(&client).await?;
            let footprints = footprints(&to).await?;
            match format {
                Format::Json => line(Value::from_iter(all.iter().map(|it| it.json_with_usage(&footprints))))?,
                Format::Text if footprints.is_empty() => line(text(&all))?,
                Format::Text => line(format_args!("{}\n{}", text(&all), usage_text(&footprints)))?,
            }
            close(client).await;
        }
        NamespaceCommand::Set(args) => {
            let client = connect(&args.connect, DeadlineScope::One).await?;
            let info = client.set_namespace(&args.name, change(&args)).await?;
            match format {
                Format::Json => line(describe(&client, info).await?.json())?,
                Format::Text => line(format_args!("changed {} {:?}", info.id, info.name))?,
            }
            close(client).await;
        }
        NamespaceCommand::Clear(args) => {
            let unuploaded = confirm(&args, "drop all values or objects of").await?;
            let client = connect(&args.connect, DeadlineScope::Series).await?;
            let dropped = client.clear_namespace(&args.name, unuploaded).await?;
            match format {
                Format::Json => line(json!({ "name": args.name, "dropped": dropped }))?,
                Format::Text => line(format_args!("cleared {:?}, keys dropped: {dropped}", args.name))?,
            }
            close(client).await;
        }
        NamespaceCommand::Delete { purge: args, abandon_origin } => {
            let unuploaded = confirm(&args, "delete, with all its values or objects,").await?;
            let client = connect(&args.connect, DeadlineScope::One).await?;
            // Abandoning does not wait for the origin, which may then keep deleted objects and parts of unfinished
            // uploads.
            let id = match abandon_origin {
                true => client.abandon_namespace(&args.name, unuploaded).await?,
                false => client.delete_namespace(&args.name, unuploaded).await?,
            };
            match format {
                Format::Json => line(json!({ "id": id.0, "name": args.name, "deleted": true }))?,
                Format::Text => line(format_args!("deleted {id} {:?}", args.name))?,
            }
            close(client).await;
        }
    }
    Ok(())
}

/// Has the user confirm `action` by typing the namespace's name, unless `--yes` is given. Returns whether the action
/// drops objects that are not uploaded yet, or refuses to run while there are any.
async fn confirm(
    PurgeArgs { name, yes, drop_unuploaded, .. }: &PurgeArgs,
    action: &str,
) -> Result<Unuploaded, Failure> {
    if !yes {
        if !io::stdin().is_terminal() {
            return Err(Failure::usage(format!("--yes is required to {action} the namespace {name:?}")));
        }
        let loss = if *drop_unuploaded { " Objects that are not uploaded are lost." } else { "" };
        stderr::line(format_args!("This will {action} the namespace {name:?}.{loss} Type its name to go on:"));
        let answer = tokio::task::spawn_blocking(|| io::stdin().lines().next().transpose()).await;
        if answer.map_err(Failure::error)??.is_none_or(|answer| answer.trim() != name) {
            return Err(Failure::error("the answer is not the name of the namespace; nothing was changed"));
        }
    }
    Ok(if *drop_unuploaded { Unuploaded::Drop } else { Unuploaded::Refuse })
}

/// Collects the settings that the command line names. A limit has two levels of `Option`: an absent flag keeps the
/// limit, and the value `none` removes it.
fn change(args: &SetArgs) -> NamespaceChange {
    let change = set(NamespaceChange::new(), args.quota.map(|it| it.0), NamespaceChange::quota_bytes);
    let change = set(change, args.upload.map(Into::into), NamespaceChange::upload);
    let change = set(change, args.hold.map(|it| it.0), NamespaceChange::ttl);
    let change = set(change, args.upload_rate.map(|it| it.0), NamespaceChange::upload_rate);
    let change = set(change, args.upload_parts, NamespaceChange::upload_parts);
    let change = set(change, args.overwrite, NamespaceChange::overwrite);
    set(change, args.revalidate, NamespaceChange::revalidate_after)
}

/// Calls a builder's `setter` if the option was given.
fn set<B, T>(builder: B, value: Option<T>, setter: fn(B, T) -> B) -> B {
    match value {
        Some(value) => setter(builder, value),
        None => builder,
    }
}

/// Describes a new namespace of objects. Without `--origin`, its origin is an empty folder with the namespace's name.
fn objects_spec(base: &NamespaceSpec, policy: &PolicyArgs) -> Result<ObjectsSpec, Failure> {
    let spec = ObjectsSpec::new(&base.name).copies(base.copies);
    let spec = match policy.origin.as_deref() {
        Some(url) if url.trim().eq_ignore_ascii_case("none") => spec,
        Some(url) => spec.origin(parse_origin(url)?),
        None => spec.default_origin(format!("folder://{}", base.name).parse().map_err(|_| {
            Failure::usage(format!("{:?} cannot name a namespace and its origin folder", base.name))
                .hint("use ASCII letters, digits, '-', '_' and '.', and no dot at the end")
        })?),
    };
    let spec = set(spec, base.least, ObjectsSpec::min_copies);
    let spec = set(spec, base.quota_bytes, ObjectsSpec::quota_bytes);
    let spec = set(spec, policy.upload.map(Into::into), ObjectsSpec::upload);
    let spec = set(spec, policy.hold, ObjectsSpec::ttl);
    let spec = set(spec, policy.upload_rate, ObjectsSpec::upload_rate);
    let spec = set(spec, policy.upload_parts, ObjectsSpec::upload_parts);
    Ok(set(spec, policy.revalidate, ObjectsSpec::revalidate_after).overwrite(policy.overwrite))
}

async fn describe(client: &Client, info: NamespaceInfo) -> Result<Described, ObjectError> {
    let client = client.trusting_view();
    let policy = client.object_policy(&info.name).await?;
    let overwrites = policy.is_some() && client.objects(&info.name).await?.overwrites();
    let is_memory = client.namespace(&info.name).await?.is_memory();
    Ok(Described { info, policy, overwrites, is_memory })
}

async fn list(client: &Client) -> Result<Vec<Described>, Failure> {
    let mut all = Vec::new();
    for info in client.list_namespaces().await? {
        match describe(client, info).await {
            Ok(described) => all.push(described),
            // It was deleted since the listing.
            Err(ObjectError::Call(CallError::NamespaceDeleted { .. } | CallError::UnknownNamespace { .. })) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(all)
}

/// What each namespace occupies. The meta nodes tell only an administrator, so the result is empty for other clients.
async fn footprints(to: &Connect) -> Result<Vec<v1::Footprint>, Failure> {
    let cluster = cluster(&to.cluster, to.credentials.as_deref())?;
    let trust = cluster.trust().map_err(Failure::of)?;
    if trust.identity().is_some_and(|identity| !identity.is(Role::Admin)) {
        return Ok(Vec::new());
    }
    // One reply is enough, so a meta node that hangs gets little time, unless all are slow.
    let mut answers = status_all(&trust, &cluster.metas, PROBE_TIMEOUT.min(to.timeout)).await;
    if answers.iter().all(Result::is_err) {
        answers = status_all(&trust, &cluster.metas, to.timeout).await;
    }
    Ok(usage::footprints(answers.iter().flatten()).to_vec())
}

fn usage_text(footprints: &[v1::Footprint]) -> String {
    let mut shown = table(&Vec::from_iter(usage::COLUMNS.iter().map(|(heading, _)| *heading)));
    for footprint in footprints {
        shown.add_row(Vec::from_iter(usage::COLUMNS.iter().map(|(_, cell)| cell(footprint))));
    }
    shown.to_string()
}

/// The table has the column `origin` only if some namespace holds objects, and `overwrite` only if one has that
/// option.
fn text(all: &[Described]) -> String {
    let header = ["id", "name", "class", "copies", "min copies", "quota", "origin", "overwrite"];
    let mut columns = header.len();
    if all.iter().all(|it| !it.overwrites) {
        columns -= 1;
    }
    // Only a namespace of objects can overwrite, so `origin` is the last column by now.
    if all.iter().all(|it| it.policy.is_none()) {
        columns -= 1;
    }
    let mut shown = table(&header[..columns]);
    for described @ Described { info: it, policy, overwrites, .. } in all {
        let row = [
            it.id.to_string(),
            it.name.clone(),
            described.class(),
            it.copies.to_string(),
            it.least.to_string(),
            it.quota_bytes.map_or_else(|| "none".to_owned(), |bytes| format!("{bytes} B")),
            described.origin(),
            policy.as_ref().map_or("", |_| if *overwrites { "yes" } else { "no" }).to_owned(),
        ];
        shown.add_row(row[..columns].to_vec());
    }
    shown.to_string()
}

impl Described {
    fn class(&self) -> String {
        match self.policy {
            Some(_) => "objects".to_owned(),
            None if self.is_memory => "memory".to_owned(),
            None => format!("{:?}", self.info.class).to_lowercase(),
        }
    }

    fn origin(&self) -> String {
        let Some(policy) = &self.policy else { return String::new() };
        policy.origin.as_ref().map_or_else(|| "none".to_owned(), ToString::to_string)
    }

    fn json_with_usage(&self, footprints: &[v1::Footprint]) -> Value {
        let mut row = self.json();
        if let Some(footprint) = footprints.iter().find(|it| it.name == self.info.name) {
            row["usage"] = usage::json(footprint);
        }
        row
    }

    fn json(&self) -> Value {
        let Self { info: it, policy, overwrites, .. } = self;
        let mut row = json!({ "id": it.id.0, "name": it.name, "class": self.class(), "copies": it.copies,
            "least": it.least, "quota_bytes": it.quota_bytes });
        if let Some(policy) = policy {
            row["origin"] = policy.origin.as_ref().map(ToString::to_string).into();
            row["upload"] = format!("{:?}", policy.upload).to_lowercase().into();
            row["hold_ms"] = policy.hold.map(millis).into();
            row["upload_bytes_per_second"] = policy.upload_bytes_per_second.into();
            row["overwrite"] = (*overwrites).into();
            row["upload_parts"] = policy.upload_parts.into();
            row["revalidate_after_ms"] = millis(policy.revalidate_after).into();
        }
        row
    }
}

//! `namespace create` and `namespace list`.

use super::{DeadlineScope, close, connect, objects::parse_origin};
use crate::{
    cli::{ClassArg, NamespaceCommand, PolicyArgs},
    exit::{Failure, Format},
    output::table,
};
use quarry::stdout::line;
use quarry_client::{Class, Client, NamespaceInfo, NamespaceSpec, ObjectPolicy, ObjectsSpec};
use quarry_wire::units::millis;
use serde_json::{Value, json};

/// A namespace, with its policy if it holds objects.
struct Described(NamespaceInfo, Option<ObjectPolicy>);

pub(crate) async fn namespace(command: NamespaceCommand, format: Format) -> Result<(), Failure> {
    match command {
        NamespaceCommand::Create { name, class, copies, least, quota, policy, connect: to } => {
            let implied = if policy.origin.is_some() { ClassArg::Objects } else { ClassArg::Cache };
            let class = class.unwrap_or(implied);
            let small = |number: u32| u8::try_from(number).expect("the parser allows 1 to 3");
            let stored = if class == ClassArg::Cache { Class::Cache } else { Class::Durable };
            let (copies, least) = (small(copies), least.map(small));
            let spec = NamespaceSpec { name, class: stored, copies, least, quota_bytes: quota };
            let objects = (class == ClassArg::Objects).then(|| objects_spec(&spec, &policy)).transpose()?;
            if objects.is_none() && *policy != PolicyArgs::default() {
                let options = "--origin, --upload, --hold, --upload-rate, --upload-parts and --revalidate";
                return Err(Failure::usage(format!("{options} need --class objects")));
            }
            let client = connect(&to, DeadlineScope::One).await?;
            let created = match objects {
                Some(spec) => {
                    let objects = client.create_objects(spec).await?;
                    Described(objects.info().clone(), Some(objects.policy().clone()))
                }
                None => Described(client.create_namespace(spec).await?.info().clone(), None),
            };
            let Described(NamespaceInfo { id, name, .. }, policy) = &created;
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
            match format {
                Format::Json => line(Value::from_iter(all.iter().map(Described::json)))?,
                Format::Text => line(text(&all))?,
            }
            close(client).await;
        }
    }
    Ok(())
}

fn objects_spec(base: &NamespaceSpec, policy: &PolicyArgs) -> Result<ObjectsSpec, Failure> {
    fn set<T>(spec: ObjectsSpec, value: Option<T>, setter: fn(ObjectsSpec, T) -> ObjectsSpec) -> ObjectsSpec {
        value.into_iter().fold(spec, setter)
    }
    let origin = match policy.origin.as_deref() {
        Some(url) if url.trim().eq_ignore_ascii_case("none") => None,
        Some(url) => Some(parse_origin(url)?),
        None => Some(format!("folder://{}", base.name).parse().map_err(|_| {
            Failure::usage(format!("{:?} cannot name a namespace and its origin folder", base.name))
                .hint("use ASCII letters, digits, '-', '_' and '.', and no dot at the end")
        })?),
    };
    let spec = set(ObjectsSpec::new(&base.name).copies(base.copies), origin, ObjectsSpec::origin);
    let spec = set(spec, base.least, ObjectsSpec::least);
    let spec = set(spec, base.quota_bytes, ObjectsSpec::quota_bytes);
    let spec = set(spec, policy.upload.map(Into::into), ObjectsSpec::upload);
    let spec = set(spec, policy.hold, ObjectsSpec::hold);
    let spec = set(spec, policy.upload_rate, ObjectsSpec::upload_rate);
    let spec = set(spec, policy.upload_parts, ObjectsSpec::upload_parts);
    Ok(set(spec, policy.revalidate, ObjectsSpec::revalidate_after))
}

async fn list(client: &Client) -> Result<Vec<Described>, Failure> {
    let mut all = Vec::new();
    for info in client.list_namespaces().await? {
        let policy = if info.class == Class::Cache { None } else { client.object_policy(&info.name).await? };
        all.push(Described(info, policy));
    }
    Ok(all)
}

/// The table has the column `origin` only if some namespace holds objects.
fn text(all: &[Described]) -> String {
    let header = ["id", "name", "class", "copies", "least", "quota", "origin"];
    let columns = header.len() - usize::from(all.iter().all(|Described(_, policy)| policy.is_none()));
    let mut shown = table(&header[..columns]);
    for described @ Described(it, _) in all {
        let row = [
            it.id.to_string(),
            it.name.clone(),
            described.class(),
            it.copies.to_string(),
            it.least.to_string(),
            it.quota_bytes.map_or_else(|| "none".to_owned(), |bytes| format!("{bytes} B")),
            described.origin(),
        ];
        shown.add_row(row[..columns].to_vec());
    }
    shown.to_string()
}

impl Described {
    fn class(&self) -> String {
        if self.1.is_some() { "objects".to_owned() } else { format!("{:?}", self.0.class).to_lowercase() }
    }

    fn origin(&self) -> String {
        let Some(policy) = &self.1 else { return String::new() };
        policy.origin.as_ref().map_or_else(|| "none".to_owned(), ToString::to_string)
    }

    fn json(&self) -> Value {
        let Self(it, policy) = self;
        let mut row = json!({ "id": it.id.0, "name": it.name, "class": self.class(), "copies": it.copies,
            "least": it.least, "quota_bytes": it.quota_bytes });
        if let Some(policy) = policy {
            row["origin"] = policy.origin.as_ref().map(ToString::to_string).into();
            row["upload"] = format!("{:?}", policy.upload).to_lowercase().into();
            row["hold_ms"] = policy.hold.map(millis).into();
            row["upload_bytes_per_second"] = policy.upload_bytes_per_second.into();
            row["upload_parts"] = policy.upload_parts.into();
            row["revalidate_after_ms"] = millis(policy.revalidate_after).into();
        }
        row
    }
}

//! `stat`: the state, metadata and holders of values.

use super::{
    DeadlineScope, Opened, close, in_namespace,
    tally::{Tally, error_field, missing},
};
use crate::{cli::StatArgs, commands::objects};
use quarry_client::{Availability, Class, CopyStat, GetError, JournaledCopy, Key, Namespace, Stat, Status};
use quarry_tools_common::{
    exit::{Code, Failure, Format},
    stdout,
};
use quarry_wire::units::millis;
use serde_json::{Value, json};

/// Keys per call.
const PAGE: usize = 1000;

pub(crate) async fn stat(args: StatArgs, format: Format) -> Result<(), Failure> {
    let keys = args.form.read_all(&args.keys)?;
    let scope = DeadlineScope::of(keys.len().div_ceil(PAGE));
    let (client, namespace) = match in_namespace(&args.namespace, scope).await? {
        Opened::Values(client, namespace) => (client, namespace),
        Opened::Objects(opened) => return objects::stat(opened, &args.form, &keys, format).await,
    };
    let mut tally = Tally::default();
    'all: for keys in keys.chunks(PAGE) {
        for (key, result) in keys.iter().zip(describe(&namespace, keys).await) {
            let name = args.form.text(key);
            let result = result.map_err(Failure::from).and_then(|found| found.ok_or_else(|| missing(&name)));
            let shown = match (&result, format) {
                (Ok(found), Format::Json) => args.form.json(key, found.json()).to_string(),
                (Ok(found), Format::Text) => found.text(&name),
                (Err(failure), Format::Json) => {
                    let mut row = error_field(failure);
                    if failure.code == Code::NotFound {
                        row["state"] = "not_found".into();
                    }
                    args.form.json(key, row).to_string()
                }
                (Err(failure), Format::Text) if failure.code == Code::NotFound => {
                    format!("{name}: {failure} (not found)")
                }
                (Err(failure), Format::Text) => format!("{name}: {failure}"),
            };
            match result {
                Ok(_) => tally.record_success(),
                Err(failure) => tally.record_failure(name, failure),
            }
            if !stdout::part(format!("{shown}\n").as_bytes())? {
                break 'all;
            }
        }
    }
    close(client).await;
    tally.end()
}

/// One version of a value.
struct Description {
    stat: Stat,
    /// `None` for a cache value.
    durable: Option<Status>,
}

async fn describe(namespace: &Namespace, keys: &[Key]) -> Vec<Result<Option<Description>, GetError>> {
    let stats = namespace.stat_many(keys).await.into_iter();
    if namespace.info().class == Class::Cache {
        return stats.map(|stat| Ok(stat?.map(|stat| Description { stat, durable: None }))).collect();
    }
    stats
        .zip(namespace.status_many(keys).await)
        .map(|(stat, status)| Ok(Description::of_durable(stat?, status?)))
        .collect()
}

impl Description {
    /// Combines two replies. The later one, `status`, prevails if the key changed between them.
    fn of_durable(stat: Option<Stat>, status: Option<Status>) -> Option<Self> {
        let Status { version, payload_bytes, payload_crc, .. } = *status.as_ref()?;
        let copies = stat.filter(|stat| stat.version == version).map(|stat| stat.copies).unwrap_or_default();
        Some(Self { stat: Stat { version, payload_bytes, payload_crc, copies }, durable: status })
    }

    /// The name of the state in JSON and in text.
    fn state(&self) -> (&'static str, &'static str) {
        match self.durable.as_ref().map(|status| status.availability) {
            None | Some(Availability::Present) => ("present", "present"),
            Some(Availability::Loading) => ("loading", "loading"),
            Some(Availability::Waiting) => ("waiting", "waiting for a holder"),
            Some(Availability::Lost) => ("lost", "lost"),
            Some(_) => ("unknown", "unknown"),
        }
    }

    fn json(&self) -> Value {
        let copy = |it: &CopyStat| {
            json!({
                "node": it.node.0,
                "region": it.region,
                "incarnation": it.incarnation.to_string(),
                "offset": it.offset,
            })
        };
        let mut row = json!({
            "state": self.state().0,
            "version": self.stat.version.to_string(),
            "bytes": self.stat.payload_bytes,
            "crc32c": format!("{:08x}", self.stat.payload_crc),
            "copies": self.stat.copies.iter().map(copy).collect::<Value>(),
        });
        if let Some(status) = &self.durable {
            let holder = |it: &JournaledCopy| json!({ "node": it.node.0, "available": it.available });
            row["copies_wanted"] = status.copies_wanted.into();
            row["journaled"] = status.journaled.iter().map(holder).collect();
            row["hold_left_ms"] = status.hold_left.map(millis).into();
        }
        row
    }

    fn text(&self, name: &str) -> String {
        let Stat { version, payload_bytes, payload_crc, copies } = &self.stat;
        let mut lines = vec![
            name.to_owned(),
            format!("version  {version}"),
            format!("bytes    {payload_bytes}"),
            format!("crc32c   {payload_crc:08x}"),
            format!("state    {}", self.state().1),
        ];
        if let Some(status) = &self.durable {
            lines.extend(status.hold_left.map(|left| format!("hold     {} left", humantime::format_duration(left))));
            lines.push(format!("holders  {} of {} wanted", status.journaled.len(), status.copies_wanted));
            for JournaledCopy { node, available, .. } in &status.journaled {
                lines.push(format!("journal  {node}, {}", if *available { "available" } else { "unavailable" }));
            }
        }
        for CopyStat { node, region, incarnation, offset } in copies {
            lines.push(format!("copy     {node}, region {region} (incarnation {incarnation}), at byte {offset}"));
        }
        lines.join("\n  ")
    }
}

//! The loop of `quarry top`: it samples the cluster every second, and prints the rates between the last two samples.

use super::{namespaces, processes::rows, reading::read, screen};
use crate::cli::TopArgs;
use quarry_admin as admin;
use quarry_admin::{ObjectCounts, durable};
use quarry_proto::v1;
use quarry_tools_common::{
    exit::{Failure, Format},
    machine::size,
    named::cluster,
    stdout::line,
};
use serde_json::{Value, json};
use std::time::Duration;
use tokio::time::sleep_until;

const REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// Clears the screen and goes to its first line.
const CLEAR: &str = "\u{1b}[2J\u{1b}[H";

pub(crate) async fn top(args: &TopArgs, format: Format) -> Result<(), Failure> {
    let cluster = cluster(&args.cluster, args.credentials.as_deref())?;
    let trust = cluster.trust().map_err(Failure::of)?;
    let mut before = read(&trust, &cluster.metas).await?;
    loop {
        sleep_until(before.at + REFRESH_INTERVAL).await;
        let now = read(&trust, &cluster.metas).await?;
        let rows = rows(&before, &now);
        let namespaces = namespaces::rows(&before.namespaces, &now.namespaces, (now.at - before.at).as_secs_f64());
        match format {
            Format::Json => {
                let objects = now.objects.as_ref().ok().map(ObjectCounts::json);
                let durable: Value = now.durable.iter().map(durable::shard_json).collect();
                let usage: Value = now.footprints.iter().map(admin::usage::json).collect();
                line(json!({
                    "namespaces": namespaces, "usage": usage, "processes": rows, "durable": durable, "objects": objects,
                }))?;
            }
            Format::Text => {
                let tables = screen::tables(&namespaces, &now.footprints, &rows);
                line(format_args!("{}{tables}", if args.once { "" } else { CLEAR }))?;
                if !now.durable.is_empty() {
                    line(screen::paragraph(&durable_text(&now.durable)))?;
                }
                match now.objects.as_ref().map(ObjectCounts::text) {
                    Ok(Some(text)) => {
                        line(screen::paragraph(&format!("{text}, rate: {}/s", size(upload_rate(&rows)))))?
                    }
                    Ok(None) => {}
                    Err(error) => line(screen::paragraph(&format!("objects: {error}")))?,
                }
            }
        }
        admin::lag::warn(&now.unconfirmed_groups, format);
        if args.once {
            return Ok(());
        }
        before = now;
    }
}

/// The bytes per second that all data nodes upload.
#[expect(clippy::cast_possible_truncation, reason = "fractions of a byte are not shown")]
fn upload_rate(rows: &[Value]) -> u64 {
    rows.iter().filter_map(|row| row["uploaded_bytes_per_second"].as_f64()).sum::<f64>() as u64
}

fn durable_text(shards: &[v1::DurableStatus]) -> String {
    let sum = |of: fn(&v1::DurableStatus) -> u64| shards.iter().map(of).sum::<u64>();
    format!(
        "durable values: {}, under-replicated: {}, waiting: {}, lost: {}, orphans: {}",
        sum(|it| it.values),
        sum(|it| it.under_replicated),
        sum(|it| it.waiting),
        sum(|it| it.lost),
        sum(|it| it.orphans)
    )
}

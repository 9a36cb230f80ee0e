//! `raft-admin node forget-disk`: admits a data node that waits for a disk which is gone.
//!
//! A data node that starts on an empty folder is not admitted while the shards list pages in its journal, because its
//! disk may only be unmounted. This command gives those pages up, so that repair replaces them.

use crate::{ClusterArgs, cluster_status::ClusterStatus, report::print_if_new};
use clap::Args;
use quarry_proto::{
    refusal::Refusal,
    v1::{self, node_refused::Reason},
};
use quarry_tools_common::{
    exit::{Code, Failure, Format},
    output::plural,
    stdout::line,
};
use serde_json::json;
use std::{process::ExitCode, time::Duration};
use tokio::time::{Instant, sleep};

const POLL_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Args, Debug)]
pub(crate) struct ForgetDiskArgs {
    /// The data node. It must be running on its new, empty folder.
    node: u64,
    /// Accept the loss of durable values and orphans whose last copy is on the disk.
    #[arg(long)]
    force: bool,
    /// How long to wait for the node to join; --timeout applies to each request.
    #[arg(long, value_name = "SPAN", default_value = "30s", value_parser = humantime::parse_duration)]
    wait: Duration,
    #[command(flatten)]
    target: ClusterArgs,
}

pub(crate) async fn forget(args: &ForgetDiskArgs, format: Format) -> Result<ExitCode, Failure> {
    let &ForgetDiskArgs { node, force, wait, ref target } = args;
    let cluster = ClusterStatus::fetch(target).await?;
    let began = Instant::now();
    // `instance` identifies one process of the node. 0 selects the one that waits now, and the later requests name that
    // same process.
    let mut request = v1::ForgetDiskRequest { node, instance: 0, abandon_durable: force };
    let mut missing = v1::MissingDisk::default();
    let mut shown = String::new();
    loop {
        let progress = match cluster.durability.forget_disk(request).await {
            Ok(reply) if reply.done => break,
            Ok(reply) => {
                request.instance = reply.instance;
                missing = reply.missing.unwrap_or(missing);
                format!("node {node} is admitted, but has not reported its empty journal yet")
            }
            Err(error) if matches!(error.refusal(), Some(Refusal::NodeRefused(it)) if it.reason() == Reason::LastCopies) =>
            {
                let hint = "mount the disk and restart the node; if the disk is gone, --force loses these values";
                return Err(Failure::from(error).hint(hint));
            }
            Err(error) if error.is_transient() => error.to_string(),
            Err(error) => return Err(error.into()),
        };
        if began.elapsed() >= wait {
            let hint = "the node must run on its new folder; raft-admin health shows whether it waits";
            return Err(Failure::new(Code::Unavailable, progress).hint(hint));
        }
        print_if_new(&mut shown, progress);
        sleep(POLL_INTERVAL).await;
    }
    let v1::MissingDisk { pages, last } = missing;
    line(match format {
        Format::Json => json!({ "node": node, "pages": pages, "last_copies": last }).to_string(),
        Format::Text => format!(
            "node {node} runs on its new folder; the old disk held {}, including {}",
            plural(pages, "page"),
            plural(last, "last copy")
        ),
    })?;
    Ok(ExitCode::SUCCESS)
}

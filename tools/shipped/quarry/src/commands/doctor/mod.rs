//! `quarry doctor`: checks this machine and suggests fixes.
//!
//! Each check probes the real resource under a deadline, and a pure function evaluates the result. A failure means that
//! Quarry cannot work; a warning means reduced speed or safety.

mod as_client;
mod cards;
mod clock;
mod cluster;
mod disk;
mod fabric;
mod finding;
mod machine;
pub(crate) mod qualify;
mod reads;

use clap::Args;
use finding::{Finding, State};
use quarry_tools_common::{
    exit::{Failure, Format},
    stdout::line,
};
use serde_json::json;
use std::{
    net::{IpAddr, SocketAddr},
    path::{Path, PathBuf},
    time::Duration,
};

#[derive(Args, Debug)]
pub(crate) struct DoctorArgs {
    /// Also check every process of this cluster, and read from each data node: a cluster file, or quarry://host:port,host:port?uuid=..&root=..
    #[arg(long, value_name = "FILE|URL", env = "QUARRY_CLUSTER")]
    cluster: Option<String>,
    /// Credentials, instead of those that the cluster file names; an administrator's allow more checks.
    #[arg(long, value_name = "FILE", env = "QUARRY_CREDENTIALS")]
    credentials: Option<PathBuf>,
    /// The node's data folder; the check writes, syncs and removes a small file there.
    #[arg(long, value_name = "DIR", default_value = ".")]
    data_dir: PathBuf,
    /// A listen address to check; may be repeated.
    #[arg(long, value_name = "IP:PORT")]
    listen: Vec<SocketAddr>,
    /// The libfabric provider; detected by default.
    #[arg(long, value_name = "NAME")]
    provider: Option<String>,
    /// Local address for the libfabric round trip; defaults to 127.0.0.1, or to that of the first RDMA NIC.
    #[arg(long, value_name = "IP")]
    bind: Option<IpAddr>,
    /// Deadline of each check.
    #[arg(long, value_name = "SPAN", default_value = "5s", value_parser = quarry_tools_common::span::deadline)]
    timeout: Duration,
}

pub(crate) async fn run(args: &DoctorArgs, format: Format) -> Result<(), Failure> {
    let mut findings = Vec::new();
    let software = fabric::check(args.provider.as_deref(), args.bind, args.timeout, &mut findings).await;
    findings.extend(cards::check(Path::new("/sys")));
    machine::check(software, &mut findings);
    disk::check(&args.data_dir, &mut findings);
    clock::check(args.timeout, &mut findings).await;
    machine::check_ports(&args.listen, &mut findings);
    if let Some(named) = &args.cluster {
        cluster::check(named, args.credentials.as_deref(), args.timeout, &mut findings).await;
    }
    report(&findings, format)
}

/// Prints `findings`, and fails if one of them has.
fn report(findings: &[Finding], format: Format) -> Result<(), Failure> {
    let count = |state| findings.iter().filter(|it| it.state == state).count();
    let failed = count(State::Fail);
    let warned = count(State::Warn);
    match format {
        Format::Json => line(json!({ "findings": findings, "failed": failed, "warnings": warned }))?,
        Format::Text => {
            for finding in findings {
                line(finding)?;
            }
        }
    }
    if failed == 0 {
        return Ok(());
    }
    Err(Failure::error(format!("{failed} of {} checks failed", findings.len())).hint("each failed check lists a fix"))
}

//! `raft-admin certificate` and `raft-admin revocation`: list certificates, and publish revocations.

use crate::{
    ClusterArgs,
    revoked_credentials::{Nodes, Outcome},
};
use clap::Subcommand;
use comfy_table::{Table, presets};
use quarry_admin::{regions, revocations, revocations::List};
use quarry_tools_common::{
    exit::{Code, Failure, Format},
    named,
    stdout::line,
};
use serde_json::{Value, json};
use std::{path::PathBuf, process::ExitCode, time::Duration};

#[derive(Subcommand, Debug)]
pub(crate) enum CertificateCommand {
    /// List all certificates in the directory and whether they are revoked.
    List(ClusterArgs),
}

#[derive(Subcommand, Debug)]
pub(crate) enum RevocationCommand {
    /// Publish a revocation list created by `quarry keys revoke`. Safe to repeat. If the list revokes TLS credentials,
    /// the command also rotates all read keys, and succeeds only once every node refuses the credentials.
    Apply {
        /// The list.
        #[arg(value_name = "FILE")]
        list: PathBuf,
        /// Publish the list even if it revokes the credentials of a node of the cluster.
        #[arg(long)]
        force: bool,
        /// How long to wait for the nodes to refuse revoked credentials; --timeout applies to each request.
        #[arg(long, value_name = "SPAN", default_value = "10s", value_parser = humantime::parse_duration)]
        wait: Duration,
        #[command(flatten)]
        target: ClusterArgs,
    },
}

pub(crate) async fn certificate(command: CertificateCommand, format: Format) -> Result<ExitCode, Failure> {
    let CertificateCommand::List(target) = command;
    let (metas, trust) = crate::configured_metas(&target)?;
    let newest = regions::current(&trust, &metas, target.timeout, format).await?;
    let (certificates, number) = revocations::certificates(&newest);
    line(match format {
        Format::Json => {
            let rows = certificates.iter().map(|it| {
                let certificate = &it.certificate;
                json!({
                    "serial": certificate.serial.0,
                    "node": certificate.node.0,
                    "role": certificate.role.to_string(),
                    "key": certificate.key.to_string(),
                    "revoked": it.revoked,
                })
            });
            json!({ "certificates": rows.collect::<Value>(), "revocation_list": number }).to_string()
        }
        Format::Text => {
            let mut table = Table::new();
            table.load_style(presets::UTF8_FULL_CONDENSED).set_header(["serial", "node", "role", "key", "revoked"]);
            for it in &certificates {
                let certificate = &it.certificate;
                table.add_row([
                    certificate.serial.0.to_string(),
                    certificate.node.0.to_string(),
                    certificate.role.to_string(),
                    certificate.key.to_string(),
                    it.revoked.to_string(),
                ]);
            }
            format!("{table}\nrevocation list {number}")
        }
    })?;
    Ok(ExitCode::SUCCESS)
}

pub(crate) async fn revocation(command: RevocationCommand, format: Format) -> Result<ExitCode, Failure> {
    let RevocationCommand::Apply { list: path, force, wait, target } = command;
    let cluster = named::cluster(&target.cluster, target.credentials.as_deref())?;
    let trust = cluster.trust().map_err(Failure::of)?;
    let list = List::read(&path, cluster.uuid, cluster.root).map_err(Failure::of)?;
    let list = list.ok_or_else(|| Failure::new(Code::NotFound, format!("there is no file {}", path.display())))?;
    let before = regions::current(&trust, &cluster.metas, target.timeout, format).await?;
    let credentials = revocations::of_credentials(&before, &list.signed.statement);
    let added = &credentials - &revocations::of_credentials(&before, &revocations::published(&before));
    let nodes = Nodes { trust: &trust, metas: &cluster.metas, timeout: target.timeout };
    nodes.check(cluster.uuid, &added, force).await?;
    let reply = revocations::apply(&trust, &cluster.metas, &list.signed, target.timeout).await?;
    let outcome = if credentials.is_empty() { Outcome::default() } else { nodes.enforce(&credentials, wait).await };
    let serials = list.signed.statement.serials.len();
    // The list is already applied, so a failure to query its effects is not an error.
    let newest = regions::newest(&trust, &cluster.metas, target.timeout).await.ok();
    let silenced = newest.as_ref().map(|it| revocations::silenced(it, &list.signed.statement)).unwrap_or_default();
    let unknown = newest.as_ref().map(|it| revocations::unknown(it, &list.signed.statement));
    let certificates = unknown.as_ref().map(|unknown| serials.saturating_sub(unknown.len() + credentials.len()));
    line(match format {
        Format::Json => json!({
            "number": reply.number,
            "serials": serials,
            "certificates": certificates,
            "unknown": unknown,
            "silenced": silenced,
            "credentials": credentials,
            "rotated": outcome.rotated,
            "problems": outcome.problems,
        })
        .to_string(),
        Format::Text => {
            let count = match certificates {
                Some(0) if !credentials.is_empty() => "no signing certificate is revoked".to_owned(),
                Some(1) => "1 certificate is revoked".to_owned(),
                Some(count) => format!("{count} certificates are revoked"),
                None => "raft-admin certificate list shows which certificates are revoked".to_owned(),
            };
            let mut text = format!("revocation list {} applied, {count}", reply.number);
            let unknown: Vec<String> = unknown.iter().flatten().map(u64::to_string).collect();
            if !unknown.is_empty() {
                let unknown = unknown.join(" ");
                text += &format!("\nserials of no known certificate: {unknown}; see raft-admin certificate list");
            }
            for node in &silenced {
                let hint = revocations::new_key_hint(*node);
                text += &format!(
                    "\ndata node {node} has no other certificate: its copies are dropped, and it takes no writes until it has another key ({hint})"
                );
            }
            if !credentials.is_empty() && outcome.problems.is_empty() {
                text += &format!("\n{}", outcome.text(credentials.len()));
            }
            text
        }
    })?;
    outcome.verdict().map(|()| ExitCode::SUCCESS)
}

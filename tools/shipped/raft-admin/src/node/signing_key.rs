//! `raft-admin node rotate-key`: has a data node load a new signing key, and names the certificates that can then be
//! revoked.

use crate::{ClusterArgs, region};
use quarry_admin::{
    regions,
    revocations::{self, Admitted},
};
use quarry_tools_common::{
    exit::{Failure, Format},
    output::plural,
    stdout::line,
};
use quarry_wire::{certificate::Role, ids::NodeId};
use serde_json::json;
use std::{process::ExitCode, time::Duration};

pub(super) async fn rotate_key(
    node: u64,
    why: &str,
    wait: Duration,
    target: &ClusterArgs,
    format: Format,
) -> Result<ExitCode, Failure> {
    let (metas, trust) = crate::configured_metas(target)?;
    let before = regions::newest(&trust, &metas, target.timeout).await?;
    let known = regions::Known::of(before);
    let address = &region::data_node(&known, node)?.address;
    let answer = regions::rotate_key(&trust, node, address, why, wait).await;
    let rotated = answer?;
    let newest = regions::newest(&trust, &metas, target.timeout).await?;
    let is_older = |it: &Admitted| {
        let certificate = it.certificate;
        !it.revoked
            && certificate.node == NodeId(node)
            && certificate.role == Role::DataNode
            && certificate.serial.0 != rotated.serial
    };
    let (certificates, _) = revocations::certificates(&newest);
    let older: Vec<u64> = certificates.iter().filter(|it| is_older(it)).map(|it| it.certificate.serial.0).collect();
    let revoke = older
        .iter()
        .fold("quarry keys revoke --root ROOT.KEY --list FILE".to_owned(), |line, it| format!("{line} {it}"));
    if !rotated.is_new() {
        let what = format!(
            "the key file of node {node} has no new key: the node signs with the known certificate {}",
            rotated.serial
        );
        let mut hint = format!("install a new node.key on the node: {}", revocations::new_key_hint(node));
        if !older.is_empty() {
            hint +=
                &format!("; if a restart or an earlier run has loaded your new key, only revoke the others: {revoke}");
        }
        return Err(Failure::error(what).hint(hint));
    }
    line(match format {
        Format::Json => {
            json!({ "node": node, "serial": rotated.serial, "resigned": rotated.resigned, "older": older }).to_string()
        }
        Format::Text => {
            let signs = format!(
                "node {node} signs with certificate {} and re-signed {}",
                rotated.serial,
                plural(rotated.resigned, "batch")
            );
            if older.is_empty() {
                signs
            } else {
                format!("{signs}; its older certificates are now unused; to revoke them: {revoke}")
            }
        }
    })?;
    Ok(ExitCode::SUCCESS)
}

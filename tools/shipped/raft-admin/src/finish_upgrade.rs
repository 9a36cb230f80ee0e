//! `raft-admin finish-upgrade`: makes the cluster enter the newest state version.
//!
//! The directory's leader enters the newest version that it knows, and refuses if a member cannot read that. A leader
//! that still runs the old release would thus report success, so this command compares the members first.

use crate::{ClusterArgs, configured_metas};
use quarry_admin as admin;
use quarry_meta::StateVersion;
use quarry_proto::v1;
use quarry_tools_common::{
    exit::{Failure, Format},
    stderr,
    stdout::line,
};
use serde_json::json;
use std::process::ExitCode;

const HINT: &str = "every node must be updated, and every meta node running";

pub(crate) async fn run(target: &ClusterArgs, format: Format) -> Result<ExitCode, Failure> {
    let (named, trust) = configured_metas(target)?;
    let (metas, answers) = admin::status_of_present(&trust, &named, admin::PROBE_TIMEOUT.min(target.timeout)).await;
    admin::check_permitted(&answers)?;
    let statuses: Vec<v1::StatusReply> = answers.into_iter().flatten().collect();
    if let Some(why) = mixed_releases(&statuses) {
        return Err(Failure::error(why).hint(HINT));
    }

    let explain = |error: admin::CallError| Failure::from(error).hint(HINT);
    let version = admin::finish_upgrade(&trust, &metas, target.timeout).await.map_err(explain)?;
    let newest = StateVersion::NEWEST.number();
    if version < u32::from(newest) {
        stderr::line(format_args!(
            "warning: the leader runs an older release than this program; for state version {newest}, {HINT}"
        ));
    }
    line(match format {
        Format::Json => json!({ "state_version": version }).to_string(),
        Format::Text => format!("the cluster has state version {version}"),
    })?;
    Ok(ExitCode::SUCCESS)
}

/// Describes a meta node that reads fewer state versions than another, if there is one.
fn mixed_releases(statuses: &[v1::StatusReply]) -> Option<String> {
    let newest = statuses.iter().max_by_key(|status| status.state_version_read)?;
    let older = statuses.iter().find(|status| status.state_version_read < newest.state_version_read)?;
    Some(format!(
        "meta node {} runs an older release than meta node {}, and cannot read state version {}",
        older.node, newest.node, newest.state_version_read
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_upgrade_cannot_finish_while_the_meta_nodes_read_different_versions() {
        let status = |node, state_version_read| v1::StatusReply { node, state_version_read, ..Default::default() };
        assert_eq!(mixed_releases(&[]), None);
        assert_eq!(mixed_releases(&[status(1, 10), status(2, 10)]), None);
        assert_eq!(
            mixed_releases(&[status(1, 10), status(2, 11), status(3, 10)]).unwrap(),
            "meta node 1 runs an older release than meta node 2, and cannot read state version 11"
        );
    }
}

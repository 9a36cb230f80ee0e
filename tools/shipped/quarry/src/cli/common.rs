//! The arguments that many subcommands of `quarry` share: the cluster, the namespace and the TTL.

use clap::Args;
use quarry_wire::limits::HOLD_MAX;
use std::path::PathBuf;

#[derive(Args, Debug)]
pub(crate) struct Connect {
    /// Cluster file, or quarry://host:port,host:port?uuid=..&root=..
    #[arg(long, value_name = "FILE|URL", env = "QUARRY_CLUSTER")]
    pub(crate) cluster: String,
    /// Credentials, instead of those that the cluster file names.
    #[arg(long, value_name = "FILE", env = "QUARRY_CREDENTIALS")]
    pub(crate) credentials: Option<PathBuf>,
    /// Deadline of the command, or of each of its operations if it works on many values. The first lookup in DNS
    /// may take as long again.
    #[arg(long, value_name = "SPAN", default_value = "10s", value_parser = quarry_tools_common::span::deadline)]
    pub(crate) timeout: std::time::Duration,
    /// Host of this client, as in labels.host of the data nodes; by default $QUARRY_HOST.
    #[arg(long, value_name = "LABEL", default_value = "", hide_default_value = true)]
    pub(crate) client_host: String,
    /// Zone of this client, as in labels.zone of the data nodes; by default $QUARRY_ZONE.
    #[arg(long, value_name = "LABEL", default_value = "", hide_default_value = true)]
    pub(crate) client_zone: String,
}

#[derive(Args, Debug)]
pub(crate) struct InNamespace {
    /// Namespace. Without this flag, a key may be quarry://NAMESPACE/KEY.
    #[arg(long, short, env = "QUARRY_NAMESPACE", default_value = "", hide_default_value = true)]
    pub(crate) namespace: String,
    #[command(flatten)]
    pub(crate) connect: Connect,
}

/// Parses and validates a TTL.
pub(super) fn hold(text: &str) -> Result<std::time::Duration, String> {
    let span = humantime::parse_duration(text).ok().filter(|span| span.as_millis() > 0 && *span <= HOLD_MAX);
    span.ok_or_else(|| "expected a duration from 1ms to 30d, such as 12h".to_owned())
}

//! The arguments of `raft-admin node`. The doc comments are the help texts.

use super::disk;
use crate::ClusterArgs;
use clap::{Args, Subcommand};
use std::time::Duration;

#[derive(Subcommand, Debug)]
pub(crate) enum NodeCommand {
    /// List the data nodes with their state and memory usage.
    List(ClusterArgs),
    /// Stop new grants on a data node and move its cache values to other nodes, where they stay readable. If those are
    /// full, the coldest values are evicted. Durable values stay in its journal, and those only in its disk tier stay there.
    Drain {
        /// The data node.
        node: u64,
        /// Return the node to service. Not possible after decommissioning.
        #[arg(long)]
        undo: bool,
        /// Show the progress, and wait at most this long until the node can be stopped. The drain continues afterwards;
        /// --timeout applies to each request.
        #[arg(long, value_name = "SPAN", conflicts_with = "undo", value_parser = humantime::parse_duration)]
        wait: Option<Duration>,
        #[command(flatten)]
        target: ClusterArgs,
    },
    /// Copy a data node's values to other nodes, then permanently take it out of service and drop its copies. If it has
    /// the last copy of cache values, drain it first or pass --yes. If its disk tier has any, pass --move-disk or --yes.
    /// Repeat the command to resume.
    Decommission(DecommissionArgs),
    /// Forget a data node that is dead or decommissioned. Its number is never used again.
    Forget {
        /// The data node.
        node: u64,
        /// Accept the loss of cache values that are only in its disk tier.
        #[arg(long)]
        yes: bool,
        /// Accept the loss of durable values and orphans whose last copy is on this node.
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        target: ClusterArgs,
    },
    /// Give up the disk of a data node that started on an empty folder and waits. The node keeps its number, and repair
    /// replaces its copies.
    ForgetDisk(disk::ForgetDiskArgs),
    /// Switch a data node to the key now in its key file (written by `quarry keys node --new-key`) and re-sign its
    /// data. On success, its older certificates can be revoked. Open grants can delay this by 30 s; repeat the command
    /// to resume. Fails if the file has no new key.
    RotateKey {
        /// The data node.
        node: u64,
        /// The reason, for the data node's log.
        #[arg(long, value_name = "TEXT", default_value = "")]
        why: String,
        /// Timeout of the rotation; --timeout applies to the other requests.
        #[arg(long, value_name = "SPAN", default_value = "60s", value_parser = humantime::parse_duration)]
        wait: Duration,
        #[command(flatten)]
        target: ClusterArgs,
    },
}

#[derive(Args, Debug)]
pub(crate) struct DecommissionArgs {
    /// The data node.
    pub(super) node: u64,
    /// Accept the loss of cache values whose last copy is on this node, as far as they cannot move. Without
    /// --move-disk, that includes all that are only in its disk tier.
    #[arg(long)]
    pub(super) yes: bool,
    /// Drain the node, and move the values of its disk tier to the other nodes' disks, within their write limits. They
    /// move only while this command runs.
    #[arg(long, conflicts_with = "force")]
    pub(super) move_disk: bool,
    /// Copy nothing, and accept the loss of all values whose last copy is on this node, durable ones too.
    #[arg(long)]
    pub(super) force: bool,
    /// How long to wait for the copying, which continues afterwards; --timeout applies to each request.
    #[arg(long, value_name = "SPAN", default_value = "1h", value_parser = humantime::parse_duration)]
    pub(super) wait: Duration,
    #[command(flatten)]
    pub(super) target: ClusterArgs,
}

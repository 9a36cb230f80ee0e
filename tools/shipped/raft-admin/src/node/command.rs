//! Dispatches the subcommands of `raft-admin node`.

use super::{
    args::NodeCommand,
    disk,
    list::list,
    removal::{decommission, forget},
    signing_key::rotate_key,
    standing::{print_standing, set_standing, standing_name, wait_for_drain},
};
use quarry_proto::v1;
use quarry_tools_common::exit::{Failure, Format};
use std::process::ExitCode;

pub(crate) async fn run(command: NodeCommand, format: Format) -> Result<ExitCode, Failure> {
    match command {
        NodeCommand::List(target) => list(&target, format).await,
        NodeCommand::Drain { node, undo, wait, target } => {
            let standing = if undo { v1::Standing::Serving } else { v1::Standing::Draining };
            let (metas, trust) = crate::current_metas(&target).await?;
            let request = v1::SetStandingRequest { node, standing: standing.into(), ..Default::default() };
            let reply = set_standing(&trust, &metas, request, &target).await?;
            match wait {
                Some(wait) => wait_for_drain(node, reply, wait, &target, format).await,
                None => print_standing(format, node, standing_name(standing), reply),
            }
        }
        NodeCommand::Decommission(args) => decommission(&args, format).await,
        NodeCommand::Forget { node, yes, force, target } => forget(node, yes, force, &target, format).await,
        NodeCommand::ForgetDisk(args) => disk::forget(&args, format).await,
        NodeCommand::RotateKey { node, why, wait, target } => rotate_key(node, &why, wait, &target, format).await,
    }
}

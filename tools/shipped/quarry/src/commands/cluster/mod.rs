//! `quarry cluster`: from a list of hosts to running nodes (decision 0082).
//!
//! `list` reads the list into `node`s and checks them. `files` makes a folder for each, and `install` puts one on its
//! host with the help of `systemd`. Both first collect all their `changes`, so a mistake or a dry run writes nothing.
//!
//! `kubernetes` fills the same `folder` for `pods` instead of hosts, and packs the keys into `manifests`.

mod address;
mod changes;
mod files;
mod folder;
mod install;
mod kubernetes;
mod list;
mod manifests;
mod node;
mod pods;
mod resize;
mod syntax;
mod systemd;
mod warnings;

use crate::cli::{ClusterCommand, FilesArgs};
use quarry_tools_common::exit::{Failure, Format};

pub(crate) async fn run(command: ClusterCommand, format: Format) -> Result<(), Failure> {
    match command {
        ClusterCommand::Files(args) => make_files(&args, format).await,
        ClusterCommand::Keys(args) => files::keys_only(&args).await,
        ClusterCommand::Install(args) => install::run(&args, format).await,
    }
}

async fn make_files(args: &FilesArgs, format: Format) -> Result<(), Failure> {
    if args.pods.kubernetes.is_some() {
        return kubernetes::run(args, format).await;
    }
    if let Some(option) = args.pods.first_option() {
        let hint = "for pods, use --kubernetes and no list; for hosts, put the nodes and their settings into the list";
        return Err(Failure::usage(format!("{option} works only with --kubernetes")).hint(hint));
    }
    let list = args.list.as_ref().expect("clap requires a list unless an option for pods is given");
    files::from_list(list, args, format).await
}

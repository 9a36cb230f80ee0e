//! `quarry cluster files` for hosts. The files that follow from the list are replaced only with `--update`.
//!
//! The *list* is the operator's TOML file of the nodes, their hosts and their settings.

use super::{
    address::Address,
    changes::IfDifferent,
    folder::{self, ClusterFolder, PODS_FILE, ROOT_KEY},
    list::List,
    node::{CLUSTER_FILE, Node, check_together, parse_number},
};
use crate::{
    cli::{ClusterKeysArgs, FilesArgs},
    commands::keys,
};
use quarry_tools_common::{
    exit::{Code, Failure, Format},
    member::Member,
    stdout::line,
};
use std::{fs, path::Path};

pub(super) async fn from_list(path: &Path, args: &FilesArgs, format: Format) -> Result<(), Failure> {
    let bytes = fs::read(path).map_err(|error| Failure::of_file(path, &error))?;
    let out = args.out.clone().unwrap_or_else(|| path.with_file_name(folder::DEFAULT_NAME));
    // Two commands at once would each generate a root key.
    let _lock = keys::lock_folder_of(path)?;
    if out.join(PODS_FILE).exists() {
        let what = format!("{} holds a cluster in Kubernetes", out.display());
        return Err(Failure::new(Code::Conflict, what).hint("use --kubernetes instead of a list, or another --out"));
    }
    let plan = folder::read_plan(&out)?;
    let default_shards = plan.as_ref().map_or(1, |plan| plan.shards);
    let list = List::parse(&bytes, path, default_shards).map_err(Failure::error)?;
    folder::check_shards(plan.as_ref(), list.shards, args.update)?;

    let mut folder = ClusterFolder::open(&out, args.root.as_deref(), keys::validity(&args.lasting))?;
    let has_new_root = args.root.is_none() && !out.join(ROOT_KEY).exists();
    if has_new_root && args.renew {
        return Err(folder::no_cluster(&out).hint("--renew needs the cluster's folder: name it with --out"));
    }
    // This is no error, because a script may pass --update from its first run on.
    if has_new_root && args.update {
        let what = format!("{} holds no cluster to update, so this is a new one", out.display());
        folder.changes.warn(format!("{what}: if the cluster exists, name its folder with --out"));
    }
    for warning in list.warnings {
        folder.changes.warn(warning);
    }
    folder.renews = args.renew;
    folder.outdated = IfDifferent::of_update(args.update);
    folder.add_all(&list.nodes, list.shards)?;
    folder.finish(&folder.summary(&list.nodes), args.dry_run, format).await
}

/// Serves `deploy/cluster-files`, which names the nodes on its command line.
pub(super) async fn keys_only(args: &ClusterKeysArgs) -> Result<(), Failure> {
    let nodes = named_nodes(args).map_err(Failure::usage)?;
    if args.out.join(ROOT_KEY).exists() || args.out.join(CLUSTER_FILE).exists() {
        return Err(Failure::error(format!("{} holds a cluster already", args.out.display())));
    }
    let mut folder = ClusterFolder::open(&args.out, None, keys::validity(&args.lasting))?;
    folder.add_all(&nodes, args.shards)?;
    folder.changes.print_warnings();
    folder.changes.apply().await?;
    Ok(line(folder.summary(&nodes))?)
}

fn named_nodes(args: &ClusterKeysArgs) -> Result<Vec<Node>, String> {
    let mut nodes = Vec::new();
    for meta in &args.metas {
        let Some((number, address)) = meta.split_once('=') else {
            return Err(format!("expected NUMBER=HOST:PORT, found {meta:?}; put -- before the data nodes"));
        };
        let address = Some(Address::parse(address, None)?);
        nodes.push(Node { member: Member::Meta(parse_number(number)?), address, config: None });
    }
    for number in &args.data_nodes {
        nodes.push(Node { member: Member::Data(parse_number(number)?), address: None, config: None });
    }
    check_together(&nodes)?;
    Ok(nodes)
}

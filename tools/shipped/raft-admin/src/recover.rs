//! `raft-admin recover`: restarts the cluster from one meta node after permanent loss of quorum.

use crate::snapshot::{History, as_source, print_report, read_master_keys, recovery_failure};
use clap::Args;
use comfy_table::{Table, presets};
use quarry_keys::master_key::MasterKeyArgs;
use quarry_meta::recovery::{FoundGroup, LogPosition, Survivor};
use quarry_tools_common::{
    exit::{Failure, Format},
    owner, stderr,
    stdout::line,
};
use quarry_wire::ids::NodeId;
use serde_json::{Value, json};
use std::{io, path::PathBuf, process::ExitCode};

#[derive(Args, Debug)]
pub(crate) struct Recover {
    /// Confirm that this node is stopped and that the other meta nodes are lost for good.
    #[arg(long, required = true)]
    offline: bool,
    /// The data folder of the node.
    #[arg(long, value_name = "FOLDER")]
    dir: PathBuf,
    /// The node that owns the folder; it becomes the only member of all groups.
    #[arg(long, value_name = "NODE")]
    keep_node: u64,
    /// The cluster's UUID, to skip the confirmation prompt.
    #[arg(long, value_name = "UUID")]
    confirm: Option<String>,
    /// Only show the folder's contents.
    #[arg(long, conflicts_with = "confirm")]
    look: bool,
    #[command(flatten)]
    history: History,
    #[command(flatten)]
    master_key: MasterKeyArgs,
}

pub(crate) fn run(args: &Recover, format: Format) -> Result<ExitCode, Failure> {
    let masters = read_master_keys(&args.master_key)?.map(as_source);
    // Opening the database writes files, even for --look.
    owner::write_as_owner_of(&args.dir)?;
    let failed = |error| recovery_failure(error, &args.dir);
    let survivor = Survivor::open(&args.dir, NodeId(args.keep_node), masters.as_ref()).map_err(failed)?;
    warn_of_damage(survivor.damage());
    let groups = survivor.groups().map_err(failed)?;
    let cluster = survivor.cluster().to_string();
    let found = survivor.generation();
    if args.look || format == Format::Text {
        line(match format {
            Format::Json => json!({
                "cluster": cluster,
                "node": args.keep_node,
                "generation": found.map(|it| it.0),
                "groups": groups.iter().map(of_group).collect::<Value>(),
                "damage": survivor.damage(),
            })
            .to_string(),
            Format::Text => match found {
                None => "this folder holds an interrupted recovery that is ready to finish".to_owned(),
                Some(generation) => {
                    format!(
                        "node {} of cluster {cluster}, generation {}\n{}",
                        args.keep_node,
                        generation.0,
                        table(&groups)
                    )
                }
            },
        })?;
    }
    if args.look {
        return Ok(ExitCode::SUCCESS);
    }
    require_confirmation(args, &cluster)?;
    let report = survivor.recover(args.history.generation(), args.history.data_nodes()).map_err(failed)?;
    print_report(&report, args.keep_node, &args.dir, format)
}

/// Prints the damage of a folder and the resulting losses.
pub(crate) fn warn_of_damage(damage: &[String]) {
    for sentence in damage {
        stderr::line(format_args!("warning: {sentence}"));
    }
}

/// Requires the cluster's UUID, because recovery discards all data that only the other nodes had.
fn require_confirmation(args: &Recover, cluster: &str) -> Result<(), Failure> {
    let typed = match &args.confirm {
        Some(typed) => typed.clone(),
        None => {
            stderr::line(format_args!(
                "Node {} will be the only meta node. Metadata that it does not hold is lost, and all other former meta nodes are refused.\n\
                 Cache values are dropped. Durable values stay; those that this node does not know become orphans.\n\
                 Do this on one node only. Type the UUID of the cluster to continue:",
                args.keep_node
            ));
            let mut typed = String::new();
            io::stdin().read_line(&mut typed)?;
            typed.trim().to_owned()
        }
    };
    if typed == cluster {
        return Ok(());
    }
    let error = format!("not confirmed: expected the cluster's UUID {cluster}, found {typed:?}; nothing was changed");
    Err(Failure::usage(error))
}

fn of_group(it: &FoundGroup) -> Value {
    let place = |place: Option<LogPosition>| place.map(|it| json!({ "term": it.term.0, "index": it.index.0 }));
    json!({
        "group": it.group.0,
        "last": place(it.last),
        "committed": place(it.committed),
        "snapshot": place(it.snapshot),
        "vote": it.vote.map(|vote| json!({ "term": vote.term.0, "node": vote.node.0, "committed": vote.committed })),
        "members": it.members.iter().map(|(id, member)| json!({ "node": id.0, "address": member.addr, "voter": member.voter })).collect::<Value>(),
    })
}

fn table(groups: &[FoundGroup]) -> String {
    let place =
        |place: Option<LogPosition>| place.map_or_else(|| "-".to_owned(), |it| format!("{}.{}", it.term, it.index));
    let mut table = Table::new();
    let head = ["group", "last log", "committed", "snapshot", "vote", "members"];
    table.load_style(presets::UTF8_FULL_CONDENSED).set_header(head);
    for it in groups {
        let vote = it.vote.map_or_else(|| "-".to_owned(), |vote| format!("{} in term {}", vote.node, vote.term));
        let members: Vec<String> = it.members.keys().map(ToString::to_string).collect();
        table.add_row([
            it.group.to_string(),
            place(it.last),
            place(it.committed),
            place(it.snapshot),
            vote,
            members.join(" "),
        ]);
    }
    table.to_string()
}

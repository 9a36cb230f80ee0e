//! Runs `raft-admin orphan`: lists the orphans of each shard, one reply at a time, and has the selected ones adopted,
//! discarded or only printed.

use super::{
    args::{OrphanCommand, Selection},
    decider::Decider,
    listing::{Filter, Orphan, Printer, has_name, newest_of_each_key},
};
use crate::cluster_status::ClusterStatus;
use quarry_admin::regions;
use quarry_proto::v1::decide_orphans_request::Decision;
use quarry_tools_common::{
    exit::{Code, Failure, Format},
    output::plural,
    stderr,
    stdout::line,
};
use quarry_wire::limits::ORPHANS_PER_CALL_MAX;
use std::{collections::BTreeMap, process::ExitCode};

pub(crate) async fn run(command: OrphanCommand, format: Format) -> Result<ExitCode, Failure> {
    let (selection, decision, into) = match &command {
        OrphanCommand::List(selection) => (selection, None, None),
        OrphanCommand::Adopt { choice, into } => (&choice.selection, Some(Decision::Adopt), into.as_deref()),
        OrphanCommand::Discard { choice, yes: true } => (&choice.selection, Some(Decision::Discard), None),
        OrphanCommand::Discard { choice, yes: false } => (&choice.selection, None, None),
    };
    let Tally { selected, handled, refused } = visit(selection, decision, into, format).await?;
    if selected == 0 && selection.key.is_some() {
        return Err(Failure::new(Code::NotFound, "there is no such orphan").hint("see raft-admin orphan list"));
    }
    if selected > 0 && matches!(command, OrphanCommand::Discard { yes: false, .. }) {
        let message = format!("{} selected: nothing was changed", plural(selected, "orphan"));
        return Err(Failure::error(message)
            .hint("orphans may be acknowledged values, or the only pages of objects; --yes deletes them permanently"));
    }
    if refused > 0 {
        return Err(Failure::new(Code::Conflict, format!("{refused} of {} refused", plural(handled, "orphan"))));
    }
    if format == Format::Text && selected == 0 {
        stderr::line("no orphans found");
    } else if format == Format::Text && selected > handled {
        let older = plural(selected - handled, "older version");
        stderr::line(format_args!("{older} not adopted; to free the space, use raft-admin orphan discard"));
    }
    Ok(ExitCode::SUCCESS)
}

#[derive(Default)]
struct Tally {
    selected: usize,
    /// The selected orphans, except those that an adoption skipped for a newer one.
    handled: usize,
    refused: usize,
}

/// Applies `decision` to the selected orphans of all shards, and prints a line for each.
async fn visit(
    selection: &Selection,
    decision: Option<Decision>,
    into: Option<&str>,
    format: Format,
) -> Result<Tally, Failure> {
    let key = selection.key.as_deref().map(|key| selection.form.read(key)).transpose()?;
    let cluster = ClusterStatus::fetch(&selection.target).await?;
    let directory = regions::newest(&cluster.trust, &cluster.metas, selection.target.timeout).await?;
    let names: BTreeMap<u32, String> = directory.namespaces.iter().map(|it| (it.id, it.name.clone())).collect();
    if let Some(name) = into.filter(|name| !has_name(&names, name)) {
        return Err(no_namespace(name).hint("create it with quarry namespace create"));
    }
    let filter =
        Filter { names: &names, namespace: selection.namespace.as_deref(), key, version: selection.version.clone() };
    let printer = Printer { names: &names, form: &selection.form, format, decision };
    let target = &selection.target;
    let nodes = &directory.data_nodes[..];
    let mut decider = Decider { cluster: &cluster, target, nodes, names: &names, decision, into, adopter: None };
    let mut tally = Tally::default();
    for shard in cluster.durable_shards().iter().map(|it| it.status.shard) {
        visit_shard(shard, &filter, &mut decider, &printer, &mut tally).await?;
    }
    if let Some(adopter) = decider.adopter {
        adopter.close().await;
    }
    cluster.warn_of_unreported_journals(format);
    if tally.selected == 0 {
        // A lagging node may not know that a shard has durable values.
        cluster.warn_of_lag(format);
    }
    match filter.namespace {
        Some(name) if tally.selected == 0 && !has_name(&names, name) && name.parse::<u32>().is_err() => {
            Err(no_namespace(name))
        }
        Some(_) | None => Ok(tally),
    }
}

/// Decides and prints the selected orphans of one shard, a reply at a time.
async fn visit_shard(
    shard: u32,
    filter: &Filter<'_>,
    decider: &mut Decider<'_>,
    printer: &Printer<'_>,
    tally: &mut Tally,
) -> Result<(), Failure> {
    let mut cursor = None;
    let mut undecided = None;
    let mut is_last = false;
    while !is_last {
        let listed = decider.cluster.durability.next_orphans(shard, &mut cursor).await?;
        is_last = listed.is_none();
        let mut orphans = listed.into_iter().flatten().map(Orphan::try_from).collect::<Result<Vec<_>, _>>()?;
        orphans.retain(|it| filter.matches(it));
        tally.selected += orphans.len();
        if decider.decision == Some(Decision::Adopt) {
            orphans = newest_of_each_key(&mut undecided, orphans, is_last);
        }
        for chunk in orphans.chunks(ORPHANS_PER_CALL_MAX) {
            let outcomes = decider.apply(shard, chunk).await?;
            for (orphan, outcome) in chunk.iter().zip(outcomes) {
                let refusal = outcome.err();
                line(printer.row(orphan, refusal.as_deref()))?;
                tally.handled += 1;
                tally.refused += usize::from(refusal.is_some());
            }
        }
    }
    Ok(())
}

fn no_namespace(name: &str) -> Failure {
    Failure::new(Code::NotFound, format!("there is no namespace {name:?}"))
}

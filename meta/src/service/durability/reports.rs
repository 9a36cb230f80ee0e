//! Answers `ReportPages`, by which a data node reconciles its journal with a shard's catalog.
//!
//! The node offers pages, and names those that it has forgotten or dropped. The leader replies with a verdict for each
//! offer, its orders to forget further pages, and the history position to store. A report that changes nothing costs no
//! log entry.

use super::positions;
use crate::{
    calls::refusals::{self, unexpected_outcome},
    groups::Groups,
    replica::hosted::Hosted,
    shard::catalog,
};
use quarry_meta_state::{
    Shard,
    shard::{
        ShardCommand, ShardOutcome,
        durable::{DurableCommand, DurableOutcome, InventoryStep, Report, StaleReport, Verdict},
    },
};
use quarry_proto::{
    convert::required,
    refusal::Refusal,
    v1::{self, report_pages_reply, report_pages_request::Inventory},
};
use quarry_trust::Caller;
use quarry_wire::{
    certificate::Role,
    ids::{NodeId, ShardId},
    limits::{PAGE_BYTES, REPORT_BYTES_MAX},
    page::PageName,
};
use tokio::time::Instant;

pub(crate) async fn report_pages(
    groups: &Groups,
    mut request: v1::ReportPagesRequest,
    caller: &Caller,
    deadline: Instant,
) -> Result<v1::ReportPagesReply, Refusal> {
    let node = NodeId(request.node);
    let seen = request.seen;
    caller.is_node(Role::DataNode, node, "ReportPages")?;
    let shard = groups.shard(ShardId(request.shard))?;
    shard.hosted.leads()?;
    let testimony = request.position.take().map(|position| positions::testimony(node, position)).transpose()?;
    let report = parse(request)?;
    catalog::ensure_durable(&shard.hosted, deadline).await?;
    // This comes first, because a rolled-back shard may never reach the feed position that the node has seen.
    if let Some(testimony) = &testimony {
        positions::judge(shard, testimony, &report.offered, deadline).await?;
    }
    shard.catch_up(seen, deadline).await?;
    // If the offered pages complete a move between journals, the source gives up its copies.
    if let Some(command) = shard.page_moves.command(&report) {
        shard.hosted.propose(command, deadline).await?;
    }
    let Ok(verdicts) = answer(&shard.hosted, report, deadline).await? else {
        return Ok(v1::ReportPagesReply { stale: true, ..Default::default() });
    };
    let verdicts = verdicts.into_iter().map(|it| verdict(it).into()).collect();
    Ok(shard.hosted.read(|state| v1::ReportPagesReply {
        stale: false,
        verdicts,
        orders: orders(state, node),
        inventory_due: state.is_inventory_due(node),
        position: positions::next(state, node, testimony.map(|it| it.position)),
    }))
}

pub(crate) async fn answer(
    replica: &Hosted<Shard>,
    report: Report,
    deadline: Instant,
) -> Result<Result<Vec<Verdict>, StaleReport>, Refusal> {
    // The local check spares the reports of an inventory a quorum round before their proposal.
    if replica.read(|state| state.answer_unlogged(&report).is_some())
        && let Some(answer) = replica.read_linearized(deadline, |state, _| state.answer_unlogged(&report)).await?
    {
        return Ok(answer);
    }
    match replica.propose(ShardCommand::Durable(DurableCommand::Report(report)), deadline).await?.outcome {
        ShardOutcome::Durable(DurableOutcome::Report(answer)) => Ok(answer),
        other => Err(unexpected_outcome(&other)),
    }
}

fn parse(request: v1::ReportPagesRequest) -> Result<Report, Refusal> {
    let inventory = match Inventory::try_from(request.inventory) {
        Ok(Inventory::None) => None,
        Ok(Inventory::Begin) => Some(InventoryStep::Begin),
        Ok(Inventory::End) => Some(InventoryStep::End),
        Err(_) => return Err(Refusal::malformed("inventory", "none (0), begin (1) or end (2)", request.inventory)),
    };
    let report = Report {
        node: NodeId(request.node),
        incarnation: required("incarnation", request.incarnation)?.into(),
        sequence: request.sequence,
        inventory,
        offered: request.offered.into_iter().map(TryInto::try_into).collect::<Result<_, _>>()?,
        forgotten: request.forgotten.into_iter().map(TryInto::try_into).collect::<Result<_, _>>()?,
        dropped: request.dropped.into_iter().map(TryInto::try_into).collect::<Result<_, _>>()?,
    };
    let names = report.offered.iter().map(|page| &page.name).chain(&report.forgotten).chain(&report.dropped);
    let bytes = names.map(report_bytes).sum();
    if bytes > REPORT_BYTES_MAX {
        return Err(refusals::too_large("the pages of a report", REPORT_BYTES_MAX, bytes));
    }
    Ok(report)
}

/// As many orders as one report can acknowledge.
fn orders(state: &Shard, node: NodeId) -> Vec<v1::PageName> {
    let fitting = state.orders(node).scan(REPORT_BYTES_MAX, |left, name| {
        *left = left.checked_sub(report_bytes(name))?;
        Some(name.into())
    });
    fitting.collect()
}

fn report_bytes(name: &PageName) -> usize {
    PAGE_BYTES + name.key.as_bytes().len()
}

const fn verdict(verdict: Verdict) -> report_pages_reply::Verdict {
    match verdict {
        Verdict::Keep => report_pages_reply::Verdict::Keep,
        Verdict::Forget => report_pages_reply::Verdict::Forget,
        Verdict::Undecided => report_pages_reply::Verdict::Undecided,
    }
}

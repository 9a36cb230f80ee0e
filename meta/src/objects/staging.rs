//! Has the holders stage the parts of one upload, all holders at once.
//!
//! Staging has no time limit. Each call has one, and a holder fails a part that makes no progress.
//!
//! To *stage* a part is to send it to the origin, which returns a *receipt*. The attempt (`attempt.rs`) later presents
//! all receipts to make the origin assemble the object. The data nodes' staging area plays no role here.

use super::{
    error::{Cause, OriginError, RETRY},
    origins::{CALL_TIMEOUT, Origins},
};
use crate::{
    datanodes::holders::CallError,
    shard::{HostedShard, objects::Progress},
};
use futures::{StreamExt as _, stream::FuturesUnordered};
use quarry_meta_state::{
    Shard,
    shard::{
        durable::{Availability, Located},
        objects::ObjectId,
    },
};
use quarry_proto::{
    refusal::Refusal,
    rpc,
    v1::{
        self,
        origin_failure::Kind,
        stage_part_reply::Outcome,
        stage_part_request::{Slice, Source},
    },
};
use quarry_wire::{
    ids::NodeId,
    object::{Layout, PageMap, UploadState},
    page::Page,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};
use tokio::{
    task::yield_now,
    time::{Instant, sleep, timeout},
};

/// This many parts per data node keep all holders busy.
const PARTS_PER_NODE: usize = 10;
const PARTS_IN_FLIGHT_MAX: usize = 256;
/// Tries per part, over all its holders. A single server error must not interrupt the other parts.
const PART_TRIES: u32 = 4;
/// Interval of the checks for a delete and for silent holders.
const POLL: Duration = Duration::from_millis(250);
const RETRY_AFTER_MIN: Duration = Duration::from_millis(5);
const RETRY_AFTER_MAX: Duration = Duration::from_secs(10);
/// A commit with the most parts and the longest receipts must fit in a message.
const RECEIPT_BYTES_MAX: usize = 200;
/// A part of a multipart object can span 10,000 small pages. Above this many, a message has room for two holders each.
const MANY_PAGES: usize = 5000;

/// The receipts of the staged parts, by number.
pub(super) type Receipts = BTreeMap<u32, String>;

/// One object's parts.
pub(super) struct Staging<'a> {
    pub(super) shard: &'a HostedShard,
    pub(super) origins: &'a Origins,
    pub(super) id: &'a ObjectId,
    pub(super) layout: Layout,
    /// The namespace's limit per node.
    pub(super) upload_parts: u32,
}

impl Staging<'_> {
    /// Checks that every part without a receipt can be read.
    pub(super) async fn check_pages(&self, receipts: &Receipts) -> Result<(), OriginError> {
        let silent = self.origins.silent_nodes();
        let mut result = Ok(());
        for number in (0..self.layout.parts()).filter(|number| !receipts.contains_key(number)) {
            match self.sources(number, &silent) {
                Err(failure) if failure.cause == Cause::PageLost => return Err(failure),
                Err(failure) if result.is_ok() => result = Err(failure),
                Ok(_) | Err(_) => {}
            }
            yield_now().await;
        }
        result
    }

    /// Stages the parts without a receipt and returns all parts. Returns `None` once the object stops uploading.
    pub(super) async fn run(
        &self,
        target: &v1::UploadTarget,
        receipts: Receipts,
        progress: &Progress<'_>,
    ) -> Result<Option<Vec<v1::StagedPart>>, OriginError> {
        let bytes_of = |number: u32| {
            let bytes = self.layout.bytes_of(self.layout.part(number));
            bytes.end - bytes.start
        };
        let is_uploading = |state: &Shard| {
            state.upload_record(self.id).and_then(|record| record.state()) == Some(UploadState::Uploading)
        };
        let mut staged_bytes = receipts.keys().copied().map(bytes_of).sum();
        // The staged parts come last, because the CRCs of a multipart object cost a read.
        let mut missing: Vec<u32> = (0..self.layout.parts()).rev().collect();
        missing.sort_by_key(|number| !receipts.contains_key(number));
        let mut staged = BTreeMap::new();
        let width = (self.origins.live_nodes().len().max(1) * PARTS_PER_NODE).min(PARTS_IN_FLIGHT_MAX);
        let mut parts = FuturesUnordered::new();
        loop {
            progress.set(staged_bytes);
            while parts.len() < width
                && let Some(number) = missing.pop()
            {
                parts.push(self.complete(target, number, receipts.get(&number)));
            }
            let finished = timeout(POLL, parts.next()).await;
            if !self.shard.hosted.read(is_uploading) {
                return Ok(None);
            }
            match finished {
                Ok(Some(part)) => {
                    let part = part?;
                    if !receipts.contains_key(&part.number) {
                        staged_bytes += bytes_of(part.number);
                    }
                    staged.insert(part.number, part);
                }
                Ok(None) => return Ok(Some(staged.into_values().collect())),
                Err(_) => {}
            }
        }
    }

    /// Stages a part unless it has a `receipt`, and adds the CRCs of its pages in the origin.
    async fn complete(
        &self,
        target: &v1::UploadTarget,
        number: u32,
        receipt: Option<&String>,
    ) -> Result<v1::StagedPart, OriginError> {
        let known = self.known_crcs(number);
        let staged = |receipt: &String| v1::StagedPart { number, receipt: receipt.clone(), page_crcs: Vec::new() };
        let part = match receipt {
            None => self.stage(target, number, "").await?,
            Some(receipt) if known.is_some() => staged(receipt),
            Some(receipt) => match self.stage(target, number, receipt).await {
                // The origin has the only copy, so an upload without page checksums is the lesser harm.
                Err(failure) if failure.cause == Cause::PageLost => staged(receipt),
                result => result?,
            },
        };
        Ok(v1::StagedPart { page_crcs: known.unwrap_or(part.page_crcs), ..part })
    }

    /// The CRCs of a part's pages from the catalog. `None` for a multipart object, whose pages are cut differently.
    fn known_crcs(&self, part: u32) -> Option<Vec<u32>> {
        self.shard.hosted.read(|state| {
            if state.multipart_pages(self.id).is_some() {
                return None;
            }
            let no_nodes = BTreeSet::new();
            let pages = state.locate_pages(self.id, self.layout.part(part), &no_nodes);
            pages.map(|page| Some(page?.content.payload_crc)).collect()
        })
    }

    /// Sends the call for one part to the best holder, or else to the others.
    async fn stage(
        &self,
        target: &v1::UploadTarget,
        number: u32,
        receipt: &str,
    ) -> Result<v1::StagedPart, OriginError> {
        let mut tried = BTreeSet::new();
        let mut tries = 0;
        loop {
            let pages = self.sources(number, &self.origins.silent_nodes())?;
            let mut held = pages_by_node(&pages);
            // An empty object has no holders, so any node may stage its part.
            if pages.is_empty() {
                held.extend(self.origins.live_nodes().into_iter().map(|node| (node, 0)));
            }
            let candidates = best_holders(&held, &tried);
            let Some((node, slots)) = self.origins.least_busy(self.id.namespace, candidates, self.upload_parts) else {
                return Err(OriginError::new(Cause::Unreachable, "no data node is available to contact the origin"));
            };
            let receipt = receipt.to_owned();
            let message = v1::StagePartRequest { target: Some(target.clone()), number, pages, urgent: false, receipt };
            let send = async {
                let _slot = slots.acquire().await;
                self.send(node, message).await
            };
            let failure = tokio::select! {
                result = send => match result {
                    Ok(part) => return Ok(part),
                    Err(failure) => failure,
                },
                () = self.until_down(node) => OriginError::new(Cause::PageWaiting, format!("{node} stopped answering")),
            };
            tried.insert(node);
            tries += 1;
            let has_other = held.keys().any(|node| !tried.contains(node));
            let is_final = failure.cause.is_lasting() && !has_other;
            if tries == PART_TRIES || is_final || failure.cause == Cause::Origin(Kind::PartsMissing) {
                return Err(failure);
            }
            if !has_other {
                sleep(RETRY.delay(tries - 1)).await;
            }
        }
    }

    /// Repeats the call for as long as the node asks for that.
    async fn send(&self, node: NodeId, mut message: v1::StagePartRequest) -> Result<v1::StagedPart, OriginError> {
        let number = message.number;
        let waiting =
            |why: &str| OriginError::new(Cause::PageWaiting, format!("{node} did not upload part {number}: {why}"));
        loop {
            message.urgent = self.shard.objects.is_awaited() || self.origins.is_backlogged(node);
            let deadline = Instant::now() + CALL_TIMEOUT;
            let call = self.origins.holders.call(node, rpc::stage_part(&message), deadline);
            let retry_after = match call.await.map(|reply| reply.outcome) {
                Ok(Some(Outcome::Staged(part))) => return checked(v1::StagedPart { number, ..part }),
                Ok(Some(Outcome::Failure(failure))) => return Err(failure.into()),
                Ok(Some(Outcome::RetryAfterMs(millis))) => Duration::from_millis(millis),
                Err(CallError::Refused(Refusal::TooManyRequests(_))) => RETRY.first,
                Ok(Some(Outcome::Unavailable(_))) => return Err(waiting("no holder supplied one of its pages")),
                Ok(None) => return Err(waiting("the reply has no outcome")),
                Err(error) => return Err(waiting(&error.summary())),
            };
            sleep(retry_after.clamp(RETRY_AFTER_MIN, RETRY_AFTER_MAX)).await;
        }
    }

    async fn until_down(&self, node: NodeId) {
        loop {
            sleep(4 * POLL).await;
            if !self.origins.live_nodes().contains(&node) {
                return;
            }
        }
    }

    /// The available copies of each page of a part.
    pub(super) fn sources(&self, part: u32, silent: &BTreeSet<NodeId>) -> Result<Vec<Source>, OriginError> {
        let bytes = self.layout.bytes_of(self.layout.part(part));
        let (map, located): (PageMap, Vec<_>) = self.shard.hosted.read(|state| {
            let map = state.multipart_pages(self.id).unwrap_or_else(|| self.layout.into());
            let located = state.locate_pages(self.id, map.pages_of(bytes.clone()), silent).collect();
            (map, located)
        });
        let holders_max = if located.len() > MANY_PAGES { 2 } else { usize::MAX };
        let sliced = |(index, page)| {
            let mut source = source(index, page)?;
            let held = map.page(index);
            let start = bytes.start.max(held.start) - held.start;
            let end = bytes.end.min(held.end) - held.start;
            source.slice = map.table().map(|_| Slice { page: map.number(index), start, end });
            source.holders.truncate(holders_max);
            Ok(source)
        };
        map.pages_of(bytes.clone()).zip(located).map(sliced).collect()
    }
}

/// Validates a part's receipt.
pub(super) fn checked(part: v1::StagedPart) -> Result<v1::StagedPart, OriginError> {
    if part.receipt.len() <= RECEIPT_BYTES_MAX {
        return Ok(part);
    }
    let why = format!("the origin's receipt for part {} is longer than {RECEIPT_BYTES_MAX} bytes", part.number);
    Err(OriginError::new(Cause::Origin(Kind::Refused), why))
}

fn source(number: u32, page: Option<Located>) -> Result<Source, OriginError> {
    let Some(Located { content, journaled, .. }) = page.filter(|page| page.availability != Availability::Lost) else {
        return Err(OriginError::new(Cause::PageLost, format!("page {number} is lost: no journal holds it")));
    };
    let available = journaled.into_iter().filter(|copy| copy.available);
    let holders: Vec<_> = available
        .map(|copy| v1::HeldPage { node: copy.node.0, page: Some((&Page { name: copy.name, content }).into()) })
        .collect();
    if holders.is_empty() {
        return Err(OriginError::new(
            Cause::PageWaiting,
            format!("the holders of page {number} are down or recovering"),
        ));
    }
    Ok(Source { holders, slice: None })
}

fn pages_by_node(pages: &[Source]) -> BTreeMap<NodeId, usize> {
    let mut held = BTreeMap::new();
    for holder in pages.iter().flat_map(|page| &page.holders) {
        *held.entry(NodeId(holder.node)).or_default() += 1;
    }
    held
}

/// The nodes that hold the most pages of a part. A node that has failed it ranks below all others.
fn best_holders<'a>(held: &'a BTreeMap<NodeId, usize>, tried: &'a BTreeSet<NodeId>) -> impl Iterator<Item = NodeId> {
    let rank = |(node, pages): (&NodeId, &usize)| (!tried.contains(node), *pages);
    let best = held.iter().map(rank).max();
    held.iter().filter(move |holder| Some(rank(*holder)) == best).map(|(node, _)| *node)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_part_goes_to_the_nodes_with_most_of_its_pages_and_then_to_the_others() {
        let page = |nodes: [u64; 2]| Source {
            holders: nodes.map(|node| v1::HeldPage { node, page: None }).into(),
            slice: None,
        };
        let held = pages_by_node(&[[1, 2], [1, 2], [1, 3], [2, 4]].map(page));
        let best = |tried: &[u64]| -> Vec<u64> {
            best_holders(&held, &tried.iter().copied().map(NodeId).collect()).map(|node| node.0).collect()
        };
        assert_eq!(best(&[]), [1, 2]);
        assert_eq!(best(&[1]), [2]);
        assert_eq!(best(&[1, 2]), [3, 4]);
        assert_eq!(best(&[1, 2, 3, 4]), [1, 2]);
    }
}

//! The fake cluster's services for durable values. A holder's memory doubles as its journal.

use super::{CLUSTER, MetaServer, NodeServer, Stored, incarnation, serial};
use futures::{StreamExt as _, stream};
use quarry_proto::{
    convert,
    fakes::{Durability, Journal, Reply, Stream},
    refusal::Refusal,
    v1::{self, located::State},
};
use quarry_wire::{
    attestation::{Attestation, AttestationBatch},
    frame::{FrameKind, header_bytes},
    grant::Grant,
    ids::NodeId,
    page::{Content, Page, PageName},
};
use std::{collections::BTreeMap, time::Duration};
use tonic::{Request, Response};

const CHUNK_BYTES: usize = 64 << 10;

/// The behaviour of the journals, and a record of their use. The maps are by node.
#[derive(Default)]
pub(crate) struct Journals {
    /// Resolves return no copies.
    pub(crate) cold: bool,
    /// Overrides the state of all values.
    pub(crate) state: Option<State>,
    pub(crate) page_faults: BTreeMap<u64, PageFault>,
    /// The largest slab that Arm accepts, in bytes.
    pub(crate) room: BTreeMap<u64, u64>,
    /// Whether a full journal expects room later.
    pub(crate) cleaning: bool,
    /// How long each Commit takes.
    pub(crate) sync_time: BTreeMap<u64, Duration>,
    /// The node of each page read.
    pub(crate) reads: Vec<u64>,
    /// The copies, hold and bulk flag of each `GrantWith`.
    pub(crate) terms: Vec<(u32, u64, bool)>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum PageFault {
    Missing,
    /// The stream hangs after its first part.
    Stalled,
    /// Each stream continues where the reader has stopped, and breaks after one part.
    Broken,
    /// Likewise, with the first byte flipped.
    BrokenAndFlipped,
    Flipped,
    Short,
    Long,
    Unsigned,
    UncertifiedKey,
    OtherSigner,
    OtherVersion,
    /// Another payload, correctly signed.
    OtherContent,
}

impl Journals {
    pub(super) fn reserve(&self, node: NodeId, grant: &Grant) -> Result<(), Refusal> {
        let needed_bytes = grant.slab_bytes();
        let Some(&free_bytes) = self.room.get(&node.0).filter(|free| **free < needed_bytes) else { return Ok(()) };
        let (resource, terminal) = ("the journal".to_owned(), !self.cleaning);
        Err(Refusal::NoSpace(v1::NoSpace { resource, retry_after_ms: 10, needed_bytes, free_bytes, terminal }))
    }
}

fn located(stored: &Stored, journals: &Journals) -> v1::Located {
    let state = journals.state.unwrap_or(State::Present);
    let copies: &[_] = if state == State::Lost { &[] } else { &stored.copies };
    let nodes = || copies.iter().map(|copy| copy.0.0);
    let (grant, slot, available) = (Some(stored.grant.id.into()), stored.entry.slot, state != State::Waiting);
    v1::Located {
        state: state.into(),
        version: Some(stored.version.into()),
        payload_bytes: stored.entry.payload_bytes,
        payload_crc: stored.entry.payload_crc,
        copies_wanted: 2,
        journaled: nodes().map(|node| v1::JournaledCopy { node, grant, slot, available }).collect(),
        resident: if journals.cold { Vec::new() } else { nodes().collect() },
        ..Default::default()
    }
}

impl Durability for MetaServer {
    async fn grant_with(&self, request: Request<v1::GrantWithRequest>) -> Reply<v1::GrantReply> {
        let v1::GrantWithRequest { grant, copies, hold_ms, bulk, .. } = request.into_inner();
        let grant = grant.unwrap();
        self.check_leader(grant.shard).await?;
        self.cluster.faults.lock().journals.terms.push((copies, hold_ms, bulk));
        Ok(Response::new(self.cluster.grant(&grant)?))
    }

    async fn locate(&self, request: Request<v1::LocateRequest>) -> Reply<v1::LocateReply> {
        let request = request.into_inner();
        self.check_leader(request.shard).await?;
        let state = self.cluster.state.lock();
        let mut reply = v1::LocateReply::default();
        for key in &request.keys {
            let key = self.cluster.key_of_shard(request.shard, request.namespace, key)?;
            reply.items.push(match state.keys.get(&(request.namespace, key)) {
                Some(stored) => located(stored, &self.cluster.faults.lock().journals),
                None => v1::Located { state: State::NotFound.into(), ..Default::default() },
            });
        }
        Ok(Response::new(reply))
    }
}

impl NodeServer {
    /// The payload of a page, if its version is current.
    fn payload(&self, name: &PageName) -> Option<Vec<u8>> {
        let state = self.cluster.state.lock();
        let stored = state.keys.get(&(name.namespace.0, name.key.clone())).filter(|it| it.version == name.version)?;
        let slot = u64::from(name.slot.0) * u64::from(stored.grant.slot_size.0);
        let frame = usize::try_from(stored.grant.holder(self.holder().id)?.base.0 + slot).unwrap();
        let length = usize::try_from(stored.entry.payload_bytes).unwrap();
        Some(self.holder().memory.copy_to_vec(frame + header_bytes(name.key.as_bytes().len()), length).unwrap())
    }

    fn parts(&self, name: PageName, fault: Option<PageFault>) -> Option<Vec<v1::PagePart>> {
        let mut payload = self.payload(&name)?;
        let (payload_bytes, payload_crc) = (payload.len() as u64, crc32c::crc32c(&payload));
        let mut page = Page { name, content: Content { kind: FrameKind::Value, payload_bytes, payload_crc } };
        let (mut node, mut key) = (self.holder().id, &self.holder().key);
        let other = &self.cluster.holders[(self.index + 1) % self.cluster.holders.len()];
        match fault {
            Some(PageFault::Missing) => return None,
            Some(PageFault::Flipped | PageFault::BrokenAndFlipped) => payload[0] ^= 1,
            Some(PageFault::Short) => payload.truncate(payload.len() - 1),
            Some(PageFault::Long) => payload.push(0),
            Some(PageFault::UncertifiedKey) => key = &self.cluster.root,
            Some(PageFault::OtherSigner) => (node, key) = (other.id, &other.key),
            Some(PageFault::OtherVersion) => page.name.version.clock.0 -= 1,
            Some(PageFault::OtherContent) => {
                payload[0] ^= 1;
                page.content.payload_crc = crc32c::crc32c(&payload);
            }
            Some(PageFault::Stalled | PageFault::Broken | PageFault::Unsigned) | None => {}
        }
        let part = |chunk: &[u8]| v1::PagePart { chunk: chunk.to_vec().into(), ..Default::default() };
        let mut parts: Vec<_> = payload.chunks(CHUNK_BYTES).map(part).collect();
        parts.resize(parts.len().max(1), v1::PagePart::default());
        if fault != Some(PageFault::Unsigned) {
            let batch = AttestationBatch::of(node, &[Attestation::of_page(&page, node, incarnation()).leaf()]);
            parts[0].attested = key.sign(CLUSTER, self.cluster.generation(), serial(node), batch).encode().into();
        }
        parts[0].incarnation = Some(incarnation().into());
        Some(parts)
    }
}

impl Journal for NodeServer {
    async fn read_page(&self, request: Request<v1::ReadPageRequest>) -> Reply<Stream<v1::PagePart>> {
        let request = request.into_inner();
        let name = convert::required("name", request.name)?.try_into()?;
        let fault = {
            let journals = &mut self.cluster.faults.lock().journals;
            journals.reads.push(self.holder().id.0);
            journals.page_faults.get(&self.holder().id.0).copied()
        };
        let missing = || vec![v1::PagePart { missing: true, ..Default::default() }];
        let parts = self.parts(name, fault).unwrap_or_else(missing);
        if matches!(fault, Some(PageFault::Broken | PageFault::BrokenAndFlipped)) {
            let skipped = request.options.unwrap().received;
            let index = usize::try_from(skipped).unwrap() / CHUNK_BYTES;
            let mut sent = vec![Ok(v1::PagePart { chunk: parts[index].chunk.clone(), skipped, ..parts[0].clone() })];
            if index + 1 < parts.len() {
                sent.push(Err(tonic::Status::deadline_exceeded("broken")));
            }
            return Ok(Response::new(stream::iter(sent).boxed()));
        }

        let parts = stream::iter(parts).map(Ok);
        Ok(Response::new(match fault {
            Some(PageFault::Stalled) => parts.take(1).chain(stream::pending()).boxed(),
            _ => parts.boxed(),
        }))
    }
}

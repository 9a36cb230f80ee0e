//! Values that a lookup has leased in [runs](quarry_wire::runs), and that are proven only when they are read.
//!
//! A lookup checks only that each holder is a trusted signer. The location of a copy then carries a [`PendingProof`]
//! beside its unchecked signature, and `fetch/execution.rs` settles both before it reads the copy (*Nothing unsigned*).

use super::{
    cache::{CopyLocation, Resolved, ValueLocation},
    pending_proof::{PendingProof, ProvableRun},
    proof::spread,
    signatures::BatchSignature,
};
use crate::{error::untrusted, session::view::View};
use quarry_wire::{
    ids::{NamespaceId, NodeId},
    key::Key,
    runs::{Run, RunHolder, RunValue},
};
use std::{
    collections::HashMap,
    ops::Range,
    sync::{Arc, OnceLock},
    time::Duration,
};

/// The runs of one lookup, from all its shards.
#[derive(Debug, Default)]
pub(crate) struct LeasedRuns {
    runs: Vec<LeasedRun>,
    /// A lookup finds its values by position, which needs no hashing.
    by_position: Vec<Option<Place>>,
    /// Built by the first search for a key, usually at the block load.
    by_key: OnceLock<HashMap<Key, Place>>,
    end: Option<Duration>,
}

#[derive(Debug)]
struct LeasedRun {
    shared: Arc<ProvableRun>,
    /// One per holder.
    signatures: Vec<BatchSignature>,
    /// From the request to the end of the lease, on the boot clock.
    lease: Range<Duration>,
    /// The revocation epoch in which the signers were trusted.
    revocations: u64,
}

/// The index of a run, and that of a value in it.
#[derive(Clone, Copy, Debug)]
struct Place {
    run: usize,
    value: usize,
}

impl LeasedRuns {
    /// Adds a run whose positions refer to `keys`, without the holders that `view` does not trust.
    pub(crate) fn push(
        &mut self,
        view: &View,
        namespace: NamespaceId,
        keys: &[Key],
        mut run: Run,
        lease: Range<Duration>,
    ) {
        run.holders.retain(|holder| view.check_signer(&holder.batch).is_ok());
        if run.holders.is_empty() {
            tracing::warn!(grant = %run.grant, "no copy of these values has a trusted signer");
            return;
        }
        self.end = Some(self.end.map_or(lease.end, |end| end.min(lease.end)));
        self.by_position.resize(keys.len(), None);
        for (index, value) in run.values.iter().enumerate() {
            self.by_position[value.position] = Some(Place { run: self.runs.len(), value: index });
        }

        let signature = |RunHolder { batch, .. }: &RunHolder| {
            if view.has_verified(&batch.encode()) { BatchSignature::Known } else { BatchSignature::new(batch.clone()) }
        };
        let signatures = run.holders.iter().map(signature).collect();
        let shared = Arc::new(ProvableRun::new(namespace, keys, run));
        self.runs.push(LeasedRun { shared, signatures, lease, revocations: view.revocation_epoch() });
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.runs.is_empty()
    }

    /// When the first lease ends.
    pub(crate) const fn end(&self) -> Option<Duration> {
        self.end
    }

    /// The leader's unproven description of the value at `position`.
    pub(crate) fn value(&self, position: usize) -> Option<&RunValue> {
        let place = (*self.by_position.get(position)?)?;
        Some(&self.runs[place.run].shared.run.values[place.value])
    }

    /// Whether there is a value at `position`, and `is_wanted` accepts one of its holders.
    pub(crate) fn has_holder(&self, position: usize, is_wanted: impl Fn(NodeId) -> bool) -> bool {
        let Some(Some(place)) = self.by_position.get(position) else { return false };
        self.runs[place.run].shared.run.holders.iter().any(|holder| is_wanted(holder.region().node))
    }

    /// The unproven length of the value of `key`.
    pub(crate) fn payload_bytes(&self, key: &Key) -> Option<u64> {
        let place = self.place_of(key)?;
        Some(self.runs[place.run].shared.run.values[place.value].payload_bytes)
    }

    /// The location of `key` as the lookup has found it.
    pub(crate) fn location(&self, key: &Key) -> Option<Arc<ValueLocation>> {
        let place = self.place_of(key)?;
        Some(self.runs[place.run].location(place.value, |_| true))
    }

    /// The location of `key` for a read. It lacks the holders that have been revoked since the lookup.
    pub(crate) fn readable(&self, view: &View, key: &Key) -> Resolved {
        let Some(place) = self.place_of(key) else { return Ok(None) };
        let run = &self.runs[place.run];
        let is_current = run.revocations >= view.revocation_epoch();
        let found = run.location(place.value, |holder| is_current || view.check_signer(&holder.batch).is_ok());
        if found.copies.is_empty() {
            return Err(untrusted("the signers of all copies are no longer trusted").into());
        }
        Ok(Some(found))
    }

    fn place_of(&self, key: &Key) -> Option<Place> {
        let by_key = self.by_key.get_or_init(|| {
            let entry = |place: &Place| (self.runs[place.run].shared.keys[place.value].clone(), *place);
            let mut by_key = HashMap::with_capacity(self.by_position.len());
            by_key.extend(self.by_position.iter().flatten().map(entry));
            by_key
        });
        by_key.get(key).copied()
    }
}

impl LeasedRun {
    fn location(&self, value: usize, is_trusted: impl Fn(&RunHolder) -> bool) -> Arc<ValueLocation> {
        let run = &self.shared.run;
        let value = &run.values[value];
        let copy = |(index, holder): (usize, &RunHolder)| CopyLocation {
            region: holder.region(),
            incarnation: holder.incarnation,
            offset: run.offset(holder, value).0,
            grant: run.grant,
            spread: spread(run.grant, value.slot),
            signature: self.signatures[index].clone(),
            proof: Some(PendingProof::new(&self.shared, index)),
        };
        Arc::new(ValueLocation {
            version: value.version,
            payload_bytes: value.payload_bytes,
            payload_crc: value.payload_crc,
            copies: run.holders.iter().enumerate().filter(|(_, holder)| is_trusted(holder)).map(copy).collect(),
            sent: self.lease.start,
            lease_end: self.lease.end,
            revocations: self.revocations,
        })
    }
}

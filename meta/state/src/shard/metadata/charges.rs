//! Charges pins and request outcomes to namespaces. Their own layouts are frozen, so state version 12 stores this apart.
//!
//! Those from before that version are not counted.

use super::{Ledger, Usage, sizes};
use crate::{
    Feature, RequestId,
    ordered::Map,
    shard::{RequestOutcome, Shard},
};
use quarry_wire::{
    ids::{NamespaceId, PinId},
    units::LogTime,
};
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// Requests whose stamps lie in one such period share a charge, which ends with the first of them at the latest.
const PERIOD_MS: u64 = 1000;

/// See the [module](self).
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Charges {
    /// By the start of their period.
    outcomes: Map<(LogTime, NamespaceId), OutcomeCharge>,
    pins: Map<PinId, PinCharge>,
    #[serde(skip)]
    pub(super) ledger: Ledger,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
struct OutcomeCharge {
    requests: u64,
    encoded_bytes: u64,
}

impl OutcomeCharge {
    fn usage(self) -> Usage {
        Usage::outcomes(self.requests.saturating_mul(sizes::REQUEST).saturating_add(self.encoded_bytes))
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct PinCharge {
    namespace: NamespaceId,
    values: u32,
}

impl Charges {
    /// The same charges, with the ledger computed anew.
    pub(in crate::shard) fn recounted(&self) -> Self {
        let outcomes = self.outcomes.iter().map(|((_, namespace), charge)| (*namespace, charge.usage()));
        let pins = self.pins.values().map(|charge| (charge.namespace, sizes::pin(charge.values)));
        Self { ledger: outcomes.chain(pins).collect(), ..self.clone() }
    }

    pub(in crate::shard) fn forget_outcomes(&mut self, now: LogTime, kept: Duration) {
        while let Some((&(start, namespace), charge)) = self.outcomes.first_key_value()
            && start.after(kept) <= now
        {
            self.ledger.subtract(namespace, charge.usage());
            self.outcomes.pop_first();
        }
    }

    pub(in crate::shard) fn release_pin(&mut self, pin: PinId) {
        if let Some(charge) = self.pins.remove(&pin) {
            self.ledger.subtract(charge.namespace, sizes::pin(charge.values));
        }
    }

    pub(super) fn pins(&self) -> impl Iterator<Item = &PinId> {
        self.pins.keys()
    }
}

impl Shard {
    /// Keeps the outcome of a request about values, at the expense of `namespace`.
    pub(in crate::shard) fn record_outcome(
        &mut self,
        namespace: NamespaceId,
        request: RequestId,
        outcome: &RequestOutcome,
    ) {
        let length = self.requests.record(request, outcome);
        self.charge_outcome(namespace, request, length);
    }

    /// Counts an outcome whose encoding has `length` bytes.
    pub(in crate::shard) fn charge_outcome(&mut self, namespace: NamespaceId, request: RequestId, length: usize) {
        if !self.supports(Feature::MetadataBudget) {
            return;
        }
        let start = LogTime(request.at.0 / PERIOD_MS * PERIOD_MS);
        let charge = self.charges.outcomes.or_default((start, namespace));
        let before = charge.usage();
        charge.requests += 1;
        charge.encoded_bytes += length as u64;
        self.charges.ledger.replace(namespace, before, charge.usage());
    }

    /// Counts a new pin.
    pub(in crate::shard) fn charge_pin(&mut self, pin: PinId) {
        if !self.supports(Feature::MetadataBudget) {
            return;
        }
        let values = &self.pins.by_id[&pin].values;
        let namespace = self.slabs[&values[0].grant()].grant.namespace;
        let values = u32::try_from(values.len()).expect("a pin has few values");
        self.charges.pins.insert(pin, PinCharge { namespace, values });
        self.charges.ledger.add(namespace, sizes::pin(values));
    }

    /// The namespace that `pin` is charged to.
    #[must_use]
    pub fn namespace_of_pin(&self, pin: PinId) -> Option<NamespaceId> {
        self.charges.pins.get(&pin).map(|charge| charge.namespace)
    }
}

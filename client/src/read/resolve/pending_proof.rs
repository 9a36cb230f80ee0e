//! The Merkle proof of a copy in a run, which is checked when the copy is first read (*Nothing unsigned*).
//!
//! One proof covers all values of the run at one holder, so they share its verdict.

use quarry_wire::{ids::NamespaceId, key::Key, limits::COPIES_MAX, runs::Run};
use std::sync::{Arc, OnceLock};

/// A run, with all that its proofs need.
#[derive(PartialEq, Eq, Debug)]
pub(crate) struct ProvableRun {
    namespace: NamespaceId,
    pub(crate) run: Run,
    /// One per value. The client has computed them, so a reply cannot pass off another key's value.
    pub(crate) keys: Vec<Key>,
    /// One per holder.
    verdicts: [OnceLock<bool>; COPIES_MAX],
}

impl ProvableRun {
    /// The positions in `run` refer to `keys`.
    pub(crate) fn new(namespace: NamespaceId, keys: &[Key], run: Run) -> Self {
        let keys = run.values.iter().map(|value| keys[value.position].clone()).collect();
        Self { namespace, run, keys, verdicts: Default::default() }
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct PendingProof {
    run: Arc<ProvableRun>,
    holder: usize,
}

impl PendingProof {
    pub(crate) fn new(run: &Arc<ProvableRun>, holder: usize) -> Self {
        Self { run: Arc::clone(run), holder }
    }

    /// Checks the proof, unless it has a verdict already.
    pub(crate) fn holds(&self) -> bool {
        let ProvableRun { namespace, run, keys, verdicts } = &*self.run;
        *verdicts[self.holder].get_or_init(|| {
            let holder = &run.holders[self.holder];
            let holds = run.is_proven_by(holder, *namespace, keys);
            if !holds {
                tracing::warn!(grant = %run.grant, node = %holder.region().node, "copy attestation failed verification");
            }
            holds
        })
    }
}

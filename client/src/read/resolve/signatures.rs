//! The signatures of the batches in a reply, and when they are checked (*Nothing unsigned*).
//!
//! A check takes tens of microseconds, and values that were stored singly have one signature per copy. A lookup that pins
//! therefore checks only the copy of each value that it expects to read, and one that gets runs checks none. Any other
//! copy is checked before it is read.
//!
//! A *batch* is a set of attestations that one data node has signed together.

use super::cache::{CopyLocation, Resolved, ValueLocation};
use crate::session::{Session, view::View};
use quarry_wire::{attestation::AttestationBatch, signed::Signed};
use std::sync::{Arc, OnceLock};

/// Which signatures are checked before a reply is accepted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Checks {
    AllCopies,
    /// One for each value, or all if one of those fails.
    OneCopy,
}

/// The signature of a batch whose signer is trusted. Clones share the verdict.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum BatchSignature {
    /// It was found valid in an earlier reply.
    Known,
    New(Arc<NewSignature>),
}

#[derive(PartialEq, Eq, Debug)]
pub(crate) struct NewSignature {
    signed: Signed<AttestationBatch>,
    is_valid: OnceLock<bool>,
}

impl BatchSignature {
    pub(crate) fn new(signed: Signed<AttestationBatch>) -> Self {
        Self::New(Arc::new(NewSignature { signed, is_valid: OnceLock::new() }))
    }

    /// Whether it has been checked, and has passed.
    pub(crate) fn is_valid(&self) -> bool {
        match self {
            Self::Known => true,
            Self::New(new) => new.is_valid.get() == Some(&true),
        }
    }
}

/// Checks those of `signatures` that have no verdict yet, all at once.
pub(crate) fn check<'a>(view: &View, signatures: impl Iterator<Item = &'a BatchSignature>) {
    let mut unchecked = Vec::new();
    for signature in signatures {
        if let BatchSignature::New(new) = signature
            && new.is_valid.get().is_none()
        {
            unchecked.push(new);
        }
    }
    if unchecked.is_empty() {
        return;
    }
    unchecked.sort_unstable_by_key(|new| Arc::as_ptr(new));
    unchecked.dedup_by_key(|new| Arc::as_ptr(new));
    let verdicts = view.verify_batches(&Vec::from_iter(unchecked.iter().map(|new| &new.signed)));
    for (new, verdict) in unchecked.into_iter().zip(verdicts) {
        new.is_valid.get_or_init(|| verdict.is_ok());
    }
}

/// Checks one copy of each value that has no valid one yet. Returns whether all have passed.
pub(crate) fn check_one_copy(session: &Session, values: &[Resolved]) -> bool {
    let view = session.control.view().read();
    let unproven =
        values.iter().flatten().flatten().filter(|it| !it.copies.iter().any(|copy| copy.signature.is_valid()));
    let copies = Vec::from_iter(unproven.filter_map(|value| likely_copy(session, &view, value)));
    check(&view, copies.iter().map(|copy| &copy.signature));
    copies.iter().all(|copy| copy.signature.is_valid())
}

/// The copy that a read takes if all holders are healthy and equally busy. A wrong guess costs only a second check.
fn likely_copy<'a>(session: &Session, view: &View, value: &'a ValueLocation) -> Option<&'a CopyLocation> {
    let distance = |copy: &CopyLocation| view.distance(copy.region.node, &session.locality);
    let least = value.copies.iter().map(distance).min()?;
    let nearest = || value.copies.iter().filter(|copy| distance(copy) == least);
    let choice = (value.copies[0].spread ^ session.holder_salt) % nearest().count() as u64;
    nearest().nth(usize::try_from(choice).ok()?)
}

//! Journal space that is promised to future appends.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering::SeqCst},
};

/// Reserved journal bytes. Clones share them, and dropping the last clone frees the unused part.
#[derive(Clone, Debug)]
pub struct Reservation(Arc<Share>);

#[derive(Debug)]
struct Share {
    bytes: AtomicU64,
    ledger: Ledger,
}

impl Reservation {
    /// The bytes that appends have not used yet.
    #[must_use]
    pub fn remaining_bytes(&self) -> u64 {
        self.0.bytes.load(SeqCst)
    }

    /// Frees `bytes`, which must not exceed the remaining bytes.
    pub(crate) fn release(&self, bytes: u64) {
        self.0.bytes.fetch_sub(bytes, SeqCst);
        self.0.ledger.0.fetch_sub(bytes, SeqCst);
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.ledger.0.fetch_sub(*self.bytes.get_mut(), SeqCst);
    }
}

/// The sum of a journal's reservations.
#[derive(Clone, Debug, Default)]
pub(crate) struct Ledger(Arc<AtomicU64>);

impl Ledger {
    pub(crate) fn reserve(&self, bytes: u64) -> Reservation {
        self.0.fetch_add(bytes, SeqCst);
        Reservation(Arc::new(Share { bytes: bytes.into(), ledger: self.clone() }))
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.0.load(SeqCst)
    }
}

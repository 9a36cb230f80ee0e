//! Validates a new revocation list: it must have a greater number and keep every revoked serial.
//!
//! The check runs before a list enters the log. The state machine accepts any greater number, because existing logs
//! must replay unchanged.

use quarry_wire::{certificate::Revocations, ids::CertificateSerial, signed::Signed};
use std::fmt;

/// Maximum serials in an error message, which has to fit in a gRPC trailer.
const SERIALS_SHOWN_MAX: usize = 32;

/// A revocation list cannot follow the one that the cluster holds.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub struct ListConflict {
    held: u64,
    offered: u64,
    /// Revoked serials that the offered list lacks.
    missing: Vec<CertificateSerial>,
}

impl fmt::Display for ListConflict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { held, offered, missing } = self;
        write!(f, "revocation list {offered} cannot follow the cluster's list {held}: ")?;
        match missing.len() {
            0 => f.write_str("its number is not greater")?,
            count => write!(f, "it lacks {count} of the revoked serials, and a revocation is permanent")?,
        }
        if missing.len() > SERIALS_SHOWN_MAX {
            write!(f, " (the first {SERIALS_SHOWN_MAX} follow)")?;
        }
        write!(
            f,
            "; use the newest file, or update this one: quarry keys revoke --root ROOT.KEY --list FILE --after {held}"
        )?;
        missing.iter().take(SERIALS_SHOWN_MAX).try_for_each(|serial| write!(f, " {}", serial.0))
    }
}

/// Checks that `offered` may replace `held`. The same list again is accepted.
pub(crate) fn check_successor(held: Option<&Signed<Revocations>>, offered: &Revocations) -> Result<(), ListConflict> {
    let Some(held) = held.map(|list| &list.statement) else { return Ok(()) };
    let missing: Vec<_> = held.serials.difference(&offered.serials).copied().collect();
    if offered == held || (missing.is_empty() && offered.number > held.number) {
        return Ok(());
    }
    Err(ListConflict { held: held.number, offered: offered.number, missing })
}

//! Request checks and refusals that several gRPC handlers share.

use quarry_proto::{
    refusal::Refusal,
    v1::{self},
};
use quarry_wire::limits::COMMIT_ENTRIES_MAX;

/// Maximum length of the reason for a key rotation, which is logged.
const REASON_BYTES_MAX: usize = 256;

/// Refuses empty and oversized batches.
pub(crate) fn check_count(entries: usize) -> Result<(), Refusal> {
    if entries == 0 {
        return Err(Refusal::malformed("entries", "at least one", "none"));
    }
    if entries > COMMIT_ENTRIES_MAX {
        return Err(Refusal::TooLarge(v1::TooLarge {
            what: "commit batch".to_owned(),
            limit: COMMIT_ENTRIES_MAX as u64,
            found: entries as u64,
        }));
    }
    Ok(())
}

pub(crate) fn check_reason(why: &str) -> Result<(), Refusal> {
    if why.len() <= REASON_BYTES_MAX {
        return Ok(());
    }
    Err(Refusal::malformed(
        "why",
        format_args!("at most {REASON_BYTES_MAX} bytes"),
        format_args!("{} bytes", why.len()),
    ))
}

pub(crate) fn not_ready(why: &str, retry_after_ms: u64) -> Refusal {
    Refusal::NotReady(v1::NotReady { why: why.to_owned(), retry_after_ms })
}

pub(crate) fn untrusted(why: &dyn ToString) -> Refusal {
    Refusal::Untrusted(v1::Untrusted { why: why.to_string() })
}

//! Writes the values of a store job in slices, each within a budget of its own.
//!
//! `budget/congestion.rs` decides how many values start together, and `budget/guard.rs` fits those into its window.

use crate::{
    Namespace, PutError,
    blocks::{
        BlockError, Outcome,
        budget::{
            congestion::Cut,
            guard::{Guard, Route, Transferred, slices},
        },
    },
    write::Put,
};
use tokio::time::Instant;

/// The result of writing one value.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Written {
    Yes,
    No,
    /// Another engine has stored the block meanwhile.
    Preceded,
    /// The put was indeterminate.
    Maybe,
}

/// The results of consecutive values.
#[derive(Default)]
struct Results {
    written: Vec<Written>,
    /// The first error.
    failure: Option<BlockError>,
}

/// Writes `values`. Stops at the first failed slice, so that a job does not lose a budget for each.
pub(super) async fn write(
    guard: &Guard,
    namespace: &Namespace,
    values: Vec<Put>,
    outcome: &mut Outcome,
) -> Vec<Written> {
    let mut all = vec![Written::No; values.len()];
    let step = |cut: Cut<Put>| async move { (cut.first, write_cut(guard, namespace, cut).await) };
    let record = |(first, Results { written, failure }): (usize, Results)| {
        all[first..][..written.len()].copy_from_slice(&written);
        let Some(failure) = failure else { return true };
        outcome.fail(failure);
        false
    };
    guard.congestion.run_cuts(values, |put| put.payload.len(), step, record).await;
    all
}

/// The values that were not started after a failure get no result.
async fn write_cut(guard: &Guard, namespace: &Namespace, cut: Cut<Put>) -> Results {
    // A slab then counts as busy with one small slice, so the next slice goes to another node.
    namespace.shared().writer.cap_shares(cut.slice_bytes);

    let put = |slice| write_slice(guard, namespace, slice, cut.ahead_kib);
    let slices = slices(cut.values, |put| put.payload.len());
    let mut lengths = Vec::from_iter(slices.iter().map(|slice| slice.parts.len())).into_iter();
    let mut results = Results::default();
    let record = |result: Result<Results, BlockError>| {
        let length = lengths.next().expect("each slice has one result");
        let slice = result.unwrap_or_else(|error| Results { written: vec![Written::No; length], failure: Some(error) });
        results.written.extend(slice.written);
        results.failure = results.failure.take().or(slice.failure);
        results.failure.is_none()
    };
    guard.run_slices(Route::Store, slices, put, record).await;
    results
}

async fn write_slice(guard: &Guard, namespace: &Namespace, values: Vec<Put>, ahead_kib: usize) -> Transferred<Results> {
    let began = Instant::now();
    let failed_before = guard.failed_transfers();
    let kib = values.iter().map(|put| put.payload.len()).sum::<usize>() >> 10;
    let results = namespace.put_versions(values).await;
    let is_advancing = guard.congestion.is_advancing();
    let others_stored = is_advancing || results.iter().any(Result::is_ok);

    let mut written = Vec::with_capacity(results.len());
    let mut failure = None;
    for result in results {
        written.push(match result {
            Ok(_) => Written::Yes,
            Err(
                PutError::Exists { .. } | PutError::StaleVersion { .. } | PutError::CompareFailed { current: Some(_) },
            ) => Written::Preceded,
            Err(error) => {
                let state = if matches!(error, PutError::Indeterminate { .. }) { Written::Maybe } else { Written::No };
                let reported = guard.report_put(began, others_stored, error);
                failure.get_or_insert(reported);
                state
            }
        });
    }

    if failure.is_none() {
        guard.congestion.record_success(ahead_kib + kib, began.elapsed());
    } else if is_advancing || guard.failed_transfers() > failed_before {
        guard.congestion.record_failure(began.elapsed());
    }
    Transferred { is_complete: failure.is_none(), result: Results { written, failure } }
}

//! Tests whether an S3 store refuses to commit over an object. No upload to the store starts before it has passed.
//!
//! The test takes a dozen requests in a row, where a small upload takes two. With one deadline for all of them, or with a
//! restart after each error, a busy store that could take uploads would never pass. Each step therefore has its own
//! deadline, and is repeated after a passing error.

use super::{PROBE, delete, done, is_refused, not_after, probe, random_key, stage, within_timeout};
use crate::{FailureKind, Origin, OriginError, Upload};
use quarry_wire::backoff::Backoff;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const RETRY: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(1));
/// How long after its first try a step may be repeated.
const RETRY_FOR: Duration = Duration::from_secs(15);

/// Whether the origin refuses to commit over an object. An empty object is tried too, because it takes another request.
pub(crate) async fn creates_once(origin: &dyn Origin) -> Result<bool, OriginError> {
    let key = random_key();
    let mut uploads = [PROBE, PROBE, &[]].map(|bytes| probe(&key, bytes));
    let [first, later @ ..] = &mut uploads;

    // The first request is not repeated: no progress is lost, and the caller learns of an outage at once.
    first.id = within_timeout(origin.begin(first)).await?;
    let verdict = refuses_all(origin, first, later).await;

    // The verdict stands even if the credentials cannot delete.
    let _ = step(|| delete(origin, &key)).await;
    for upload in uploads.iter().filter(|upload| !upload.id.is_empty()) {
        let _ = step(|| origin.abort(upload)).await;
    }
    verdict
}

/// Completes the upload `first`, and then tries to replace its object by each of the `later` ones.
async fn refuses_all(origin: &dyn Origin, first: &Upload, later: &mut [Upload]) -> Result<bool, OriginError> {
    let receipt = step(|| stage(origin, first)).await?;
    step(|| create(origin, first, &receipt)).await?;

    for upload in later {
        upload.id = step(|| origin.begin(upload)).await?;
        let receipt = step(|| stage(origin, upload)).await?;
        if !step(|| is_refused(origin, upload, &receipt)).await? {
            return Ok(false);
        }
    }
    Ok(true)
}

async fn create(origin: &dyn Origin, upload: &Upload, receipt: &str) -> Result<(), OriginError> {
    let head = origin.head(&upload.key).await?;
    // The key is random, so the object is that of an earlier try, which took effect despite its error.
    if head.object.is_some() {
        return Ok(());
    }
    done(origin.commit(upload, &[receipt.to_owned()], not_after(&head)).await, "an object has the probe's name")
}

/// Runs `work` with a deadline, and repeats it while the origin is unavailable.
async fn step<T, F: Future<Output = Result<T, OriginError>>>(work: impl Fn() -> F) -> Result<T, OriginError> {
    let give_up_at = Instant::now() + RETRY_FOR;
    let mut pause = RETRY.first;
    loop {
        match within_timeout(work()).await {
            Err(error) if error.kind == FailureKind::Unavailable && Instant::now() < give_up_at => sleep(pause).await,
            result => return result,
        }
        pause = RETRY.after(pause);
    }
}

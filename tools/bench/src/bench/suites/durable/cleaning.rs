//! The cost of cleaning: journal bytes per user byte while random values of a partly full journal are replaced.

use super::{MIB, Shape, Store, gib_per_second, wait_until};
use crate::bench::{
    Session,
    error::BenchError,
    report::{Row, Unit},
    values::{ValueSource, key, xorshift},
};
use quarry_client::{Namespace, PutError, PutItem};
use std::collections::BTreeSet;
use tokio::time::Instant;

const PREFIX: &str = "durable/cleaning";
const PERCENTS: [usize; 3] = [50, 70, 90];
/// Much smaller than a segment, so that segments rarely empty without cleaning.
const VALUE_BYTES: usize = 64 << 10;
/// Maximum values per call.
const BATCH: usize = 32;

pub(super) async fn run(session: &mut Session) -> Result<(), BenchError> {
    let names = |percent| ["journal-bytes", "rate"].map(|row| format!("{PREFIX}/full{percent}/{row}"));
    // The warm-up and the measurement each write the free space `passes` times.
    let (levels, journal_bytes, passes) = if session.tiny { (1, 16 * MIB, 1) } else { (PERCENTS.len(), 256 * MIB, 3) };
    let percents: Vec<usize> = PERCENTS.into_iter().take(levels).filter(|it| session.wants_any(&names(*it))).collect();
    if percents.is_empty() {
        return Ok(());
    }
    let store = Store::start(&session.env, Shape { copies: 1, region_bytes: 64 * MIB, journal_bytes }).await?;
    // The percentages refer to the space that values can use, which excludes the journal's own reserve.
    let capacity = usize::try_from(store.journal().await?.free_bytes).unwrap_or(journal_bytes) / VALUE_BYTES;
    let mut churn = Churn { namespace: &store.namespace, source: ValueSource::new(VALUE_BYTES), values: 0, random: 1 };
    for percent in percents {
        churn.grow_to(capacity * percent / 100).await?;
        let replaces = passes * (capacity - churn.values);
        churn.replace(replaces).await?;
        let before = store.journal().await?;
        let started = Instant::now();
        let bytes = (churn.replace(replaces).await? * VALUE_BYTES) as f64;
        let elapsed = started.elapsed();
        let after = store.journal().await?;

        let written = (after.written_bytes - before.written_bytes) as f64 / bytes;
        let cleaned = (after.cleaned_bytes - before.cleaned_bytes) as f64 / bytes;
        let [bytes_row, rate_row] = names(percent);
        session.push(Row::plain(bytes_row, Unit::BytesPerByte, written).against("without cleaning", written - cleaned));
        session.push(Row::plain(rate_row, Unit::GibPerSecond, gib_per_second(bytes, elapsed)));
    }
    store.stop().await
}

/// A set of values that are replaced at random.
struct Churn<'a> {
    namespace: &'a Namespace,
    source: ValueSource,
    values: usize,
    random: u64,
}

impl Churn<'_> {
    async fn grow_to(&mut self, values: usize) -> Result<(), BenchError> {
        for first in (self.values..values).step_by(BATCH) {
            self.put((first..values.min(first + BATCH)).collect()).await?;
        }
        self.values = values;
        Ok(())
    }

    /// Replaces at least `count` values and returns their number.
    async fn replace(&mut self, count: usize) -> Result<usize, BenchError> {
        let mut replaced = 0;
        while replaced < count {
            let draw = |_| (xorshift(&mut self.random) >> 32) as usize % self.values;
            let batch: BTreeSet<usize> = (0..BATCH).map(draw).collect();
            replaced += batch.len();
            self.put(batch).await?;
        }
        Ok(replaced)
    }

    /// Puts the values, and retries while the pages of replaced versions still fill the journal.
    async fn put(&self, mut pending: BTreeSet<usize>) -> Result<(), BenchError> {
        let attempt = async || {
            let items = pending.iter().map(|at| PutItem::replace(key(PREFIX, *at), self.source.value(*at))).collect();
            for (at, result) in std::mem::take(&mut pending).into_iter().zip(self.namespace.put_many(items).await) {
                match result {
                    Ok(_) => {}
                    Err(PutError::NoSpace { .. }) => pending.extend([at]),
                    Err(source) => return Err(BenchError::Put { case: PREFIX.to_owned(), source }),
                }
            }
            Ok(pending.is_empty())
        };
        wait_until("space in the journal", attempt).await
    }
}

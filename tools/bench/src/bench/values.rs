//! Generates and checks benchmark values. Values are distinct slices of one buffer, so creating them copies nothing.

use super::error::BenchError;
use bytes::Bytes;
use quarry_client::{GetError, Key, Namespace, PutError, PutItem, Value, Version};

/// The distance between consecutive values in the shared buffer.
const STEP: usize = 64;
/// The number of distinct values.
const STEPS: usize = 1 << 16;

/// Generates values of one size, or of sizes between two bounds.
#[derive(Clone, Debug)]
pub(crate) struct ValueSource {
    common: Bytes,
    least: usize,
    size: usize,
}

impl ValueSource {
    pub(crate) fn new(size: usize) -> Self {
        let mut state = 1_u64;
        let words = (size + STEP * STEPS).div_ceil(8);
        let mut common = Vec::with_capacity(words * 8);
        for _ in 0..words {
            // No two of the 64-byte windows are alike.
            common.extend(xorshift(&mut state).to_le_bytes());
        }
        Self { common: common.into(), least: size, size }
    }

    /// Values from `least` to `most` bytes. Every doubling of the size is as frequent as the others.
    pub(crate) fn mixed(least: usize, most: usize) -> Self {
        Self { least, ..Self::new(most) }
    }

    /// Bytes of the value with index `at`.
    #[expect(clippy::cast_possible_truncation, reason = "the result lies between two sizes")]
    pub(crate) fn size_of(&self, at: usize) -> usize {
        if self.least == self.size {
            return self.size;
        }
        // Multiples of the golden ratio spread evenly.
        let share = (at as f64 * 0.618_033_988_749_895).fract();
        ((self.least as f64 * (self.size as f64 / self.least as f64).powf(share)) as usize).min(self.size)
    }

    /// Bytes of the largest value.
    pub(crate) const fn size(&self) -> usize {
        self.size
    }

    /// The value with index `at`.
    pub(crate) fn value(&self, at: usize) -> Bytes {
        let start = at % STEPS * STEP;
        self.common.slice(start..start + self.size_of(at))
    }

    /// Put items that create the keys with these indices.
    pub(crate) fn items(&self, prefix: &str, numbers: impl IntoIterator<Item = usize>) -> Vec<PutItem> {
        numbers.into_iter().map(|at| PutItem::create(key(prefix, at), self.value(at))).collect()
    }

    /// Checks the contents returned by a `get_many` of these indices.
    pub(crate) fn check(
        &self,
        case: &str,
        prefix: &str,
        numbers: impl IntoIterator<Item = usize>,
        got: Vec<Result<Option<Value>, GetError>>,
    ) -> Result<(), BenchError> {
        for (at, got) in numbers.into_iter().zip(got) {
            let value = self.check_one(case, prefix, at, got)?;
            if value.bytes != self.value(at) {
                return Err(BenchError::Different { case: case.to_owned(), key: key(prefix, at).to_string() });
            }
        }
        Ok(())
    }

    /// Checks that a get returned a value of the right length.
    pub(crate) fn check_one(
        &self,
        case: &str,
        prefix: &str,
        at: usize,
        got: Result<Option<Value>, GetError>,
    ) -> Result<Value, BenchError> {
        let name = || key(prefix, at).to_string();
        let value = got.map_err(|source| BenchError::Get { case: case.to_owned(), source })?;
        let value = value.ok_or_else(|| BenchError::Lost { case: case.to_owned(), key: name() })?;
        if value.bytes.len() == self.size_of(at) {
            return Ok(value);
        }
        Err(BenchError::Different { case: case.to_owned(), key: name() })
    }

    /// Writes the values with these indices.
    pub(crate) async fn write(
        &self,
        namespace: &Namespace,
        prefix: &str,
        numbers: std::ops::Range<usize>,
    ) -> Result<(), BenchError> {
        let batch = (32_usize << 20).div_ceil(self.size).min(4096);
        for first in numbers.clone().step_by(batch) {
            let items = self.items(prefix, first..numbers.end.min(first + batch));
            check_puts("populating keys", namespace.put_many(items).await)?;
        }
        Ok(())
    }
}

/// Advances a nonzero `state` and returns the next pseudo-random number.
pub(crate) const fn xorshift(state: &mut u64) -> u64 {
    *state ^= *state << 13;
    *state ^= *state >> 7;
    *state ^= *state << 17;
    *state
}

/// The key with index `at`. Keys have no routing tag, so they spread over all shards.
pub(crate) fn key(prefix: &str, at: usize) -> Key {
    Key::new(format!("{prefix}/{at:07}")).expect("the key is short")
}

/// Fails if any put failed, because a partly failed call would distort the measurement.
pub(crate) fn check_puts(case: &str, results: Vec<Result<Version, PutError>>) -> Result<(), BenchError> {
    for result in results {
        result.map_err(|source| BenchError::Put { case: case.to_owned(), source })?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn values_are_distinct_and_deterministic() {
        let source = ValueSource::new(100);
        let values: BTreeSet<Bytes> = (0..STEPS).map(|at| source.value(at)).collect();
        assert_eq!(values.len(), STEPS);
        assert!(values.iter().all(|value| value.len() == 100));
        assert_eq!(source.value(7), ValueSource::new(100).value(7));
    }

    #[test]
    fn a_missing_or_different_value_is_an_error() {
        let source = ValueSource::new(10);
        let right = || Ok(Some(Value { bytes: source.value(0), version: Version::default() }));
        assert!(source.check("c", "p", [0], vec![right()]).is_ok());
        assert!(matches!(source.check("c", "p", [1], vec![right()]), Err(BenchError::Different { .. })));
        assert!(matches!(source.check("c", "p", [0], vec![Ok(None)]), Err(BenchError::Lost { .. })));
        let failed = Err(GetError::NotResident);
        assert!(matches!(source.check("c", "p", [0], vec![failed]), Err(BenchError::Get { .. })));
    }
}

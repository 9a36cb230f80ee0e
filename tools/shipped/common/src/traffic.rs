//! Sums and differences of the gRPC counters that servers report.

use quarry_proto::v1;
use std::collections::BTreeMap;

/// Call and byte counts by gRPC method, summed over processes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Traffic(BTreeMap<String, Moved>);

/// The traffic of one method.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Moved {
    /// The number of calls.
    pub calls: u64,
    /// Bytes of request and reply bodies combined.
    pub bytes: u64,
}

impl Traffic {
    /// Adds the counters of one server.
    pub fn add(&mut self, counters: &[v1::MethodCounter]) {
        for counter in counters {
            let moved = self.0.entry(counter.method.clone()).or_default();
            moved.calls += counter.calls;
            moved.bytes += counter.received_bytes + counter.sent_bytes;
        }
    }
    /// The increase since `before`, which must be an earlier reading of the same processes.
    #[must_use]
    pub fn since(&self, before: &Self) -> Self {
        let grown = |(method, now): (&String, &Moved)| {
            let was = before.0.get(method).copied().unwrap_or_default();
            let moved =
                Moved { calls: now.calls.saturating_sub(was.calls), bytes: now.bytes.saturating_sub(was.bytes) };
            if moved == Moved::default() {
                return None;
            }
            Some((method.clone(), moved))
        };
        Self(self.0.iter().filter_map(grown).collect())
    }
    /// Sums the methods that `wanted` selects.
    pub fn sum(&self, wanted: impl Fn(&str) -> bool) -> Moved {
        self.0.iter().filter(|(method, _)| wanted(method)).fold(Moved::default(), |sum, (_, moved)| Moved {
            calls: sum.calls + moved.calls,
            bytes: sum.bytes + moved.bytes,
        })
    }
    /// Iterates over the counters by method name.
    pub fn methods(&self) -> impl Iterator<Item = (&str, Moved)> {
        self.0.iter().map(|(method, moved)| (method.as_str(), *moved))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn traffic_is_summed_over_servers_and_counted_since_an_earlier_reading() {
        let counter = |method: &str, calls, received_bytes, sent_bytes| v1::MethodCounter {
            method: method.to_owned(),
            calls,
            received_bytes,
            sent_bytes,
        };
        let mut before = Traffic::default();
        before.add(&[counter("/a/X", 1, 10, 20), counter("/a/Y", 1, 1, 1)]);
        let mut after = Traffic::default();
        after.add(&[counter("/a/X", 2, 15, 40), counter("/a/Y", 1, 1, 1)]);
        after.add(&[counter("/a/Z", 5, 0, 7)]);
        let grown = after.since(&before);
        assert_eq!(
            grown.methods().collect::<Vec<_>>(),
            [("/a/X", Moved { calls: 1, bytes: 25 }), ("/a/Z", Moved { calls: 5, bytes: 7 }),]
        );
        assert_eq!(grown.sum(|method| method.ends_with('Z')), Moved { calls: 5, bytes: 7 });
    }
}

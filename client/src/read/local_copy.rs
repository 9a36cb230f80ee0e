//! Passes values from a data node on this host to a caller that scatters their bytes by itself, as weights do.
//!
//! This is a shortcut beside the loop in `reader.rs`. It tries one copy once, with the checks of `check.rs`. The caller
//! reads whatever it does not supply with a get, which retries and explains a failure.

use super::{
    Reader,
    check::{CopyError, Expected},
    pending::{PendingGet, State},
    resolve::cache::{CopyLocation, ValueLocation},
};
use crate::{boxed, checksum, endpoints::LocalSource};
use quarry_fabric::MappedSpan;
use quarry_proto::confirmation::Confirmation;
use quarry_wire::{
    frame::{HEADER_BYTES_MAX, header_bytes},
    ids::{Incarnation, NamespaceId, RegionId},
    key::Key,
};
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::time::Instant;

const INSIDE: &str = "the span has the whole frame";

/// The frame of a value in the mapped memory of a data node.
#[derive(Debug)]
pub(crate) struct LocalCopy {
    namespace: NamespaceId,
    key: Key,
    found: Arc<ValueLocation>,
    /// Index into the value's copies.
    copy: usize,
    source: Arc<LocalSource>,
    span: MappedSpan,
}

/// A finished read of a [`LocalCopy`].
#[derive(Debug)]
#[must_use = "the bytes that the read has passed on may be wrong"]
pub(crate) struct LocalRead {
    copy: LocalCopy,
    outcome: Result<(), CopyError>,
}

/// The source of each region that a lookup has met, or `None` if it cannot be mapped.
type Sources = BTreeMap<(RegionId, Incarnation), Option<Arc<LocalSource>>>;

impl Reader {
    /// Finds a local copy for each key that has a value of the given length. Returns `None` if any resolve has failed.
    #[boxed]
    pub(crate) async fn find_local(
        &self,
        namespace: NamespaceId,
        wanted: Vec<(Key, usize)>,
    ) -> Option<Vec<Option<LocalCopy>>> {
        let session = &self.fetcher.session;
        // The gets that follow a failure have a timeout of their own.
        let deadline = session.deadline().ok()?.min(Instant::now() + session.options.attempt_timeout);
        self.fetcher.endpoints.ready(deadline).await.ok()?;
        let (mut gets, lengths): (Vec<_>, Vec<_>) =
            wanted.into_iter().map(|(key, bytes)| (PendingGet::new(key, None), bytes as u64)).unzip();
        self.apply_cache(namespace, &mut gets);
        if gets.iter().any(PendingGet::needs_resolve) {
            self.resolve_pending(namespace, &mut gets, Confirmation::LeaderLease, deadline).await;
        }

        let (total, mut sources) = (lengths.iter().sum(), Sources::new());
        let mut copies = Vec::with_capacity(gets.len());
        for (get, bytes) in gets.into_iter().zip(lengths) {
            copies.push(match get.state {
                State::Found { found, .. } if found.payload_bytes == bytes => {
                    self.map_copy(namespace, get.key, found, &mut sources, total).await
                }
                State::Done(Err(_)) => return None,
                State::Found { .. } | State::Unresolved { .. } | State::Done(Ok(_)) => None,
            });
        }
        Some(copies)
    }

    /// Maps the first copy that is on this host. Its lookup has `total` bytes.
    async fn map_copy(
        &self,
        namespace: NamespaceId,
        key: Key,
        found: Arc<ValueLocation>,
        sources: &mut Sources,
        total: u64,
    ) -> Option<LocalCopy> {
        let bytes = header_bytes(key.as_bytes().len()) as u64 + found.payload_bytes;
        for (copy, location) in found.copies.iter().enumerate().filter(|(_, it)| it.is_attested()) {
            let region = (location.region, location.incarnation);
            let Some(source) = sources.entry(region).or_insert_with(|| self.local_source(location, total)).clone()
            else {
                continue;
            };
            if let Some(span) = self.fetcher.endpoints.map(&source, location.offset, bytes).await {
                return Some(LocalCopy { namespace, key, found: Arc::clone(&found), copy, source, span });
            }
            // A node that does not answer must cost one wait, not one for each value.
            sources.insert(region, None);
        }
        None
    }

    fn local_source(&self, location: &CopyLocation, bytes: u64) -> Option<Arc<LocalSource>> {
        let record = self.fetcher.session.control.view().read().record(location.region, location.incarnation).cloned();
        self.fetcher.endpoints.local_source(&record?, bytes).map(Arc::new)
    }

    /// Passes the payload to `consume` in small pieces, each with its offset, and then verifies what it has passed.
    /// Blocks, and may run on any thread.
    pub(crate) fn read_local(&self, copy: LocalCopy, mut consume: impl FnMut(usize, &[u8])) -> LocalRead {
        let LocalCopy { namespace, key, found, span, .. } = &copy;
        let mut head = [0; HEADER_BYTES_MAX];
        let head = &mut head[..header_bytes(key.as_bytes().len())];
        span.copy_out(0, head).expect(INSIDE);
        let payload = checksum::relayed(copy.payload_bytes(), |offset, piece| {
            span.copy_out(head.len() + offset, piece).expect(INSIDE);
            consume(offset, piece);
        });
        let node = found.copies[copy.copy].region.node;
        let outcome = if span.is_valid() {
            Expected { namespace: *namespace, key, found, node, lease_end: found.lease_end }.check(
                head,
                payload,
                &*self.fetcher.session.options.clock,
            )
        } else {
            Err(CopyError::Unreachable { node, last: "its local path has closed".to_owned() })
        };
        LocalRead { copy, outcome }
    }

    /// Counts `reads` as the gets of one call that took `elapsed`, and reports the corrupt copies to their holders.
    pub(crate) fn record_local<'a>(&self, reads: impl Iterator<Item = &'a LocalRead>, elapsed: Duration) {
        let counters = &self.fetcher.session.counters;
        let mut lengths = Vec::new();
        for LocalRead { copy, outcome } in reads {
            match outcome {
                Ok(()) => {
                    self.fetcher.endpoints.record_mapped_read(&copy.source.fabric, copy.found.payload_bytes);
                    lengths.push(copy.payload_bytes());
                }
                Err(CopyError::Corrupt { .. }) => {
                    let CopyLocation { region, incarnation, offset, .. } = copy.found.copies[copy.copy];
                    counters.damaged.add(1);
                    self.fetcher.damage.report(copy.namespace, &copy.key, &copy.found, (region, incarnation), offset);
                }
                Err(error) => tracing::debug!(key = %copy.key, ?error, "local copy not read"),
            }
        }
        if !lengths.is_empty() {
            counters.meters.record_get(elapsed, lengths.into_iter().map(|bytes| Ok(Some(bytes))));
        }
    }
}

impl LocalCopy {
    fn payload_bytes(&self) -> usize {
        usize::try_from(self.found.payload_bytes).expect("it equals the length that the caller has given")
    }
}

impl LocalRead {
    /// Whether the bytes that it has passed on are the value.
    pub(crate) const fn is_verified(&self) -> bool {
        self.outcome.is_ok()
    }
}

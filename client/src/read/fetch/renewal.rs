//! Renews the leases of a fetch that outlasts them, so that a slow read loses none of its bytes.
//!
//! The bytes count if the new lease names the same copy (*Leases hold*, `tests/models/src/renewal.rs`). A gap between the
//! leases therefore does no harm, and a renewal starts only when a read needs it. It covers the whole batch.

use super::{execution::Batch, plan::Frame};
use crate::endpoints::Direction;
use quarry_wire::key::Key;

impl Batch<'_> {
    /// Tries once to have a lease on the values of `frames`.
    pub(super) async fn keep_leased(&self, frames: &[Frame]) {
        if self.needs_renewal(frames) {
            Box::pin(self.renew(frames)).await;
        }
    }

    fn needs_renewal(&self, frames: &[Frame]) -> bool {
        let now = self.fetcher.session.options.clock.boot();
        let gets = self.gets.lock();
        frames.iter().any(|frame| gets[frame.get].needs_renewal(now))
    }

    async fn renew(&self, frames: &[Frame]) {
        let _turn = self.renewing.lock().await;
        if !self.needs_renewal(frames) {
            return;
        }
        let (session, call) = (&self.fetcher.session, self.call);
        let now = session.options.clock.boot();
        let (indexes, keys): (Vec<usize>, Vec<Key>) = {
            let gets = self.gets.lock();
            let unleased = gets.iter().enumerate().filter(|(_, get)| get.needs_renewal(now));
            unleased.map(|(index, get)| (index, get.key.clone())).unzip()
        };
        // The batch may have waited behind other reads for longer than its timeout.
        call.deadline.follow(self.fetcher.endpoints.last_progress(Direction::Read));
        let resolves = &self.fetcher.resolves;
        let resolved = resolves.resolve(session, call.namespace, &keys, call.confirmation, call.deadline.at()).await;

        let mut gets = self.gets.lock();
        indexes.into_iter().zip(resolved).for_each(|(index, resolved)| gets[index].renew(resolved));
    }
}

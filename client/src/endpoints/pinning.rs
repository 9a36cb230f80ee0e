//! Which memory the fabric can use where it is, and pinning a caller's pool ahead of its first transfer.
//!
//! A card must pin memory before it moves any of it, at about 80 ms per GB. TCP pins nothing, also on a host with a card.
//!
//! To *pin* here means to lock memory and register it with an RDMA card. It is unrelated to the pins of values. A pool
//! is *kept* if it stays registered between transfers, and `Endpoints::readers` lists those pools.

use super::{Endpoints, rails::HAS_CARD};
use futures::future::join_all;
use quarry_fabric::{FabricAddress, FabricError, Pinned, Pool, Provider};
use quarry_wire::{ids::NodeId, region::RegionRecord};
use std::{
    collections::BTreeSet,
    net::IpAddr,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};
use tokio::{
    task::spawn_blocking,
    time::{Instant, timeout},
};

/// This many nodes are asked which of this host's cards they need. The nodes of a fleet are wired alike.
const NODES_ASKED: usize = 8;
/// Pinning may take this long, and a nanosecond per byte, which lets a dozen cards take turns.
const PIN_TIMEOUT: Duration = Duration::from_secs(10);

impl Endpoints {
    /// Whether many reads can target `pool`. A card would register all of it for each, unless it is kept.
    pub(crate) fn is_cheap_target(&self, pool: &Arc<Pool>) -> bool {
        !self.uses_card() || self.readers.lock().iter().any(|kept| Arc::ptr_eq(kept, pool))
    }

    /// Whether a write can send `bytes` from where they are. A card would register them first, unless their pool is kept.
    pub(crate) fn is_cheap_source(&self, bytes: &[u8]) -> bool {
        !self.uses_card() || self.readers.lock().iter().any(|kept| kept.contains(bytes))
    }

    /// Whether transfers go through a card. Before the first one, the region record of any data node decides. Without a
    /// record, a host that has a card expects to use it.
    fn uses_card(&self) -> bool {
        let is_expected = || {
            let is_unused = self.open.lock().is_empty();
            let is_card = |record: &RegionRecord| Provider::is_card_name(&record.provider);
            is_unused && self.session.control.view().read().any_record().is_none_or(is_card)
        };
        *HAS_CARD && (self.has_used_card.load(Ordering::Relaxed) || is_expected())
    }

    /// Pins `pool` on the cards through which this client reaches the data nodes.
    pub(crate) async fn pin(&self, pool: &Arc<Pool>) -> Result<Vec<Pinned>, FabricError> {
        if !*HAS_CARD {
            return Ok(Vec::new());
        }
        let records: Vec<RegionRecord> = {
            let view = self.session.control.view().read();
            let first = |node: NodeId| view.first_record(node).cloned();
            view.live_nodes().into_iter().filter_map(first).take(NODES_ASKED).collect()
        };
        let cards: BTreeSet<_> =
            join_all(records.iter().map(|it| self.cards_towards(it))).await.into_iter().flatten().collect();
        let limit = PIN_TIMEOUT + Duration::from_nanos(pool.capacity() as u64);
        let domains = Arc::clone(&self.domains);
        let pool = Arc::clone(pool);
        let pin = move |(provider, ip): (String, IpAddr)| {
            let domains = Arc::clone(&domains);
            let pool = Arc::clone(&pool);
            spawn_blocking(move || domains.pin(&Provider::named(&provider)?, ip, &pool))
        };
        let pinned = timeout(limit, join_all(cards.into_iter().map(pin))).await.map_err(|_| FabricError::System {
            call: "pinning memory",
            text: format!("the NIC has not finished after {} s", limit.as_secs()),
            hint: "",
        })?;
        pinned.into_iter().map(|it| it.unwrap_or(Err(FabricError::Closed { what: "runtime" }))).collect()
    }

    /// The provider and the local address of each card that transfers with the node of `record` use.
    async fn cards_towards(&self, record: &RegionRecord) -> Vec<(String, IpAddr)> {
        let node = record.region.node;
        self.rails.describe(node, Instant::now() + self.session.options.attempt_timeout).await;
        let mut cards: Vec<_> = self.rails.routes_in_use(node).into_iter().map(|it| (it.provider, it.local)).collect();
        if cards.is_empty() {
            let ip = FabricAddress::from_bytes(record.address.as_bytes()).ok().and_then(|address| address.ip());
            cards.push((record.provider.clone(), self.rails.local.address_towards(&record.provider, ip)));
        }
        cards.retain(|(provider, _)| Provider::is_card_name(provider));
        cards
    }
}

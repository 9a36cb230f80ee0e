//! Finds the further stripes of the regions that large batches read.
//!
//! A stripe is one of a region's reader endpoints, with a connection and a thread of its own at both ends. A batch
//! never waits for a lookup: it reads through the endpoint of the region record until the others are known.
//!
//! A *lookup* here is the call `OpenStripes`, which asks the data node for their addresses.

use crate::session::{Session, retry::Fault};
use parking_lot::Mutex;
use quarry_fabric::FabricAddress;
use quarry_proto::{rpc, v1};
use quarry_wire::ids::RegionId;
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::time::Instant;

/// A batch uses stripes if it reads at least this much from one region.
pub(crate) const STRIPED_BYTES_MIN: u64 = 8 << 20;
/// How long a region is read without stripes after its node had none, or after a failure.
const RETRY_AFTER: Duration = Duration::from_secs(30);

#[derive(Debug)]
pub(crate) struct Stripes {
    session: Arc<Session>,
    /// By region and rail.
    regions: Mutex<BTreeMap<(RegionId, u32), Known>>,
}

#[derive(Debug)]
struct Known {
    /// The read key for which the stripes were opened. A new epoch has another key, and needs new stripes.
    key: u64,
    addresses: Vec<FabricAddress>,
    since: Instant,
}

impl Stripes {
    pub(crate) fn new(session: Arc<Session>) -> Arc<Self> {
        Arc::new(Self { session, regions: Mutex::default() })
    }

    /// The known further stripes of `region` on `rail`, where it has `key`. Starts a lookup of `wanted` if one is due.
    pub(crate) fn of(self: &Arc<Self>, region: RegionId, rail: u32, key: u64, wanted: usize) -> Vec<FabricAddress> {
        let mut regions = self.regions.lock();
        if let Some(known) = regions.get(&(region, rail)).filter(|known| known.key == key)
            && (!known.addresses.is_empty() || known.since.elapsed() < RETRY_AFTER)
        {
            return known.addresses.clone();
        }
        regions.insert((region, rail), Known { key, addresses: Vec::new(), since: Instant::now() });
        let this = Arc::clone(self);
        self.session.tasks.spawn(async move {
            tokio::select! {
                () = this.session.closing() => {}
                result = this.look_up(region, rail, key, wanted) => tracing::debug!(%region, ?result, "stripe lookup ended"),
            }
        });
        Vec::new()
    }

    /// Stops using a region's stripes, so that a retry needs only the first endpoint of a rail.
    pub(crate) fn forget(&self, region: RegionId) {
        for (_, known) in self.regions.lock().range_mut((region, 0)..=(region, u32::MAX)) {
            known.addresses = Vec::new();
            known.since = Instant::now();
        }
    }

    async fn look_up(&self, region: RegionId, rail: u32, key: u64, wanted: usize) -> Result<(), Fault> {
        let stripes = u32::try_from(wanted).expect("a provider has few stripes");
        let request = v1::OpenStripesRequest { region: region.index.0, stripes, rail };
        let until = Instant::now() + self.session.options.attempt_timeout;
        let reply = self.session.control.try_node(region.node, rpc::open_stripes(&request), until).await?;
        let addresses = reply.addresses.iter().take(wanted - 1).map(|address| FabricAddress::from_bytes(address));
        let addresses = addresses.collect::<Result<_, _>>().map_err(|error| Fault::Untrusted(error.to_string()))?;
        if let Some(known) = self.regions.lock().get_mut(&(region, rail)).filter(|known| known.key == key) {
            known.addresses = addresses;
        }
        Ok(())
    }
}

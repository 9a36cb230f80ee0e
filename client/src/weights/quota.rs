//! The quota that a model needs, which the guide and the error of a publish both advise.

use super::{error::WeightsError, layout::Layout, model::Model};
use crate::error::PutError;
use quarry_proto::refusal::QUOTA;
use quarry_wire::key::Key;

/// Six versions exist at most: the last two, the served one, the next one, one that a slow reader holds, and one that a
/// new leader cannot vouch for. Their slots are up to an eighth larger, and the shards get uneven numbers of them.
const VERSIONS: u64 = 8;
/// Each shard has an equal share of the quota. The fewer packs it gets, the further their number is from the average.
const SHARD_BYTES_MIN: u64 = 32 << 20;
/// This part of a model is at least 32 packs.
const SHARD_DIVISOR: u64 = 64;

fn needed(model_bytes: u64, copies: u8, shards: u32) -> u64 {
    let per_shard = SHARD_BYTES_MIN.max(model_bytes / SHARD_DIVISOR);
    u64::from(copies) * (VERSIONS * model_bytes + u64::from(shards) * per_shard)
}

impl Model {
    /// Adds a quota that suffices to the error about an exhausted one.
    pub(super) async fn advise(&self, error: WeightsError, layout: &Layout) -> WeightsError {
        let shortage = match error {
            WeightsError::Put(it) if matches!(&it, PutError::NoSpace { resource, .. } if resource.starts_with(QUOTA)) => {
                it
            }
            other => return other,
        };
        let (control, info) = (&self.session().control, self.namespace.info());
        let own = needed(layout.bytes() as u64, info.copies, control.shards());
        if let Ok(deadline) = self.session().deadline() {
            // If this fails, the last known quota stands in.
            drop(control.describe(deadline).await);
        }
        let quota = control.view().read().namespace(&info.name).and_then(|it| it.quota_bytes).unwrap_or(0);
        // Other values, or further held or tagged versions, may use all of the present quota.
        let has_tags = self.read().await.is_ok_and(|seen| seen.head.tags().next().is_some());
        let is_taken = quota >= own || has_tags || !self.is_alone().await.unwrap_or(false);
        WeightsError::NoSpace { shortage, needed_bytes: own + if is_taken { quota } else { 0 } }
    }

    /// Whether the namespace has no keys but those of this model.
    async fn is_alone(&self) -> Result<bool, WeightsError> {
        let prefix = self.keys.prefix.as_bytes();
        let last = Key::new([prefix, &[u8::MAX]].concat()).expect("the keys of a model are longer");
        let (first, beyond) =
            tokio::try_join!(self.namespace.list("", None, 1), self.namespace.list("", Some(&last), 1))?;
        Ok(first.entries.iter().all(|it| it.key.as_bytes().starts_with(prefix)) && beyond.entries.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        weights::packs::tests::trained,
        write::{pool_key::SlabPoolKey, put_options::Terms},
    };
    use quarry_head::{Attempt, Keys, VersionId};
    use quarry_wire::ids::NamespaceId;

    #[test]
    fn any_six_versions_in_a_row_fit_the_share_of_every_shard() {
        let keys = Keys::new("policy").unwrap();
        for (layers, width, shards) in [(1, 8, 64), (4, 1000, 1), (4, 1000, 8), (30, 1536, 64), (40, 9000, 64)] {
            let layout = trained(layers, &[("up", &[3 * width, width]), ("norm", &[width])], 8);
            let packs = layout.packs(None);
            let slots_of = |step| {
                let attempt = Attempt { id: VersionId { step, random: step + 1 }, revision: step };
                let mut slots = vec![0; shards as usize + 1];
                for pack in &packs {
                    let (key, bytes) = (keys.pack(attempt, pack.numbers), pack.bytes() as u64);
                    let pool = SlabPoolKey::of(NamespaceId(1), Terms::default(), &key, bytes, shards).unwrap();
                    slots[pool.shard.0 as usize] += u64::from(pool.slot_size);
                }
                slots
            };
            let share = needed(layout.bytes() as u64, 1, shards) / u64::from(shards);
            for six in Vec::from_iter((0..16).map(slots_of)).windows(6) {
                let fullest = (0..=shards as usize).map(|shard| six.iter().map(|it| it[shard]).sum::<u64>()).max();
                assert!(fullest <= Some(share), "{fullest:?} of {share} bytes, with {shards} shards");
            }
        }
    }
}

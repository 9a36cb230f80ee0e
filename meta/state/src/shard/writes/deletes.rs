//! Deletes. A deleted key's copies are quarantined, and the key can be created again immediately.
//!
//! The pages of objects are exempt: only their session or manifest frees them.

use crate::{
    requests::{RequestId, RequestRefusal},
    shard::{DeleteKey, DeleteRefusal, Deleted, RequestOutcome, Shard, ValueKey},
};
use quarry_wire::ids::NamespaceId;

impl Shard {
    pub(in crate::shard) fn delete(
        &mut self,
        request: RequestId,
        namespace: NamespaceId,
        keys: &[DeleteKey],
    ) -> Result<Vec<Result<Deleted, DeleteRefusal>>, RequestRefusal> {
        match self.requests.lookup(self.now, self.settings.outcome_kept, request)? {
            Some(RequestOutcome::Delete(outcomes)) => return Ok(outcomes),
            Some(RequestOutcome::Grant(_) | RequestOutcome::Pin(_) | RequestOutcome::Renew(_)) => {
                return Err(RequestRefusal::Taken);
            }
            None => {}
        }
        let mut outcomes = Vec::with_capacity(keys.len());
        for key in keys {
            outcomes.push(self.delete_one(namespace, key));
        }
        self.record_outcome(namespace, request, &RequestOutcome::Delete(outcomes.clone()));
        Ok(outcomes)
    }

    fn delete_one(&mut self, namespace: NamespaceId, target: &DeleteKey) -> Result<Deleted, DeleteRefusal> {
        let shard = target.key.shard(namespace, self.settings.shards);
        if shard != self.id {
            return Err(DeleteRefusal::WrongShard { expected: shard, found: self.id });
        }
        if self.holds_objects(namespace) {
            return Err(DeleteRefusal::NotFound);
        }
        // `version` ignores a value whose disk is unusable now. It must be deleted too, or it would return with the
        // disk.
        let on_disk = || Some(self.tier.entries.get(&ValueKey::new(namespace, target.key.clone()))?.version);
        let version = self.version(namespace, &target.key).or_else(on_disk).ok_or(DeleteRefusal::NotFound)?;
        if let Some(expected) = target.expected.filter(|expected| *expected != version) {
            return Err(DeleteRefusal::CompareFailed { expected, current: version });
        }
        self.remove_value(&ValueKey::new(namespace, target.key.clone()));
        Ok(Deleted { version })
    }
}

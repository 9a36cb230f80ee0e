//! Stores and reads the list of objects that a marker names.
//!
//! The marker's shard keeps the list. A put sends it before it publishes the marker. A long list takes several calls in
//! either direction.

use crate::{
    boxed,
    error::untrusted,
    limits::TimeLimit,
    objects::{Objects, error::ObjectError, put::session::PutSession, types::named_count},
};
use quarry_proto::{objects, rpc, v1};
use quarry_wire::{
    ids::ShardId,
    object::{NAMED_BYTES_PER_CALL_MAX, NAMED_MAX, Named, ObjectKey, UploadState, named_bytes},
    version::Version,
};

impl Objects {
    /// Returns the objects that a marker names, as given to [`ObjectOptions::after`](crate::ObjectOptions::after).
    /// The list of any other object is empty. `None` if the cluster has no such object: the origin keeps no list.
    ///
    /// # Errors
    /// [`ObjectError::Deleted`] if the marker is deleted or replaced during the call.
    pub async fn named_by(&self, key: impl AsRef<[u8]>) -> Result<Option<Vec<(ObjectKey, Version)>>, ObjectError> {
        let key = ObjectKey::new(key);
        self.call("named_by", async { Ok(read(self, &key?).await?.map(|(_, names)| names)) }).await
    }
}

/// Sends the list of an open session, and fails if a named object has expired. Idempotent.
pub(crate) async fn store(session: &PutSession, mut names: &[Named], limit: TimeLimit) -> Result<(), ObjectError> {
    let mut offset = 0;
    while !names.is_empty() {
        let (batch, rest) = names.split_at(fitting(names));
        let call = |shard: ShardId| async move {
            let objects = batch.iter().map(Into::into).collect();
            let request = v1::NameObjectsRequest { session: Some(session.message(shard)), offset, objects };
            session.shards.control().call_leader(shard.0, rpc::name_objects(&request), limit.step()).await
        };
        let reply = session.shards.routed(&session.key, call).await?;
        if let Some(key) = reply.expired {
            let key = ObjectKey::new(key).map_err(|it| untrusted(&it.to_string()))?;
            return Err(ObjectError::Expired { key, state: UploadState::Expired });
        }
        if reply.ended {
            return Err(session.ended());
        }
        names = rest;
        offset += named_count(batch);
    }
    Ok(())
}

/// The version of an object and its list.
#[boxed]
pub(crate) async fn read(objects: &Objects, key: &ObjectKey) -> Result<Option<(Version, Vec<Named>)>, ObjectError> {
    let shards = &objects.shards();
    let limit = objects.limit()?;
    let mut first = None;
    let mut names = Vec::new();
    loop {
        let offset = named_count(&names);
        let call = |shard: ShardId| async move {
            let request = v1::ListNamedRequest { marker: Some(shards.keys(shard, &[key])), offset };
            shards.control().call_leader(shard.0, rpc::list_named(&request), limit.step()).await
        };
        let reply = shards.routed(key, call).await?;
        let version = reply.version.map(Version::try_from).transpose().map_err(|it| untrusted(&it.to_string()))?;
        // Every reply must describe the version that the first one did, or the list would mix two markers.
        if *first.get_or_insert(version) != version {
            return Err(ObjectError::Deleted { key: key.clone() });
        }
        if reply.more && (reply.objects.is_empty() || offset > NAMED_MAX) {
            return Err(untrusted("the list of a marker does not end").into());
        }
        names.extend(objects::named(reply.objects).map_err(|it| untrusted(&it.to_string()))?);
        if !reply.more {
            return Ok(version.map(|version| (version, names)));
        }
    }
}

/// The number of leading names that fit one call.
fn fitting(names: &[Named]) -> usize {
    let mut bytes = 0;
    let fits = |named: &&Named| {
        bytes += named_bytes(named);
        bytes <= NAMED_BYTES_PER_CALL_MAX
    };
    names.iter().take_while(fits).count()
}

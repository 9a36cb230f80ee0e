//! The calls about the list of objects that a marker names.
//!
//! A writer sends the list in pieces (`NameObjects`), and clients read it (`ListNamed`). The marker's leader asks the
//! shards of those objects to upload them (`PersistNamed`) and to *keep* them, which suspends their TTLs (`KeepNamed`).
//! Those shards ask back whether that is still needed (`CheckKeeper`). `CountPuts` counts the open puts under a prefix.

use super::{ObjectsService, refused, sessions::propose_for_session};
use crate::{
    calls::refusals,
    objects::{KeepTerms, Urge, check_keeper, keep_named, persist_named},
    replica::hosted::Hosted,
    shard::HostedShard,
};
use quarry_meta_state::{
    Shard,
    shard::objects::{Keeper, NameList, ObjectCommand, ObjectId, ObjectRefusal},
};
use quarry_proto::{convert::required, objects, refusal::Refusal, v1};
use quarry_trust::Caller;
use quarry_wire::{
    ids::NamespaceId,
    object::{NAMED_BYTES_PER_CALL_MAX, NAMED_MAX, NAMED_PER_CALL_MAX, Named, named_bytes},
};
use tokio::time::Instant;

impl ObjectsService {
    pub(super) async fn name_objects(
        &self,
        v1::NameObjectsRequest { session, offset, objects }: v1::NameObjectsRequest,
        caller: Caller,
        deadline: Instant,
    ) -> Result<v1::NameObjectsReply, Refusal> {
        let (shard, object) = self.session(required("session", session)?, &caller, "NameObjects")?;
        let names = objects::named(objects)?;
        let found: u64 = names.iter().map(named_bytes).sum();
        if found > NAMED_BYTES_PER_CALL_MAX {
            let what = "named objects".to_owned();
            return Err(Refusal::TooLarge(v1::TooLarge { what, limit: NAMED_BYTES_PER_CALL_MAX, found }));
        }

        let namespace = object.namespace;
        let command = ObjectCommand::Name { object: object.clone(), offset, names: names.clone() };
        let done = propose_for_session(shard, namespace, command, deadline).await?;
        match done.outcome {
            Ok(_) => Box::pin(self.keep_for_session(shard, object, &names, deadline)).await,
            Err(ObjectRefusal::Ended) => Ok(v1::NameObjectsReply { ended: true, expired: None }),
            Err(refusal) => Err(refused(refusal, done.at)),
        }
    }

    /// Keeps the objects that a session has just named, if its upload will be due. Ends the session if one has expired.
    async fn keep_for_session(
        &self,
        shard: &HostedShard,
        marker: ObjectId,
        names: &[Named],
        deadline: Instant,
    ) -> Result<v1::NameObjectsReply, Refusal> {
        let keeper = shard.hosted.read(|state| state.keeper_of(&marker));
        // The files of a save share their options, so a TTL of the marker explains a missing part.
        let missing_counts =
            shard.hosted.read(|state| state.session_terms(&marker).is_some_and(|it| it.hold.is_some()));
        let terms = KeepTerms { namespace: marker.namespace, keeper: keeper.as_ref(), missing_counts };
        let expired = self.keeps.keep(names, terms, deadline).await?.expired;
        if expired.is_some() {
            shard.propose_object(ObjectCommand::Abort(marker), deadline).await?;
        }
        Ok(v1::NameObjectsReply { ended: expired.is_some(), expired })
    }

    /// Keeps what the due markers among `objects` name. A marker's next round reports an object that has expired.
    pub(super) async fn keep_for_markers(
        &self,
        replica: &Hosted<Shard>,
        objects: &[ObjectId],
        deadline: Instant,
    ) -> Result<(), Refusal> {
        for id in objects {
            let Some(record) = replica.read(|state| state.object_version(id).cloned()) else { continue };
            let Some(keeper) = record.keeper() else { continue };
            let names: Vec<Named> = record.extras.named.starting_at(0).cloned().collect();
            let terms = KeepTerms { namespace: id.namespace, keeper: Some(&keeper), missing_counts: false };
            self.keeps.keep(&names, terms, deadline).await?;
        }
        Ok(())
    }

    pub(super) async fn list_named(
        &self,
        v1::ListNamedRequest { marker, offset }: v1::ListNamedRequest,
        deadline: Instant,
    ) -> Result<v1::ListNamedReply, Refusal> {
        let marker = required("marker", marker)?;
        let [key] = &marker.keys[..] else { return Err(Refusal::malformed("keys", "one key", marker.keys.len())) };
        let namespace = NamespaceId(marker.namespace);
        let (shard, _) = self.enter(marker.shard, namespace, marker.seen, deadline).await?;
        let key = self.key(shard.id, namespace, key)?;
        let read = |state: &Shard, _| state.object(namespace, &key).filter(|it| it.manifest.is_some()).cloned();
        let Some(record) = shard.hosted.read_linearized(deadline, read).await? else {
            return Ok(v1::ListNamedReply::default());
        };
        let mut names = record.extras.named.starting_at(offset);
        let objects = names.by_ref().take(NAMED_PER_CALL_MAX).map(Into::into).collect();
        Ok(v1::ListNamedReply { version: Some(record.id.version.into()), objects, more: names.next().is_some() })
    }

    pub(super) async fn persist_named(
        &self,
        request: v1::PersistNamedRequest,
        deadline: Instant,
    ) -> Result<v1::PersistNamedReply, Refusal> {
        let names = names_of_call(request.objects)?;
        let keeper = request.keeper.map(keeper).transpose()?;
        let namespace = NamespaceId(request.namespace);
        let (shard, _) = self.enter(request.shard, namespace, None, deadline).await?;
        let urge = Urge { restart: request.restart, is_awaited: request.awaited, keeper: keeper.as_ref() };
        persist_named(shard, namespace, &names, urge, deadline).await
    }

    pub(super) async fn keep_named(
        &self,
        request: v1::KeepNamedRequest,
        deadline: Instant,
    ) -> Result<v1::KeepNamedReply, Refusal> {
        let names = names_of_call(request.objects)?;
        let keeper = request.keeper.map(keeper).transpose()?;
        let namespace = NamespaceId(request.namespace);
        let (shard, _) = self.enter(request.shard, namespace, None, deadline).await?;
        let terms = KeepTerms { namespace, keeper: keeper.as_ref(), missing_counts: request.missing_counts };
        keep_named(shard, &names, terms, deadline).await
    }

    pub(super) async fn check_keeper(
        &self,
        request: v1::Keeper,
        deadline: Instant,
    ) -> Result<v1::CheckKeeperReply, Refusal> {
        self.groups.ensure_bootstrapped()?;
        let keeper = keeper(request)?;
        let shard = keeper.marker.key.shard(keeper.marker.namespace, self.groups.shard_count());
        check_keeper(self.groups.shard(shard)?, &keeper, deadline).await
    }

    pub(super) async fn count_puts(
        &self,
        request: v1::ListRequest,
        deadline: Instant,
    ) -> Result<v1::CountPutsReply, Refusal> {
        let namespace = NamespaceId(request.namespace);
        let (shard, _) = self.enter(request.shard, namespace, request.seen, deadline).await?;
        let count = |state: &Shard, _| v1::CountPutsReply { open: state.count_puts(namespace, &request.prefix) };
        shard.hosted.read_linearized(deadline, count).await
    }
}

fn names_of_call(objects: Vec<v1::NamedObject>) -> Result<Vec<Named>, Refusal> {
    if objects.len() > NAMED_PER_CALL_MAX {
        return Err(refusals::too_large("named objects", NAMED_PER_CALL_MAX, objects.len()));
    }
    objects::named(objects)
}

fn keeper(v1::Keeper { namespace, marker, revision }: v1::Keeper) -> Result<Keeper, Refusal> {
    let marker = required("marker", marker)?;
    let key = objects::record_key(&marker.key)?;
    let version = required("version", marker.version)?.try_into()?;
    Ok(Keeper { marker: ObjectId { namespace: NamespaceId(namespace), key, version }, revision })
}

/// Validates the number of objects that a put announces.
pub(super) fn announced(request: &v1::OpenObjectRequest) -> Result<NameList, Refusal> {
    let named = request.named;
    if named > 0 && request.multipart {
        return Err(Refusal::malformed("named", "0 in a multipart upload", named));
    }
    if named > NAMED_MAX {
        return Err(refusals::too_large("named objects", NAMED_MAX as usize, named as usize));
    }
    Ok(NameList::expecting(named))
}

/// The refusal of a list that the shard has no room for.
pub(super) fn no_room() -> Refusal {
    let resource = "the lists of markers (256 MiB per shard; delete older markers)".to_owned();
    let needed_bytes = NAMED_BYTES_PER_CALL_MAX;
    Refusal::NoSpace(v1::NoSpace { resource, needed_bytes, terminal: true, ..Default::default() })
}

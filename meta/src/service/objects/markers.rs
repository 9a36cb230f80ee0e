//! The calls about the lists of markers.

use super::{ObjectsService, records::check_version_9, refused, sessions::propose_for_session};
use crate::{
    calls::refusals,
    objects::{Urge, persist_named},
};
use quarry_meta_state::{
    Shard,
    shard::objects::{NameList, NamedStatus, ObjectCommand, ObjectRefusal},
};
use quarry_proto::{
    convert::required,
    objects,
    refusal::Refusal,
    v1::{self, persist_named_reply},
};
use quarry_trust::Caller;
use quarry_wire::{
    ids::NamespaceId,
    object::{NAMED_BYTES_PER_CALL_MAX, NAMED_MAX, NAMED_PER_CALL_MAX, named_bytes},
};
use tokio::time::Instant;

impl ObjectsService {
    pub(crate) async fn name(
        &self,
        v1::NameObjectsRequest { session, offset, objects }: v1::NameObjectsRequest,
        caller: Caller,
        deadline: Instant,
    ) -> Result<v1::NameObjectsReply, Refusal> {
        let (shard, object) = self.session(required("session", session)?, &caller, "NameObjects")?;
        check_version_9(shard, "put a marker")?;
        let names = objects::named(objects)?;
        names.iter().try_for_each(|(key, _)| super::keys::check_version(shard, key))?;
        let found: u64 = names.iter().map(named_bytes).sum();
        if found > NAMED_BYTES_PER_CALL_MAX {
            let what = "named objects".to_owned();
            return Err(Refusal::TooLarge(v1::TooLarge { what, limit: NAMED_BYTES_PER_CALL_MAX, found }));
        }
        let namespace = object.namespace;
        let command = ObjectCommand::Name { object, offset, names };
        let done = propose_for_session(shard, namespace, command, deadline).await?;
        match done.outcome {
            Ok(_) => Ok(v1::NameObjectsReply { ended: false }),
            Err(ObjectRefusal::Ended) => Ok(v1::NameObjectsReply { ended: true }),
            Err(refusal) => Err(refused(refusal, done.at)),
        }
    }

    pub(crate) async fn named(
        &self,
        v1::ListNamedRequest { marker, offset }: v1::ListNamedRequest,
        deadline: Instant,
    ) -> Result<v1::ListNamedReply, Refusal> {
        let marker = required("marker", marker)?;
        let [key] = &marker.keys[..] else { return Err(Refusal::malformed("keys", "one key", marker.keys.len())) };
        let namespace = NamespaceId(marker.namespace);
        let (shard, _) = self.enter(marker.shard, namespace, marker.seen, deadline).await?;
        let key = self.key(shard, namespace, key)?;
        let read = |state: &Shard, _| state.object(namespace, &key).filter(|it| it.manifest.is_some()).cloned();
        let Some(record) = shard.hosted.read_linearized(deadline, read).await? else {
            return Ok(v1::ListNamedReply::default());
        };
        let mut names = record.extras.named.starting_at(offset);
        let objects = names.by_ref().take(NAMED_PER_CALL_MAX).map(Into::into).collect();
        Ok(v1::ListNamedReply { version: Some(record.id.version.into()), objects, more: names.next().is_some() })
    }

    pub(crate) async fn report_named(
        &self,
        request: v1::PersistNamedRequest,
        deadline: Instant,
    ) -> Result<v1::PersistNamedReply, Refusal> {
        use persist_named_reply::{Outcome, Uploaded};
        if request.objects.len() > NAMED_PER_CALL_MAX {
            return Err(refusals::too_large("named objects", NAMED_PER_CALL_MAX, request.objects.len()));
        }
        let namespace = NamespaceId(request.namespace);
        let (shard, _) = self.enter(request.shard, namespace, None, deadline).await?;
        let urge = Urge { restart: request.restart, is_awaited: request.awaited };
        let outcome = match persist_named(shard, namespace, &objects::named(request.objects)?, urge, deadline).await? {
            NamedStatus::Uploaded => Outcome::Uploaded(Uploaded {}),
            NamedStatus::Waiting(detail) => Outcome::Waiting(detail.as_str().to_owned()),
            NamedStatus::Broken(detail) => Outcome::Broken(detail.as_str().to_owned()),
        };
        Ok(v1::PersistNamedReply { outcome: Some(outcome) })
    }

    pub(crate) async fn open_puts(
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

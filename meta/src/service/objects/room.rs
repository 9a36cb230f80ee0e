//! `ReserveRoom`: the directory leader shares room among the puts of all shards.
//!
//! The room is journal space and quota. A client reports its put's progress regularly, and is told to proceed, to wait,
//! or to *give way*: to fail, so that another put can finish. `space/journals/reservations.rs` decides.

use super::ObjectsService;
use crate::{
    calls::refusals,
    replica::grants::durable_policy,
    shard::HostedShard,
    space::journals::{Outlook, Put, Verdict, check_fits},
};
use quarry_meta_state::{
    Shard,
    shard::{durable::Terms, objects::ObjectId},
};
use quarry_proto::{
    convert::required,
    objects,
    refusal::Refusal,
    v1::{
        self,
        reserve_room_reply::{Outcome, Proceed, Wait},
        reserve_room_request::Phase,
    },
};
use quarry_trust::Caller;
use quarry_wire::object::UploadMode;
use std::time::Duration;
use tokio::time::Instant;

/// How long a call waits for the local replica to show its session.
const SESSION_TIMEOUT: Duration = Duration::from_millis(500);

impl ObjectsService {
    pub(super) async fn reserve_room(
        &self,
        request: v1::ReserveRoomRequest,
        caller: Caller,
        deadline: Instant,
    ) -> Result<v1::ReserveRoomReply, Refusal> {
        let phase = request.phase();
        let v1::ReserveRoomRequest { session, length, stored_bytes, .. } = request;
        let (shard, id) = self.own_session(required("session", session)?, &caller, "ReserveRoom")?;
        objects::layout(length)?;
        if phase == Phase::Unspecified {
            return Err(Refusal::malformed("phase", "waiting, writing or stalled", "none"));
        }
        self.groups.directory.leads()?;

        // This node leads the directory, but may only follow the session's shard.
        let until = deadline.min(Instant::now() + SESSION_TIMEOUT);
        shard.hosted.wait_for(until, |state| state.session_end(&id).is_some()).await;
        let read = |state: &Shard| {
            let terms = state.session_terms(&id)?;
            let policy = durable_policy(state, id.namespace)?;
            let policy = Terms { copies: terms.copies, ..Terms::default() }.applied_to(policy);
            Some((policy, terms.upload != UploadMode::Never, state.namespace(id.namespace)?.name.clone()))
        };
        let unknown = || refusals::not_ready("the session has ended, or has not reached this replica", refusals::RETRY);
        let (policy, awaits_upload, name) = shard.hosted.read(read).ok_or_else(unknown)?;

        let put = Put { shard: shard.id, copies: policy.copies, awaits_upload, length, stored_bytes, phase };
        let percent = if awaits_upload { Some(self.settings.unuploaded_percent) } else { None };
        let outlook = || self.journals.outlook(&shard.hosted, id.namespace, policy, percent);
        let outcome = match self.arbitrate(shard, (&id, put), &name, outlook, deadline).await? {
            Verdict::Proceed => Outcome::Proceed(Proceed {}),
            Verdict::Wait { limit, is_advancing } => {
                let resource = limit.resource(&name, "other puts use or have reserved the capacity");
                Outcome::Wait(Wait { resource, advancing: is_advancing })
            }
            Verdict::GiveWay(limit) => Outcome::GiveWay(limit.resource(
                &name,
                "concurrent puts used up the capacity, and this one gave way so that another can finish",
            )),
        };
        Ok(v1::ReserveRoomReply { outcome: Some(outcome) })
    }

    /// Decides by the last heartbeats if that lets the put proceed, and else after a query of the journals.
    async fn arbitrate(
        &self,
        shard: &HostedShard,
        (id, put): (&ObjectId, Put),
        namespace: &str,
        outlook: impl Fn() -> Outlook,
        deadline: Instant,
    ) -> Result<Verdict, Refusal> {
        let is_open = |shard, id: &ObjectId| {
            self.groups.shard(shard).is_ok_and(|shard| shard.hosted.read(|state| state.session_end(id).is_some()))
        };
        let refresh = || self.journals.refresh(self.journals.serving(&shard.hosted), deadline);
        let fits = || check_fits(&outlook().budgets, namespace, put.length);

        // Old or missing reports must not refuse a put as too large, so the journals are queried first.
        if put.phase == Phase::Waiting && (self.journals.lacks_reports(&shard.hosted) || fits().is_err()) {
            refresh().await;
            fits()?;
        }

        let known = self.reservations.lock().report(Instant::now(), id, put, is_open);
        if let Some(verdict) = known {
            return Ok(verdict);
        }

        let decide = |is_fresh| {
            let mut reservations = self.reservations.lock();
            reservations.decide(Instant::now(), id, &Outlook { is_fresh, ..outlook() })
        };
        if decide(false) == Verdict::Proceed {
            return Ok(Verdict::Proceed);
        }
        refresh().await;
        Ok(decide(true))
    }
}

//! Commands after a long idle period, during which the leader's clock advances but the log is not stamped.

use crate::{
    checks::Checks,
    client::{NAMESPACE, key},
    meta::Meta,
    run::bootstrap,
    world::{Failed, World},
};
use quarry_meta::sim::request_refused;
use quarry_meta_state::{
    Directory, RequestId, RequestRefusal, Shard,
    directory::{DirectoryCommand, DirectoryOutcome, Policy, namespaces::NamespaceRefusal},
    shard::{DeleteKey, GrantRefusal, GrantRequest, PinRefusal, PinRequest, RenewRefusal, ShardCommand, ShardOutcome},
};
use quarry_proto::refusal::Refusal;
use quarry_raft::{RaftNodeId, sim};
use quarry_wire::{
    grant::Class,
    ids::{Generation, Ordinal, PinId, ShardId, WriterId},
    units::{LogTime, SlotCount, SlotSize},
};
use std::{sync::Arc, time::Duration};
use tokio::time::{Instant, sleep};

const SHARD: ShardId = ShardId(1);
/// Leaders stamp the log until the last outcome is forgotten, after 120 s; that stamp is stale another 120 s later.
const SILENCE: Duration = Duration::from_secs(250);
const CALL_TIMEOUT: Duration = Duration::from_secs(30);
const WRITER: WriterId = WriterId([7; 16]);

/// A command that carries a request ID.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Kind {
    CreateNamespace,
    Grant,
    Delete,
    Pin,
    Renew,
}

impl Kind {
    const ALL: [Self; 5] = [Self::CreateNamespace, Self::Grant, Self::Delete, Self::Pin, Self::Renew];

    const fn group(self) -> usize {
        if matches!(self, Self::CreateNamespace) { 0 } else { 1 }
    }

    /// Sends the command to a node. Returns its entry's stamp and the refusal of its request ID, if any.
    async fn send(
        self,
        meta: Meta,
        deadline: Instant,
        request: RequestId,
    ) -> Result<(LogTime, Option<RequestRefusal>), Refusal> {
        let second = Duration::from_secs(1);
        let command = match self {
            Self::CreateNamespace => {
                let (name, policy) = (format!("of-{}", request.random), Policy::new(Class::Cache, 1));
                let done = meta
                    .propose_to_directory(DirectoryCommand::CreateNamespace { request, name, policy }, deadline)
                    .await?;
                return match done.outcome {
                    DirectoryOutcome::Namespace(Err(NamespaceRefusal::Request(refusal))) => {
                        Ok((done.at, Some(refusal)))
                    }
                    DirectoryOutcome::Namespace(Ok(_)) => Ok((done.at, None)),
                    other => panic!("{other:?}"),
                };
            }
            Self::Grant => {
                let (slot_size, slots, ttl) = (SlotSize(4_096), SlotCount(1), second);
                let grant_request =
                    GrantRequest { request, writer: WRITER, namespace: NAMESPACE, slot_size, slots, ttl };
                let done = meta.grant_with(SHARD, grant_request, None, &Default::default(), deadline).await?;
                return match done.outcome {
                    ShardOutcome::Grant(Err(GrantRefusal::Request(refusal))) => Ok((done.at, Some(refusal))),
                    ShardOutcome::Grant(Ok(_)) => Ok((done.at, None)),
                    other => panic!("{other:?}"),
                };
            }
            Self::Delete => {
                let keys = vec![DeleteKey { key: key(1), expected: None }];
                ShardCommand::Delete { request, namespace: NAMESPACE, keys }
            }
            Self::Pin => {
                let keys = vec![key(1)];
                ShardCommand::Pin(PinRequest { request, owner: WRITER, namespace: NAMESPACE, keys, duration: second })
            }
            Self::Renew => {
                let pin = PinId(Ordinal { generation: Generation(1), number: 1 });
                ShardCommand::Renew { request, owner: WRITER, pin, duration: second }
            }
        };
        let done = meta.propose_to_shard(SHARD, command, deadline).await?;
        match done.outcome {
            ShardOutcome::Delete(Err(refusal))
            | ShardOutcome::Pin(Err(PinRefusal::Request(refusal)))
            | ShardOutcome::Renew(Err(RenewRefusal::Request(refusal))) => Ok((done.at, Some(refusal))),
            // The pin does not exist; that refusal shows that the ID was accepted.
            ShardOutcome::Delete(Ok(_)) | ShardOutcome::Pin(Ok(_)) | ShardOutcome::Renew(Err(_)) => Ok((done.at, None)),
            other => panic!("{other:?}"),
        }
    }

    /// Tries each node in turn until the leader replies.
    async fn send_to_leader(self, world: &World, request: RequestId) -> (LogTime, Option<RequestRefusal>) {
        let until = Instant::now() + CALL_TIMEOUT;
        loop {
            for node in world.ids() {
                match world.call(node, |meta, deadline| self.send(meta, deadline, request)).await {
                    Ok(done) => return done,
                    Err(Failed::Refused(Refusal::NotLeader(_) | Refusal::NotReady(_)) | Failed::Lost) => {}
                    Err(other) => panic!("{self:?}: {other:?}"),
                }
            }
            assert!(Instant::now() < until, "{self:?}: no answer within {CALL_TIMEOUT:?}");
            sleep(Duration::from_millis(50)).await;
        }
    }
}

/// The log time of a group as a node reports it to clients.
fn reported_log_time(world: &World, node: RaftNodeId, group: usize) -> LogTime {
    let meta = world.meta(node).unwrap();
    if group == 0 { meta.read_directory(Directory::log_time) } else { meta.read_shard(SHARD, Shard::log_time) }
}

async fn scenario(checks: Arc<Checks>) {
    let world = World::new(3, None, checks).unwrap();
    bootstrap(&world).await.unwrap();
    sleep(SILENCE).await;
    let stale = [0, 1].map(|group| reported_log_time(&world, RaftNodeId(1), group));
    let mut new = Vec::new();
    for kind in Kind::ALL {
        let stale = RequestId { at: stale[kind.group()], random: sim::draw() };
        let (at, refused) = kind.send_to_leader(&world, stale).await;
        assert!(matches!(refused, Some(RequestRefusal::Stale { .. })), "{kind:?} {stale}: {refused:?}");
        let Refusal::StaleRequest(refused) = request_refused(refused.unwrap(), at) else { panic!("{refused:?}") };
        new.push((kind, RequestId { at: LogTime(refused.floor_ms + 1), random: sim::draw() }));
    }
    // The next leader's clock begins at the last stamp of its log, and must not be behind the new IDs.
    for group in [0, 1] {
        let leader = world.leader(group).unwrap();
        world.crash(leader);
        for (kind, request) in new.iter().filter(|(kind, _)| kind.group() == group) {
            assert_eq!(kind.send_to_leader(&world, *request).await.1, None, "{kind:?} {request}");
        }
        world.start(leader).await.unwrap();
    }
    world.end().await;
}

#[test]
fn a_request_id_refreshed_after_idling_survives_a_leader_change() {
    let checks = Arc::new(Checks::default());
    sim::run(1, false, scenario(Arc::clone(&checks)));
    assert_eq!(checks.violations(), Vec::<String>::new());
}

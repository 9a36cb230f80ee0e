//! The server side: accepts links and snapshots and dispatches them to this node's groups.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use parking_lot::RwLock;
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::codegen::{Body, Service, StdError, http};
use tonic::server::NamedService;
use tonic::{Request, Response, Status, Streaming};

use super::pb::peer_server::{Peer, PeerServer};
use super::{
    BATCH, Handshake, MESSAGE_BYTES_MAX, MESSAGE_BYTES_TARGET, PROTOCOL, PeerHandler, gather, pb, poll_once, snapshots,
};
use crate::folder::generation::Generation;
use crate::folder::mark::{Mark, Roster};
use crate::ids::{GroupId, RaftNodeId};
use crate::versions::{SharedVersions, Span, StateVersions};

/// The timeout for a caller's first message.
const HELLO_DEADLINE: Duration = Duration::from_secs(5);
/// How long an incoming snapshot waits for one of the permits that limit concurrent transfers.
const PERMIT_DEADLINE: Duration = Duration::from_secs(5);

/// The peer handlers of this node's groups, and the state needed to admit callers.
pub(crate) struct GroupRegistry {
    pub(crate) node: RaftNodeId,
    pub(crate) mark: Arc<Mark>,
    generation: Arc<Generation>,
    pub(crate) state: SharedVersions,
    groups: RwLock<BTreeMap<GroupId, Arc<dyn PeerHandler>>>,
    closed: watch::Sender<bool>,
    /// Whether this node accepts no leadership. Every reply carries the flag.
    draining: AtomicBool,
}

impl GroupRegistry {
    pub(crate) fn new(node: RaftNodeId, generation: Arc<Generation>, state: StateVersions) -> Arc<Self> {
        let groups = RwLock::new(BTreeMap::new());
        let closed = watch::Sender::new(false);
        Arc::new(Self {
            node,
            mark: Arc::default(),
            generation,
            state: SharedVersions::new(state),
            groups,
            closed,
            draining: AtomicBool::new(false),
        })
    }

    pub(crate) fn set_draining(&self, draining: bool) {
        self.draining.store(draining, Ordering::SeqCst);
    }

    pub(crate) fn is_draining(&self) -> bool {
        self.draining.load(Ordering::SeqCst)
    }

    /// Adds a group. Returns `false` if it already exists.
    pub(crate) fn add(&self, group: GroupId, handler: Arc<dyn PeerHandler>) -> bool {
        let mut groups = self.groups.write();
        let free = !groups.contains_key(&group);
        if free {
            groups.insert(group, handler);
        }
        free
    }

    pub(crate) fn contains(&self, group: GroupId) -> bool {
        self.groups.read().contains_key(&group)
    }

    pub(crate) fn all(&self) -> Vec<Arc<dyn PeerHandler>> {
        self.groups.read().values().cloned().collect()
    }

    /// Becomes true on [`Self::close`].
    pub(crate) fn closed(&self) -> watch::Receiver<bool> {
        self.closed.subscribe()
    }

    /// Removes and returns all groups, and closes all inbound links.
    pub(crate) fn close(&self) -> Vec<Arc<dyn PeerHandler>> {
        self.closed.send_replace(true);
        std::mem::take(&mut *self.groups.write()).into_values().collect()
    }

    pub(crate) fn get(&self, group: GroupId) -> Option<Arc<dyn PeerHandler>> {
        self.groups.read().get(&group).cloned()
    }

    /// Validates a caller and returns the negotiated protocol version.
    fn check(&self, handshake: Handshake, proved: Option<ProvedPeer>) -> Result<u32, pb::Refusal> {
        let Some(negotiated) = PROTOCOL.common(handshake.protocol) else {
            return Err(pb::Refusal::versions(pb::Reason::Protocol, PROTOCOL, handshake.protocol));
        };
        if let Some(ProvedPeer(proved)) = proved
            && proved.0 != handshake.from
        {
            return Err(pb::Refusal::mismatch(pb::Reason::WrongCaller, proved.0, handshake.from));
        }
        if handshake.to != self.node.0 {
            return Err(pb::Refusal::mismatch(pb::Reason::WrongNode, self.node.0, handshake.to));
        }
        if let Some(theirs) = handshake.state {
            let ours = self.state.get();
            // Check both directions, because either node may become leader.
            if !ours.reads.has(theirs.proposes) {
                return Err(pb::Refusal::versions(pb::Reason::State, ours.reads, Span::only(theirs.proposes)));
            }
            if !theirs.reads.has(ours.proposes) {
                return Err(pb::Refusal::versions(pb::Reason::StateProposed, Span::only(ours.proposes), theirs.reads));
            }
        }
        if !self.generation.accepts(handshake.generation, || self.is_blank()) {
            let own = self.generation.get();
            return Err(pb::Refusal::mismatch(pb::Reason::Generation, own.into(), handshake.generation.into()));
        }
        Ok(negotiated)
    }

    /// Like [`GroupRegistry::check`], and refuses the caller while this node's folder is unmarked.
    fn admit(&self, handshake: Handshake, proved: Option<ProvedPeer>, roster: &Roster) -> Result<u32, pb::Refusal> {
        let protocol = self.check(handshake, proved)?;
        if self.mark.admits(roster) { Ok(protocol) } else { Err(pb::Refusal::new(pb::Reason::Unmarked)) }
    }

    /// Whether this node hosts groups, and none of them was ever formed.
    fn is_blank(&self) -> bool {
        let groups = self.groups.read();
        !groups.is_empty() && groups.values().all(|handler| handler.is_blank())
    }
}

/// The authenticated node ID of a caller. An authenticating server inserts it into each request's extensions. Without
/// it, the service trusts the ID that the caller claims.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ProvedPeer(pub RaftNodeId);

/// The service through which other nodes reach this one, to be mounted on its gRPC server.
#[derive(Clone)]
pub struct RaftService(PeerServer<PeerService>);

impl RaftService {
    pub(crate) fn new(service: PeerService) -> Self {
        let server = PeerServer::new(service);
        Self(server.max_decoding_message_size(MESSAGE_BYTES_MAX).max_encoding_message_size(MESSAGE_BYTES_MAX))
    }
}

impl std::fmt::Debug for RaftService {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("RaftService")
    }
}

impl NamedService for RaftService {
    const NAME: &'static str = <PeerServer<PeerService> as NamedService>::NAME;
}

impl<B> Service<http::Request<B>> for RaftService
where
    B: Body + Send + 'static,
    B::Error: Into<StdError> + Send + 'static,
{
    type Response = http::Response<tonic::body::Body>;
    type Error = Infallible;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, Infallible>> + Send>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Service::<http::Request<B>>::poll_ready(&mut self.0, context)
    }

    fn call(&mut self, request: http::Request<B>) -> Self::Future {
        self.0.call(request)
    }
}

/// The implementation behind [`RaftService`].
#[derive(Clone)]
pub(crate) struct PeerService {
    registry: Arc<GroupRegistry>,
    receiving: Arc<Semaphore>,
}

impl PeerService {
    pub(crate) fn new(registry: Arc<GroupRegistry>) -> Self {
        Self { registry, receiving: Arc::new(Semaphore::new(snapshots::TRANSFERS_MAX)) }
    }

    /// Admits the sender of a snapshot and returns the target group's handler.
    fn handler(
        &self,
        start: &pb::SnapshotStart,
        proved: Option<ProvedPeer>,
    ) -> Result<Arc<dyn PeerHandler>, pb::Refusal> {
        // A snapshot carries no roster, so it is accepted only if this node's folder is already marked.
        self.registry.admit(start.into(), proved, &Roster::new())?;
        self.registry.get(GroupId(start.group)).ok_or_else(|| pb::Refusal::new(pb::Reason::NoSuchGroup))
    }
}

#[tonic::async_trait]
impl Peer for PeerService {
    type LinkStream = ReceiverStream<Result<pb::FromPeer, Status>>;

    async fn link(&self, request: Request<Streaming<pb::ToPeer>>) -> Result<Response<Self::LinkStream>, Status> {
        let (out, stream) = mpsc::channel(8);
        let registry = Arc::clone(&self.registry);
        let mut closed = registry.closed.subscribe();
        let proved = request.extensions().get().copied();
        tokio::spawn(async move {
            tokio::select! {
                () = serve(registry, proved, request.into_inner(), out) => {}
                _ = closed.wait_for(|closed| *closed) => {}
            }
        });
        Ok(Response::new(ReceiverStream::new(stream)))
    }

    async fn ask_snapshot(&self, request: Request<pb::SnapshotStart>) -> Result<Response<pb::SnapshotHave>, Status> {
        let proved = request.extensions().get().copied();
        let start = request.into_inner();
        let refused = |refusal| pb::SnapshotHave { refusal: Some(refusal), ..Default::default() };
        let have = match self.handler(&start, proved) {
            Err(refusal) => refused(refusal),
            Ok(handler) => match snapshots::received_bytes(&*handler, &start).await {
                Ok(offset) => pb::SnapshotHave { offset, refusal: None },
                Err(reason) => refused(pb::Refusal::new(reason)),
            },
        };
        Ok(Response::new(have))
    }

    async fn send_snapshot(
        &self,
        request: Request<Streaming<pb::SnapshotPart>>,
    ) -> Result<Response<pb::SnapshotAnswer>, Status> {
        let proved = request.extensions().get().copied();
        let mut parts = request.into_inner();
        let first = timeout(HELLO_DEADLINE, parts.message())
            .await
            .map_err(|_| Status::deadline_exceeded("timed out waiting for the snapshot header"))??;
        let Some(start) = first.and_then(|part| part.start) else {
            return Err(Status::invalid_argument("the first message must be the snapshot header"));
        };
        let refused = |refusal| Response::new(pb::SnapshotAnswer { refusal: Some(refusal), ..Default::default() });
        let handler = match self.handler(&start, proved) {
            Ok(handler) => handler,
            Err(refusal) => return Ok(refused(refusal)),
        };
        // A transfer with a broken connection may still hold a permit.
        let Ok(Ok(_permit)) = timeout(PERMIT_DEADLINE, self.receiving.acquire()).await else {
            return Ok(refused(pb::Refusal::new(pb::Reason::Busy)));
        };
        Ok(match snapshots::receive(&*handler, start, parts).await {
            Ok(body) => Response::new(pb::SnapshotAnswer { body, refusal: None }),
            Err(reason) => refused(pb::Refusal::new(reason)),
        })
    }
}

/// Serves one peer link: answers the caller's hello, then passes its calls to their groups until the link ends.
async fn serve(
    registry: Arc<GroupRegistry>,
    proved: Option<ProvedPeer>,
    mut inbound: Streaming<pb::ToPeer>,
    out: mpsc::Sender<Result<pb::FromPeer, Status>>,
) {
    let Ok(Ok(Some(pb::ToPeer { hello: Some(hello), .. }))) = timeout(HELLO_DEADLINE, inbound.message()).await else {
        return;
    };
    let greeting = match registry.admit((&hello).into(), proved, &hello.roster()) {
        Ok(protocol) => {
            let welcome =
                pb::Welcome { protocol, node: registry.node.0, state: Some(registry.state.get().reads.into()) };
            pb::FromPeer { welcome: Some(welcome), draining: registry.is_draining(), ..Default::default() }
        }
        Err(refusal) => pb::FromPeer { refusal: Some(refusal), ..Default::default() },
    };
    let refused = greeting.refusal.is_some();
    if out.send(Ok(greeting)).await.is_err() || refused {
        return;
    }
    // Bounded in practice by the peer's calls in flight.
    let (answers, waiting) = mpsc::unbounded_channel();
    let writing = tokio::spawn(write(Arc::clone(&registry), waiting, out));
    while let Ok(Some(message)) = inbound.message().await {
        // The proposed version may have been raised since the handshake.
        if hello.state.is_some_and(|reads| !Span::from(reads).has(registry.state.get().proposes)) {
            break;
        }
        for call in message.calls {
            dispatch(&registry, call, &answers);
        }
    }
    writing.abort();
}

/// Sends replies in batches.
async fn write(
    registry: Arc<GroupRegistry>,
    mut answers: mpsc::UnboundedReceiver<pb::Answer>,
    out: mpsc::Sender<Result<pb::FromPeer, Status>>,
) {
    let mut batch = Vec::new();
    while answers.recv_many(&mut batch, BATCH).await > 0 {
        gather(&mut batch, || answers.try_recv().ok()).await;
        let mut rest = batch.drain(..).peekable();
        while rest.peek().is_some() {
            let mut bytes = 0;
            let mut message = pb::FromPeer { draining: registry.is_draining(), ..Default::default() };
            while bytes < MESSAGE_BYTES_TARGET
                && let Some(answer) = rest.next()
            {
                bytes += answer.body.len();
                message.answers.push(answer);
            }
            if out.send(Ok(message)).await.is_err() {
                return;
            }
        }
    }
}

/// Passes a call to its group and queues the reply when it is ready.
pub(crate) fn dispatch(registry: &GroupRegistry, call: pb::Call, answers: &mpsc::UnboundedSender<pb::Answer>) {
    let answer = {
        let id = call.id;
        move |result: Result<bytes::Bytes, pb::Reason>| match result {
            Ok(body) => pb::Answer { id, body, refusal: None },
            Err(reason) => pb::Answer { id, body: bytes::Bytes::new(), refusal: Some(pb::Refusal::new(reason)) },
        }
    };
    let Some(handler) = registry.get(GroupId(call.group)) else {
        drop(answers.send(answer(Err(pb::Reason::NoSuchGroup))));
        return;
    };
    let mut working = handler.call(call.kind(), call.body);
    // Poll once inline, so that calls reach their group in arrival order. A send fails only if the link has closed.
    match poll_once(&mut working) {
        Some(result) => drop(answers.send(answer(result))),
        None => {
            let answers = answers.clone();
            tokio::spawn(async move { drop(answers.send(answer(working.await))) });
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::super::Boxed;
    use super::*;
    use crate::store::snapshot::{SnapshotFile, Snapshots};
    use crate::types::Vote;

    const STATE: StateVersions = StateVersions { reads: Span { since: 3, until: 6 }, proposes: 4 };

    fn registry() -> Arc<GroupRegistry> {
        GroupRegistry::new(RaftNodeId(3), Generation::in_memory(1), STATE)
    }

    fn handshake() -> Handshake {
        Handshake { protocol: PROTOCOL, state: Some(STATE), from: 1, to: 3, generation: 1 }
    }

    #[test]
    fn the_handshake_picks_the_newest_common_protocol_or_refuses() {
        let (registry, newest) = (registry(), PROTOCOL.until - 1);
        let check_protocol =
            |since, until| registry.check(Handshake { protocol: Span { since, until }, ..handshake() }, None);
        assert_eq!(check_protocol(newest, newest + 1), Ok(newest));
        assert_eq!(check_protocol(newest, newest + 9), Ok(newest));
        let other = check_protocol(newest + 1, newest + 3).unwrap_err();
        assert_eq!(
            (other.reason(), other.expected, other.found),
            (pb::Reason::Protocol, newest.into(), u64::from(newest) + 2)
        );
        let text = format!("protocol {PROTOCOL}, this node {} to {}", newest + 1, newest + 2);
        assert!(other.explain().contains(&text), "{}", other.explain());
    }

    #[test]
    fn incompatible_state_versions_are_refused_with_an_upgrade_hint() {
        let registry = registry();
        let check_state = |state| registry.check(Handshake { state, ..handshake() }, None);
        let build = |since, until, proposes| Some(StateVersions { reads: Span { since, until }, proposes });
        for known in [None, Some(StateVersions::only(4)), build(4, 8, 4), build(4, 8, 5), build(1, 5, 3)] {
            assert!(check_state(known).is_ok(), "{known:?}");
        }
        for (unknown, reason, text) in [
            // Versions in common are not enough.
            (
                build(4, 8, 6),
                pb::Reason::State,
                "reads states and entries of version 3 to 5, and this node proposes 6:",
            ),
            (
                build(1, 5, 2),
                pb::Reason::State,
                "reads states and entries of version 3 to 5, and this node proposes 2:",
            ),
            (build(3, 4, 3), pb::Reason::StateProposed, "proposes entries of version 4, and this node reads 3:"),
            (build(5, 8, 5), pb::Reason::StateProposed, "proposes entries of version 4, and this node reads 5 to 7:"),
        ] {
            let refusal = check_state(unknown).unwrap_err();
            assert_eq!(refusal.reason(), reason, "{unknown:?}");
            assert!(refusal.explain().contains(text), "{}", refusal.explain());
        }
        let first = |state| check_state(state).unwrap_err().explain();
        assert!(first(build(4, 8, 6)).ends_with("first give every meta node a build that reads 6, then this one"));
        assert!(first(build(3, 4, 3)).ends_with("give this node a build that reads 4"));
    }

    #[test]
    fn the_proposed_version_defaults_to_the_newest_readable() {
        let reads = Some(pb::Span { since: 4, until: 6 });
        let hello = pb::Hello { state: reads, ..Default::default() };
        let of = |hello: &pb::Hello| Handshake::from(hello).state.unwrap();
        assert_eq!(of(&hello), StateVersions { reads: Span { since: 4, until: 6 }, proposes: 5 });
        let hello = pb::Hello { state_proposed: 4, ..hello };
        assert_eq!(of(&hello).proposes, 4);
        let start = pb::SnapshotStart { state: reads, state_proposed: 4, ..Default::default() };
        assert_eq!(Handshake::from(&start).state, Handshake::from(&hello).state);
    }

    #[test]
    fn builds_that_name_one_version_and_no_state_are_understood() {
        let newest = PROTOCOL.until - 1;
        let hello = pb::Hello { protocol: newest, from: 1, to: 3, generation: 1, ..Default::default() };
        assert_eq!(registry().check((&hello).into(), None), Ok(newest));
        let nothing = pb::Hello { from: 1, to: 3, generation: 1, ..Default::default() };
        assert_eq!(registry().check((&nothing).into(), None).unwrap_err().reason(), pb::Reason::Protocol);
        let start = pb::SnapshotStart { protocol: newest, from: 1, to: 3, generation: 1, ..Default::default() };
        assert_eq!(Handshake::from(&start), Handshake::from(&hello));
    }

    #[test]
    fn a_caller_for_another_node_is_refused_with_both_sides_named() {
        let other = registry().check(Handshake { to: 4, ..handshake() }, None).unwrap_err();
        assert_eq!((other.reason(), other.expected, other.found), (pb::Reason::WrongNode, 3, 4));
    }

    #[test]
    fn an_authenticated_caller_cannot_claim_another_node_id() {
        let (registry, proved) = (registry(), Some(ProvedPeer(RaftNodeId(1))));
        assert!(registry.check(handshake(), proved).is_ok());
        let other = registry.check(Handshake { from: 2, ..handshake() }, proved).unwrap_err();
        assert_eq!((other.reason(), other.expected, other.found), (pb::Reason::WrongCaller, 1, 2));
    }

    #[test]
    fn a_caller_of_another_generation_is_refused_with_both_sides_named() {
        for (own, found) in [(1, 2), (2, 1)] {
            let registry = GroupRegistry::new(RaftNodeId(3), Generation::in_memory(own), STATE);
            let other = registry.check(Handshake { generation: found, ..handshake() }, None).unwrap_err();
            assert_eq!(
                (other.reason(), other.expected, other.found),
                (pb::Reason::Generation, own.into(), found.into())
            );
        }
    }

    /// A handler that forwards each call's body to a channel, as a real group does to its core.
    struct ForwardingHandler(mpsc::Sender<Bytes>);

    impl PeerHandler for ForwardingHandler {
        fn call(&self, _kind: pb::Kind, body: Bytes) -> Boxed<Result<Bytes, pb::Reason>> {
            let sender = self.0.clone();
            Box::pin(async move {
                sender.send(body).await.map_err(|_| pb::Reason::Stopped)?;
                std::future::pending().await
            })
        }

        fn tick(&self) {}

        fn snapshots(&self) -> Arc<Snapshots> {
            unreachable!("the test sends no snapshots")
        }

        fn install(&self, _: Vote, _: SnapshotFile) -> Boxed<Result<Bytes, pb::Reason>> {
            unreachable!("the test sends no snapshots")
        }

        fn is_blank(&self) -> bool {
            true
        }

        fn stop(&self) -> Boxed<()> {
            Box::pin(async {})
        }
    }

    #[tokio::test]
    async fn all_calls_of_a_long_message_reach_their_groups_at_once_and_in_order() {
        let (registry, (sender, mut forwarded)) = (registry(), mpsc::channel(1_000));
        let (answers, _waiting) = mpsc::unbounded_channel();
        assert!(registry.add(GroupId(1), Arc::new(ForwardingHandler(sender))));
        for id in 0..500_u64 {
            let body = Bytes::copy_from_slice(&id.to_le_bytes());
            dispatch(&registry, pb::Call { id, group: 1, kind: pb::Kind::Append.into(), body }, &answers);
        }
        // The test has not yielded, so a call deferred to a task would be missing.
        assert_eq!(forwarded.len(), 500);
        for id in 0..500_u64 {
            assert_eq!(forwarded.recv().await.unwrap(), &id.to_le_bytes()[..]);
        }
    }
}

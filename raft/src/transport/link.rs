//! The client side of links: one task per peer connects, handshakes, and multiplexes the calls of all groups.
//!
//! Invariant *Every call ends*: a call gets a reply, times out, or fails with its link.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Streaming, transport};

use super::pb::peer_client::PeerClient;
use super::{BATCH, MESSAGE_BYTES_MAX, MESSAGE_BYTES_TARGET, PROTOCOL, gather, pb};
use crate::config::Connect;
#[cfg(feature = "sim")]
use crate::folder::generation::FIRST;
use crate::folder::generation::Generation;
use crate::folder::mark::{FolderId, Mark, Roster};
use crate::ids::{GroupId, RaftNodeId};
use crate::versions::{SharedVersions, Span};

/// The timeout for connecting and the handshake.
const HELLO_DEADLINE: Duration = Duration::from_secs(3);
/// How long a peer may leave a full link unread.
const WRITE_DEADLINE: Duration = Duration::from_secs(5);
/// After a failed dial, calls fail immediately for a backoff that doubles with each failure.
const BACKOFF_MIN: Duration = Duration::from_millis(50);
const BACKOFF_MAX: Duration = Duration::from_secs(1);
const QUEUE: usize = 4_096;

/// Why a call failed.
#[derive(Debug, Clone, thiserror::Error)]
pub(crate) enum LinkError {
    #[error("unreachable: {0}")]
    Unreachable(String),
    #[error("the link broke: {0}")]
    Broken(String),
    #[error("refused: {0}")]
    Refused(String),
    #[error("no answer within {0:?}")]
    Deadline(Duration),
}

/// Delivers the result of a call.
pub(crate) type ReplySender = oneshot::Sender<Result<Bytes, LinkError>>;

/// A call that waits to be sent.
pub(crate) struct PendingCall {
    pub(crate) group: GroupId,
    pub(crate) kind: pb::Kind,
    pub(crate) body: Bytes,
    pub(crate) answer: ReplySender,
}

/// The link to one peer. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Link {
    addr: String,
    queue: mpsc::Sender<PendingCall>,
}

impl Link {
    /// Queues a call immediately and returns a future for its reply. Calls are sent in queue order.
    pub(crate) fn call(
        &self,
        group: GroupId,
        kind: pb::Kind,
        body: Bytes,
        limit: Duration,
    ) -> impl Future<Output = Result<Bytes, LinkError>> + Send + use<> {
        let (answer, waiting) = oneshot::channel();
        let queued = self.queue.try_send(PendingCall { group, kind, body, answer });
        async move {
            match queued {
                Ok(()) => {}
                Err(mpsc::error::TrySendError::Full(_)) => {
                    return Err(LinkError::Broken(format!("{QUEUE} calls are waiting already")));
                }
                Err(mpsc::error::TrySendError::Closed(_)) => {
                    return Err(LinkError::Unreachable("this node is shutting down".to_owned()));
                }
            }
            match timeout(limit, waiting).await {
                Ok(Ok(answer)) => answer,
                Ok(Err(_)) => Err(LinkError::Broken("the link ended".to_owned())),
                Err(_) => Err(LinkError::Deadline(limit)),
            }
        }
    }
}

/// All links of a node.
pub(crate) struct Links {
    dialer: Dialer,
    links: Mutex<HashMap<RaftNodeId, Link>>,
    closed: watch::Sender<bool>,
    /// The peers whose last message had the draining flag set.
    draining: Arc<Mutex<BTreeSet<RaftNodeId>>>,
    /// In a simulation: the network and this node's registry.
    #[cfg(feature = "sim")]
    simulated: Option<(crate::sim::Net, Arc<super::service::GroupRegistry>)>,
}

impl Links {
    pub(crate) fn new(
        node: RaftNodeId,
        connect: Connect,
        generation: Arc<Generation>,
        mark: Arc<Mark>,
        state: SharedVersions,
    ) -> Arc<Self> {
        Arc::new(Self {
            dialer: Dialer { node, generation, mark, state, connect },
            links: Mutex::new(HashMap::new()),
            closed: watch::Sender::new(false),
            draining: Arc::default(),
            #[cfg(feature = "sim")]
            simulated: None,
        })
    }

    #[cfg(feature = "sim")]
    pub(crate) fn simulated(
        connect: Connect,
        net: crate::sim::Net,
        own: Arc<super::service::GroupRegistry>,
    ) -> Arc<Self> {
        Arc::new(Self {
            dialer: Dialer {
                node: own.node,
                generation: Generation::in_memory(FIRST),
                mark: Arc::clone(&own.mark),
                state: own.state.clone(),
                connect,
            },
            links: Mutex::new(HashMap::new()),
            closed: watch::Sender::new(false),
            draining: Arc::default(),
            simulated: Some((net, own)),
        })
    }

    #[cfg(feature = "sim")]
    pub(crate) fn world(&self) -> Option<&(crate::sim::Net, Arc<super::service::GroupRegistry>)> {
        self.simulated.as_ref()
    }

    pub(crate) fn node(&self) -> RaftNodeId {
        self.dialer.node
    }

    pub(crate) fn draining(&self) -> BTreeSet<RaftNodeId> {
        self.draining.lock().clone()
    }

    /// The link to a peer; a new one when its address has changed.
    pub(crate) fn to(&self, peer: RaftNodeId, addr: &str) -> Link {
        let mut links = self.links.lock();
        if let Some(link) = links.get(&peer)
            && link.addr == addr
            && !link.queue.is_closed()
        {
            return link.clone();
        }
        let (queue, calls) = mpsc::channel(QUEUE);
        #[cfg(feature = "sim")]
        if let Some((net, own)) = &self.simulated {
            tokio::spawn(net.clone().run_link(Arc::clone(own), peer, calls, Arc::clone(&self.draining)));
            let link = Link { addr: addr.to_owned(), queue };
            links.insert(peer, link.clone());
            return link;
        }
        let driver = Driver {
            dialer: self.dialer.clone(),
            peer,
            addr: addr.to_owned(),
            calls,
            next_id: 1,
            draining: Arc::clone(&self.draining),
        };
        let mut closed = self.closed.subscribe();
        tokio::spawn(async move {
            tokio::select! {
                () = driver.run() => {}
                _ = closed.wait_for(|closed| *closed) => {}
            }
        });
        let link = Link { addr: addr.to_owned(), queue };
        links.insert(peer, link.clone());
        link
    }

    /// A snapshot header with this node's identity and versions filled in.
    pub(crate) fn snapshot_start(&self, peer: RaftNodeId) -> pb::SnapshotStart {
        let state = self.dialer.state.get();
        pb::SnapshotStart {
            protocol: PROTOCOL.until - 1,
            protocol_since: PROTOCOL.since,
            state: Some(state.reads.into()),
            state_proposed: state.proposes,
            from: self.dialer.node.0,
            to: peer.0,
            generation: self.dialer.generation.get(),
            ..Default::default()
        }
    }

    /// Opens a dedicated connection to a peer.
    pub(crate) async fn dial(&self, peer: RaftNodeId, addr: &str) -> Result<PeerClient<Channel>, transport::Error> {
        let channel = (self.dialer.connect)(peer, endpoint(addr)?).await?;
        Ok(PeerClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX))
    }

    /// Marks the folder of a joining peer by opening a link with a roster that includes `folder`.
    pub(crate) async fn invite(&self, peer: RaftNodeId, addr: &str, folder: FolderId) -> Result<(), LinkError> {
        let mut roster = self.dialer.mark.roster();
        roster.insert(peer, folder);
        self.dialer.open(peer, addr, roster).await.map(drop)
    }

    pub(crate) fn close(&self) {
        self.closed.send_replace(true);
        self.links.lock().clear();
    }
}

/// The innermost source of a transport error, which the error's own message omits.
pub(crate) fn root_cause(error: &transport::Error) -> String {
    let mut source: &dyn std::error::Error = error;
    while let Some(inner) = source.source() {
        source = inner;
    }
    source.to_string()
}

fn endpoint(addr: &str) -> Result<transport::Endpoint, transport::Error> {
    // Keepalive pings detect a frozen peer or a dead machine.
    Ok(transport::Endpoint::from_shared(format!("http://{addr}"))?
        .connect_timeout(HELLO_DEADLINE)
        .tcp_nodelay(true)
        .http2_keep_alive_interval(Duration::from_secs(2))
        .keep_alive_timeout(Duration::from_secs(3))
        .keep_alive_while_idle(true))
}

/// Opens links with this node's identity.
#[derive(Clone)]
struct Dialer {
    node: RaftNodeId,
    generation: Arc<Generation>,
    mark: Arc<Mark>,
    state: SharedVersions,
    connect: Connect,
}

/// A link that the peer has accepted.
struct OpenLink {
    out: mpsc::Sender<pb::ToPeer>,
    answers: Streaming<pb::FromPeer>,
    draining: bool,
    /// The state versions that the peer is known to read.
    reads: Span,
}

impl Dialer {
    /// Opens a link: connects, sends the hello with `roster`, and waits for the welcome.
    async fn open(&self, peer: RaftNodeId, addr: &str, roster: Roster) -> Result<OpenLink, LinkError> {
        let unreachable = |error: &dyn std::fmt::Display| LinkError::Unreachable(error.to_string());
        let state = self.state.get();
        let hello = pb::Hello {
            protocol: PROTOCOL.until - 1,
            protocol_since: PROTOCOL.since,
            state: Some(state.reads.into()),
            state_proposed: state.proposes,
            from: self.node.0,
            to: peer.0,
            generation: self.generation.get(),
            roster: roster
                .into_iter()
                .map(|(node, id)| pb::MemberFolder { node: node.0, folder: id.0.to_vec().into() })
                .collect(),
        };
        let (out, messages) = mpsc::channel(8);
        out.try_send(pb::ToPeer { hello: Some(hello), calls: Vec::new() }).map_err(|error| unreachable(&error))?;
        let opened = async {
            let endpoint = endpoint(addr).map_err(|error| unreachable(&error))?;
            let channel = (self.connect)(peer, endpoint).await.map_err(|error| unreachable(&root_cause(&error)))?;
            let mut client = PeerClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
            let answers = client.link(ReceiverStream::new(messages)).await.map_err(|status| unreachable(&status))?;
            let mut answers = answers.into_inner();
            let first = answers.message().await.map_err(|status| unreachable(&status))?;
            match first {
                Some(pb::FromPeer { welcome: Some(welcome), draining, .. })
                    if PROTOCOL.common(Span::only(welcome.protocol)).is_some() && welcome.node == peer.0 =>
                {
                    // A peer that states no versions has at least accepted the one that this node proposes.
                    let reads = welcome.state.map_or_else(|| Span::only(state.proposes), Span::from);
                    Ok(OpenLink { out, answers, draining, reads })
                }
                Some(pb::FromPeer { refusal: Some(refusal), .. }) => {
                    tracing::warn!(%peer, %addr, reason = refusal.explain(), "link refused by peer");
                    Err(LinkError::Refused(refusal.explain()))
                }
                _ => Err(LinkError::Unreachable("the peer did not answer the hello".to_owned())),
            }
        };
        timeout(HELLO_DEADLINE, opened).await.unwrap_or_else(|_| {
            Err(LinkError::Unreachable(format!("no answer to the hello within {HELLO_DEADLINE:?}")))
        })
    }
}

/// The task behind one link.
struct Driver {
    dialer: Dialer,
    peer: RaftNodeId,
    addr: String,
    calls: mpsc::Receiver<PendingCall>,
    next_id: u64,
    /// Shared by all links; each updates the entry of its own peer.
    draining: Arc<Mutex<BTreeSet<RaftNodeId>>>,
}

impl Driver {
    async fn run(mut self) {
        let mut backoff = BACKOFF_MIN;
        // Dial lazily, on the first call.
        while let Some(first) = self.calls.recv().await {
            match self.dialer.open(self.peer, &self.addr, self.dialer.mark.roster()).await {
                Ok(OpenLink { out, answers, draining, reads }) => {
                    self.record_draining(draining);
                    backoff = BACKOFF_MIN;
                    let state = self.dialer.state.clone();
                    let error = tokio::select! {
                        biased;
                        () = state.raised_beyond(reads) => LinkError::Broken("the state version was raised".to_owned()),
                        error = self.serve(first, out, answers) => error,
                    };
                    self.record_draining(false);
                    tracing::debug!(peer = %self.peer, addr = %self.addr, %error, "link ended");
                }
                Err(error) => {
                    tracing::debug!(peer = %self.peer, addr = %self.addr, %error, "link not opened");
                    self.refuse_until(first, &error, Instant::now() + backoff).await;
                    backoff = (backoff * 2).min(BACKOFF_MAX);
                }
            }
        }
    }

    fn record_draining(&self, drains: bool) {
        let mut draining = self.draining.lock();
        if drains {
            draining.insert(self.peer);
        } else {
            draining.remove(&self.peer);
        }
    }

    /// Fails calls immediately during the backoff, so that they do not pile up for an unreachable peer.
    async fn refuse_until(&mut self, first: PendingCall, error: &LinkError, until: Instant) {
        let mut next = Some(first);
        while let Some(call) = next {
            drop(call.answer.send(Err(error.clone())));
            next = tokio::time::timeout_at(until, self.calls.recv()).await.unwrap_or_default();
        }
    }

    /// Sends and receives until the link breaks, then fails all pending calls.
    async fn serve(
        &mut self,
        first: PendingCall,
        out: mpsc::Sender<pb::ToPeer>,
        mut answers: Streaming<pb::FromPeer>,
    ) -> LinkError {
        let mut waiting: BTreeMap<u64, ReplySender> = BTreeMap::new();
        let mut batch = vec![first];
        let error = loop {
            if batch.is_empty() {
                tokio::select! {
                    count = self.calls.recv_many(&mut batch, BATCH) => {
                        if count == 0 {
                            break LinkError::Broken("this node is shutting down".to_owned());
                        }
                        gather(&mut batch, || self.calls.try_recv().ok()).await;
                    }
                    answer = answers.message() => match answer {
                        Ok(Some(message)) => {
                            self.record_draining(message.draining);
                            deliver_replies(&mut waiting, message);
                        }
                        Ok(None) => break LinkError::Broken("closed by the peer".to_owned()),
                        Err(status) => break LinkError::Broken(status.to_string()),
                    },
                }
                continue;
            }
            let mut calls = Vec::new();
            let mut bytes = 0;
            while bytes < MESSAGE_BYTES_TARGET && !batch.is_empty() {
                let call = batch.remove(0);
                // The caller's deadline may have passed in the queue.
                if call.answer.is_closed() {
                    continue;
                }
                let id = self.next_id;
                self.next_id += 1;
                bytes += call.body.len();
                calls.push(pb::Call { id, group: call.group.0, kind: call.kind.into(), body: call.body });
                waiting.insert(id, call.answer);
            }
            if calls.is_empty() {
                continue;
            }
            match out.send_timeout(pb::ToPeer { hello: None, calls }, WRITE_DEADLINE).await {
                Ok(()) => {}
                Err(error) => break LinkError::Broken(error.to_string()),
            }
            // Otherwise cancelled calls that never get a reply would accumulate.
            if waiting.len() > QUEUE {
                waiting.retain(|_, answer| !answer.is_closed());
            }
        };
        for answer in waiting.into_values().chain(batch.into_iter().map(|call| call.answer)) {
            drop(answer.send(Err(error.clone())));
        }
        error
    }
}

pub(crate) fn deliver_replies(waiting: &mut BTreeMap<u64, ReplySender>, message: pb::FromPeer) {
    for answer in message.answers {
        let Some(caller) = waiting.remove(&answer.id) else { continue };
        let result = match answer.refusal {
            None => Ok(answer.body),
            Some(refusal) => Err(LinkError::Refused(refusal.explain())),
        };
        // The caller may have timed out.
        drop(caller.send(result));
    }
}

#[cfg(test)]
mod tests {
    use tonic::transport::server::TcpIncoming;

    use super::super::service::{GroupRegistry, PeerService, RaftService};
    use super::*;
    use crate::config::HostConfig;
    use crate::versions::StateVersions;

    const ADMITTED: &str = "the peer does not host the group";

    /// The links of node 1, and the server of node 2, which hosts no groups.
    struct Pair {
        links: Arc<Links>,
        callee: Arc<GroupRegistry>,
        addr: String,
    }

    impl Pair {
        fn start(ours: StateVersions, theirs: StateVersions) -> Self {
            let callee = GroupRegistry::new(RaftNodeId(2), Generation::in_memory(1), theirs);
            let incoming = TcpIncoming::bind("127.0.0.1:0".parse().unwrap()).unwrap();
            let addr = incoming.local_addr().unwrap().to_string();
            let service = RaftService::new(PeerService::new(Arc::clone(&callee)));
            tokio::spawn(transport::Server::builder().add_service(service).serve_with_incoming(incoming));
            let (connect, ours) = (HostConfig::new(RaftNodeId(1), "").connect, SharedVersions::new(ours));
            let links = Links::new(RaftNodeId(1), connect, Generation::in_memory(1), Arc::default(), ours);
            Self { links, callee, addr }
        }

        async fn call(&self) -> LinkError {
            let link = self.links.to(RaftNodeId(2), &self.addr);
            link.call(GroupId(7), pb::Kind::Append, Bytes::new(), HELLO_DEADLINE).await.unwrap_err()
        }

        /// The refusals of a link call and of a snapshot query.
        async fn refusals(&self) -> [String; 2] {
            let LinkError::Refused(refusal) = self.call().await else { panic!("the group is not hosted there") };
            let start = pb::SnapshotStart { group: 7, ..self.links.snapshot_start(RaftNodeId(2)) };
            let mut peer = self.links.dial(RaftNodeId(2), &self.addr).await.unwrap();
            [refusal, peer.ask_snapshot(start).await.unwrap().into_inner().refusal.unwrap().explain()]
        }
    }

    async fn refusals(ours: StateVersions, theirs: StateVersions) -> [String; 2] {
        Pair::start(ours, theirs).refusals().await
    }

    #[tokio::test]
    async fn raising_the_proposed_version_ends_only_the_links_with_older_builds() {
        let (old, new) = (StateVersions::only(6), StateVersions { reads: Span { since: 6, until: 8 }, proposes: 6 });
        let (to_new, to_old, from_old) = (Pair::start(new, new), Pair::start(new, old), Pair::start(old, new));
        for pair in [&to_new, &to_old, &from_old] {
            assert_eq!(pair.refusals().await, [ADMITTED; 2]);
        }
        to_new.links.dialer.state.raise(7);
        to_new.callee.state.raise(7);
        assert_eq!(to_new.refusals().await, [ADMITTED; 2]);

        to_old.links.dialer.state.raise(7);
        assert!(to_old.refusals().await.iter().all(|refusal| refusal.contains("this node proposes 7")));

        from_old.callee.state.raise(7);
        assert!(matches!(from_old.call().await, LinkError::Broken(_)));
        assert!(from_old.refusals().await.iter().all(|refusal| refusal.contains("a build that reads 7")));
    }

    #[tokio::test]
    async fn builds_connect_only_if_each_reads_the_others_proposals() {
        let build = |since, until, proposes| StateVersions { reads: Span { since, until }, proposes };
        let (old, between, new) = (StateVersions::only(6), build(6, 8, 6), build(6, 8, 7));
        let hosted = [ADMITTED; 2];
        for (one, other) in [(old, old), (old, between), (between, new), (new, new)] {
            assert_eq!(refusals(one, other).await, hosted, "{one:?} calls {other:?}");
            assert_eq!(refusals(other, one).await, hosted, "{other:?} calls {one:?}");
        }
        for refusal in refusals(new, old).await {
            assert!(refusal.contains("reads states and entries of version 6, and this node proposes 7:"), "{refusal}");
        }
        for refusal in refusals(old, new).await {
            assert!(refusal.contains("proposes entries of version 7, and this node reads 6:"), "{refusal}");
        }
    }
}

//! Finds the data nodes that do not answer, so that only one wait is spent on each. It is off by default.
//!
//! A call or transfer that waits for a node, or loses its connection, starts a *ping*: a request that a running node
//! answers at once, however long its transfers take. A node that misses the ping is *silent* until it answers another.
//! Meanwhile calls and transfers to it fail at once, and grants avoid it.

use crate::session::{
    Session,
    control::{self, Control},
    retry::Fault,
};
use quarry_proto::v1;
use quarry_wire::ids::NodeId;
use std::{
    collections::BTreeMap,
    future::pending,
    sync::{Arc, OnceLock, Weak},
    time::Duration,
};
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout},
};

/// The longest wait that starts no ping, and the longest pause between two pings of a node.
const PAUSE_MAX: Duration = Duration::from_millis(100);
/// Ends the pings of a node that never returns. The cluster has dropped its copies by then.
const SILENCE_MAX: Duration = Duration::from_secs(30);

/// The nodes that are being pinged, each with the start of its silence.
type Suspects = BTreeMap<NodeId, Option<Instant>>;

/// The silent data nodes of one client.
#[derive(Debug, Default)]
pub(crate) struct Silence(OnceLock<Detector>);

#[derive(Debug)]
struct Detector {
    session: Weak<Session>,
    pause: Duration,
    ping_timeout: Duration,
    suspects: watch::Sender<Suspects>,
}

impl Silence {
    /// Starts to detect silent nodes within `limit`. Later calls have no effect.
    pub(crate) fn enable(&self, session: &Arc<Session>, limit: Duration) {
        let pause = PAUSE_MAX.min(limit / 8);
        // A node that stops just after a ping is pinged again within two pauses.
        let ping_timeout = limit - 2 * pause;
        let session = Arc::downgrade(session);
        self.0.get_or_init(|| Detector { session, pause, ping_timeout, suspects: watch::Sender::default() });
    }

    pub(crate) fn is_enabled(&self) -> bool {
        self.0.get().is_some()
    }

    pub(crate) fn is_silent(&self, node: NodeId) -> bool {
        self.0.get().is_some_and(|detector| is_silent(&detector.suspects.borrow(), node))
    }

    /// The silent nodes, each with the start of its silence.
    pub(crate) fn nodes(&self) -> BTreeMap<NodeId, Instant> {
        let Some(detector) = self.0.get() else { return BTreeMap::new() };
        detector.suspects.borrow().iter().filter_map(|(node, since)| Some((*node, (*since)?))).collect()
    }

    /// Pings `node`, unless a ping is running or has just ended.
    pub(crate) fn suspect(&self, node: NodeId) {
        if let Some(detector) = self.0.get() {
            detector.suspect(node);
        }
    }

    /// Accompanies a wait for `node`: pings it regularly, and completes once it is silent.
    pub(crate) async fn until_silent(&self, node: NodeId) {
        match self.0.get() {
            // Boxed to keep the futures of all calls small.
            Some(detector) => Box::pin(detector.until_silent(node)).await,
            None => pending().await,
        }
    }
}

impl Detector {
    async fn until_silent(&self, node: NodeId) {
        let mut suspects = self.suspects.subscribe();
        while timeout(self.pause, suspects.wait_for(|it| is_silent(it, node))).await.is_err() {
            self.suspect(node);
        }
    }

    fn suspect(&self, node: NodeId) {
        let Some(session) = self.session.upgrade() else { return };
        let mut is_new = false;
        self.suspects.send_if_modified(|suspects| {
            is_new = !suspects.contains_key(&node);
            suspects.entry(node).or_default();
            false
        });
        if !is_new {
            return;
        }
        let suspects = self.suspects.clone();
        let pause = self.pause;
        let ping_timeout = self.ping_timeout;
        session.tasks.clone().spawn(async move {
            let examine = async {
                if answers(&session.control, node, ping_timeout).await {
                    sleep(pause).await;
                } else {
                    tracing::warn!(%node, "a data node is silent, skipping it until it answers");
                    let since = Instant::now();
                    suspects.send_modify(|suspects| *suspects.entry(node).or_default() = Some(since));
                    while since.elapsed() < SILENCE_MAX {
                        sleep(PAUSE_MAX).await;
                        if answers(&session.control, node, ping_timeout).await {
                            break;
                        }
                    }
                }
                suspects.send_modify(|suspects| suspects.retain(|suspect, _| *suspect != node));
            };
            // A silent node stays silent while the client closes, so that sealing does not wait for it.
            tokio::select! {
                () = session.closing() => {}
                () = examine => {}
            }
        });
    }
}

fn is_silent(suspects: &Suspects, node: NodeId) -> bool {
    suspects.get(&node).is_some_and(Option::is_some)
}

/// Whether `node` replies within `limit`. A refusal is a reply, and one broken connection proves nothing.
async fn answers(control: &Control, node: NodeId, limit: Duration) -> bool {
    let until = Instant::now() + limit;
    let send = |link, request| async move { control::data_node(link).region_record(request).await };
    for _ in 0..2 {
        match control.call_node(node, "RegionRecord", v1::RegionRecordRequest { region: 0 }, until, send).await {
            Ok(_) | Err(Fault::Refused(_) | Fault::Untrusted(_)) => return true,
            Err(Fault::TimedOut) => break,
            Err(Fault::Transport(_)) => {}
        }
    }
    false
}

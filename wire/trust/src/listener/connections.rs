//! Connection limits of one listener.
//!
//! The limiter admits connections by authenticated role and tracks each client's usage across its connections. A
//! bounded number of over-limit connections stay open briefly to receive a refusal; the rest are closed. Meta nodes are
//! always admitted, so clients cannot partition a Raft group.
//!
//! A *budget* here is a counter with a limit. Taking from it yields a *permit*, which gives the amount back on drop.

use super::budget::{Budget, BudgetPermit, OverLimit};
use crate::{
    identity::Identity,
    limits::{
        ADMIN_CONNECTIONS_MAX, CONNECTION_RETRY_AFTER, DATA_NODE_CONNECTIONS_MAX, Limits, MULTIPLEXED_STREAMS_MAX,
        REFUSED_CONNECTIONS_MAX,
    },
};
use metrics::{Gauge, counter, gauge};
use parking_lot::Mutex;
use quarry_proto::{refusal::Refusal, v1};
use quarry_wire::{certificate::Role, units::millis};
use std::{
    collections::{BTreeMap, HashMap},
    fmt,
    net::IpAddr,
    sync::{Arc, Weak},
    time::Duration,
};
use tokio::time::Instant;

/// The gauge of admitted connections, with the labels `listener` and `of`.
pub const CONNECTIONS: &str = "quarry_listener_connections";
/// The counter of refused connections, with the labels `listener` and `resource`.
pub const CONNECTIONS_REFUSED: &str = "quarry_listener_connections_refused_total";
/// The counter of admitted connections that the listener has closed. Its label `why` is one of:
///
/// - `expired`: the client's certificate has expired.
/// - `hello`: the client did not send the HTTP/2 preface in time.
/// - `reply`: the client did not read a reply in time.
pub(crate) const CONNECTIONS_CUT: &str = "quarry_listener_connections_cut_total";

/// The connection budgets and client accounts of one listener.
pub(crate) struct ConnectionLimiter {
    limits: Limits,
    metas: Arc<Budget>,
    data_nodes: Arc<Budget>,
    admins: Arc<Budget>,
    clients: Arc<Budget>,
    refused: Arc<Budget>,
    accounts: Mutex<HashMap<ClientId, Weak<Account>>>,
}

/// Identifies a client by certificate name or, failing that, by address.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
enum ClientId {
    Named(String),
    Address(IpAddr),
    Unknown,
}

/// The budgets shared by all connections of one client.
pub(crate) struct Account {
    pub(crate) calls: Arc<Budget>,
    pub(crate) bytes: Arc<Budget>,
    connections: Arc<Budget>,
}

/// State shared between a connection and its calls.
pub(crate) struct ConnectionState {
    pub(crate) account: Arc<Account>,
    /// Set for an over-limit connection. Every call on it receives this refusal.
    pub(crate) refusal: Option<Refusal>,
    /// Limits the connection's multiplexed streams: long-lived gRPC streams that each carry many small calls.
    pub(crate) multiplexed_streams: Arc<Budget>,
    replies: Mutex<Replies>,
}

/// Start times of the replies being sent, by id. A call holds its permits until its reply is sent, so a client that
/// stops reading would hold them forever. The listener closes its connection instead.
#[derive(Default)]
struct Replies {
    next: u64,
    since: BTreeMap<u64, Instant>,
}

/// The budget held by an admitted connection, released on drop.
pub(crate) struct ConnectionPermit {
    pub(crate) state: Arc<ConnectionState>,
    _permits: [Option<BudgetPermit>; 2],
}

impl fmt::Debug for ConnectionState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ConnectionState").field("refusal", &self.refusal).finish_non_exhaustive()
    }
}
impl fmt::Debug for ConnectionPermit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.state.fmt(f)
    }
}
impl fmt::Debug for ConnectionLimiter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ConnectionLimiter").field("limits", &self.limits).finish_non_exhaustive()
    }
}

impl Account {
    fn new(limits: &Limits) -> Arc<Self> {
        let budget = |limit| Budget::new(limit, Gauge::noop());
        Arc::new(Self {
            calls: budget(limits.calls_per_client_max),
            bytes: budget(limits.bytes_per_client_max),
            connections: budget(limits.connections_per_client_max),
        })
    }
}

impl ConnectionState {
    fn new(account: Arc<Account>, refusal: Option<Refusal>) -> Arc<Self> {
        let multiplexed_streams = Budget::new(MULTIPLEXED_STREAMS_MAX, Gauge::noop());
        Arc::new(Self { account, refusal, multiplexed_streams, replies: Mutex::default() })
    }

    /// State for a call that did not arrive through a listener.
    pub(crate) fn detached(limits: &Limits) -> Arc<Self> {
        Self::new(Account::new(limits), None)
    }

    /// Starts timing a reply and returns its id.
    pub(crate) fn reply_begins(&self) -> u64 {
        let mut replies = self.replies.lock();
        let id = replies.next;
        replies.next += 1;
        replies.since.insert(id, Instant::now());
        id
    }

    /// Stops timing a reply that was sent or cancelled.
    pub(crate) fn reply_ends(&self, id: u64) {
        self.replies.lock().since.remove(&id);
    }

    /// Whether any reply has been pending for longer than `limit`.
    pub(crate) fn is_slow(&self, limit: Duration) -> bool {
        self.replies.lock().since.first_key_value().is_some_and(|(_, since)| since.elapsed() > limit)
    }
}

impl ConnectionLimiter {
    pub(crate) fn new(limits: Limits) -> Arc<Self> {
        let budget = |of: &'static str, limit| {
            Budget::new(limit, register_gauge(gauge!(CONNECTIONS, "listener" => "grpc", "of" => of)))
        };
        // Register every series so that it is exported as zero.
        for resource in [TOTAL_CONNECTIONS, NODE_CONNECTIONS, CLIENT_CONNECTIONS] {
            drop(counter!(CONNECTIONS_REFUSED, "listener" => "grpc", "resource" => resource));
        }
        for why in ["expired", "hello", "reply"] {
            drop(counter!(CONNECTIONS_CUT, "why" => why));
        }
        Arc::new(Self {
            metas: budget("meta", usize::MAX),
            data_nodes: budget("datanode", DATA_NODE_CONNECTIONS_MAX),
            admins: budget("admin", ADMIN_CONNECTIONS_MAX),
            clients: budget("client", limits.connections_max),
            refused: budget("turned_away", REFUSED_CONNECTIONS_MAX),
            accounts: Mutex::default(),
            limits,
        })
    }

    /// Admits a connection from the authenticated `peer` at `address`. Returns `None` if it must be closed.
    pub(crate) fn admit(&self, peer: Option<&Identity>, address: Option<IpAddr>) -> Option<ConnectionPermit> {
        let account = self.account(peer, address);
        match self.acquire(peer, &account) {
            Ok(held) => Some(ConnectionPermit { state: ConnectionState::new(account, None), _permits: held }),
            Err((resource, over)) => {
                counter!(CONNECTIONS_REFUSED, "listener" => "grpc", "resource" => resource).increment(1);
                // If too many connections already wait for their refusal, this one is closed without any.
                let permit = self.refused.take(1).ok()?;
                let state = ConnectionState::new(account, Some(too_many(resource, over, CONNECTION_RETRY_AFTER)));
                Some(ConnectionPermit { state, _permits: [Some(permit), None] })
            }
        }
    }

    /// Charges a connection to the budget of its role, and a client's also to its own account. The error names the
    /// exhausted resource.
    fn acquire(
        &self,
        peer: Option<&Identity>,
        account: &Account,
    ) -> Result<[Option<BudgetPermit>; 2], (&'static str, OverLimit)> {
        let is = |role| peer.is_some_and(|peer| peer.is(role));
        if is(Role::Meta) {
            return Ok([Some(self.metas.force_take(1)), None]);
        }
        if is(Role::DataNode) {
            return self.data_nodes.take(1).map(|held| [Some(held), None]).map_err(|over| (NODE_CONNECTIONS, over));
        }
        // Once the reserved connections are taken, an administrator counts as a client.
        if is(Role::Admin)
            && let Ok(held) = self.admins.take(1)
        {
            return Ok([Some(held), None]);
        }
        let own = account.connections.take(1).map_err(|over| (CLIENT_CONNECTIONS, over))?;
        let held = self.clients.take(1).map_err(|over| (TOTAL_CONNECTIONS, over))?;
        Ok([Some(own), Some(held)])
    }

    fn account(&self, peer: Option<&Identity>, address: Option<IpAddr>) -> Arc<Account> {
        let client = match (peer, address) {
            (Some(peer), _) => ClientId::Named(peer.to_string()),
            (None, Some(address)) => ClientId::Address(address),
            (None, None) => ClientId::Unknown,
        };
        let mut accounts = self.accounts.lock();
        if let Some(account) = accounts.get(&client).and_then(Weak::upgrade) {
            return account;
        }
        // Pruning disconnected clients on every insert keeps the map bounded.
        accounts.retain(|_, account| account.strong_count() > 0);
        let account = Account::new(&self.limits);
        accounts.insert(client, Arc::downgrade(&account));
        account
    }
}

/// Exports a gauge before its first update.
pub(crate) fn register_gauge(gauge: Gauge) -> Gauge {
    gauge.increment(0.0);
    gauge
}

/// Resource names in refusals and metric labels.
const TOTAL_CONNECTIONS: &str = "connections";
const NODE_CONNECTIONS: &str = "connections of data nodes";
const CLIENT_CONNECTIONS: &str = "connections of one client";

/// Builds the refusal for an exceeded budget.
pub(crate) fn too_many(resource: &str, over: OverLimit, retry_after: Duration) -> Refusal {
    Refusal::TooManyRequests(v1::TooManyRequests {
        resource: resource.to_owned(),
        limit: over.limit as u64,
        found: over.found as u64,
        retry_after_ms: millis(retry_after),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_wire::ids::{ClusterUuid, NodeId};
    use std::net::Ipv4Addr;

    const CLUSTER: ClusterUuid = ClusterUuid([3; 16]);

    fn client(name: &str, role: Role) -> Identity {
        Identity::client(CLUSTER, &[role], name).unwrap()
    }

    fn small_limiter() -> Arc<ConnectionLimiter> {
        ConnectionLimiter::new(Limits { connections_max: 3, connections_per_client_max: 2, ..Limits::default() })
    }

    fn refused(permit: Option<&ConnectionPermit>) -> (String, u64, u64) {
        match &permit.unwrap().state.refusal {
            Some(Refusal::TooManyRequests(it)) if it.retry_after_ms > 0 => (it.resource.clone(), it.limit, it.found),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn connections_are_limited_per_client_and_in_total() {
        let (limiter, alice, bob) = (small_limiter(), client("alice", Role::Writer), client("bob", Role::Reader));
        let admit = |client: &Identity| limiter.admit(Some(client), None);
        let mut held = vec![admit(&alice), admit(&alice)];
        assert_eq!(refused(admit(&alice).as_ref()), ("connections of one client".to_owned(), 2, 3));
        held.push(admit(&bob));
        assert!(held.iter().all(|it| it.as_ref().unwrap().state.refusal.is_none()));
        assert_eq!(refused(admit(&bob).as_ref()), ("connections".to_owned(), 3, 4));
        held.pop();
        assert!(admit(&bob).unwrap().state.refusal.is_none());
    }

    #[test]
    fn nodes_and_admins_connect_while_clients_are_at_their_limit() {
        let limiter = small_limiter();
        let address = Some(IpAddr::V4(Ipv4Addr::LOCALHOST));
        let anonymous: Vec<ConnectionPermit> = (0..2).map(|_| limiter.admit(None, address).unwrap()).collect();
        let alice = limiter.admit(Some(&client("alice", Role::Writer)), address).unwrap();
        assert_eq!(refused(limiter.admit(Some(&client("bob", Role::Writer)), None).as_ref()).0, "connections");
        let node = |role, id| Identity::node(CLUSTER, role, NodeId(id)).unwrap();
        for peer in [node(Role::Meta, 2), node(Role::DataNode, 101), client("ops", Role::Admin)] {
            assert!(limiter.admit(Some(&peer), None).unwrap().state.refusal.is_none(), "{peer}");
        }
        let metas: Vec<_> = (0..10_000).map(|_| limiter.admit(Some(&node(Role::Meta, 3)), None).unwrap()).collect();
        assert!(metas.iter().all(|permit| permit.state.refusal.is_none()));
        drop((anonymous, alice));
    }

    #[test]
    fn the_number_of_lingering_refused_connections_is_bounded() {
        let (limiter, alice) = (small_limiter(), client("alice", Role::Writer));
        let held: Vec<_> =
            (0..2 + REFUSED_CONNECTIONS_MAX).map(|_| limiter.admit(Some(&alice), None).unwrap()).collect();
        assert!(limiter.admit(Some(&alice), None).is_none());
        drop(held);
        assert!(limiter.admit(Some(&alice), None).unwrap().state.refusal.is_none());
    }

    #[test]
    fn accounts_of_disconnected_clients_are_pruned() {
        let limiter = small_limiter();
        for number in 0..100 {
            drop(limiter.admit(Some(&client(&format!("client-{number}"), Role::Reader)), None));
        }
        assert!(limiter.accounts.lock().len() <= 1, "{}", limiter.accounts.lock().len());
    }
}

//! The queue before one bottleneck, with a *line* for each namespace and for each of its hosts.
//!
//! The queue keeps the order of the requests, and applies the two rules of fairness:
//!
//! - A namespace is held to the connections of its rivals ([`FairQueue::request_share`]).
//! - One host cannot shut the others out of its namespace ([`Lines::newcomers`]).
//!
//! The owner decides whether a line has room, because that depends on the bottleneck. It supplies three types: the
//! *load* `L` that a line has in flight, the *rank* `R` that orders requests, and the *waiter* `W` of a request.

use crate::{Host, Shares};
use quarry_wire::ids::NamespaceId;
use std::{collections::BTreeMap, time::Instant};

/// The lines of all namespaces.
pub struct FairQueue<L, R, W> {
    namespaces: BTreeMap<NamespaceId, Lines<L, R, W>>,
    arrivals: u64,
    /// The owner records each finished transfer here.
    pub shares: Shares,
}

/// The lines of one namespace.
pub struct Lines<L, R, W> {
    /// That of the whole namespace.
    pub namespace: Line<L, R, W>,
    /// Those of its hosts.
    pub hosts: BTreeMap<Host, Line<L, R, W>>,
}

/// The requests of a namespace, or of one of its hosts.
pub struct Line<L, R, W> {
    /// Those in flight.
    pub load: L,
    /// Those that wait, in their order.
    pub waiting: BTreeMap<Place<R>, W>,
}

/// Names a line.
#[derive(Clone, Copy)]
pub enum LineId {
    /// That of a host in a namespace.
    Host(NamespaceId, Host),
    /// That of a whole namespace.
    Namespace(NamespaceId),
}

/// The place of a request in any line.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Place<R> {
    /// The lowest rank comes first, and within it the earliest arrival.
    pub rank: R,
    arrival: u64,
}

impl<L, R, W> Default for FairQueue<L, R, W> {
    fn default() -> Self {
        Self { namespaces: BTreeMap::new(), arrivals: 0, shares: Shares::default() }
    }
}

impl<L: Default, R, W> FairQueue<L, R, W> {
    /// Gives a new request its place.
    pub const fn arrive(&mut self, rank: R) -> Place<R> {
        self.arrivals += 1;
        Place { rank, arrival: self.arrivals }
    }

    /// The namespaces that have lines.
    pub const fn namespaces(&self) -> &BTreeMap<NamespaceId, Lines<L, R, W>> {
        &self.namespaces
    }

    /// Returns a line, and opens it if necessary.
    pub fn line(&mut self, id: LineId) -> &mut Line<L, R, W> {
        let empty = || Line { load: L::default(), waiting: BTreeMap::new() };
        let (LineId::Host(namespace, _) | LineId::Namespace(namespace)) = id;
        let lines =
            self.namespaces.entry(namespace).or_insert_with(|| Lines { namespace: empty(), hosts: BTreeMap::new() });
        match id {
            LineId::Host(_, host) => lines.hosts.entry(host).or_insert_with(empty),
            LineId::Namespace(_) => &mut lines.namespace,
        }
    }

    /// Calls `is_idle` on every load, and removes the idle lines in which no request waits. The line of a namespace
    /// outlasts those of its hosts.
    pub fn sweep(&mut self, is_idle: impl Fn(&mut L) -> bool) {
        let is_used = |line: &mut Line<L, R, W>| !is_idle(&mut line.load) || !line.waiting.is_empty();
        self.namespaces.retain(|_, lines| {
            lines.hosts.retain(|_, line| is_used(line));
            is_used(&mut lines.namespace) || !lines.hosts.is_empty()
        });
    }

    /// Records that `namespace` wants a further connection, and returns the most that it may have. `connections` counts
    /// those of a load.
    pub fn request_share(&mut self, now: Instant, namespace: NamespaceId, connections: impl Fn(&L) -> usize) -> usize {
        let connections = |it| self.namespaces.get(&it).map_or(0, |lines| connections(&lines.namespace.load));
        self.shares.record_demand(now, namespace, connections);
        self.shares.connections_max(now, namespace, connections)
    }
}

impl<L, R, W> Lines<L, R, W> {
    /// Whether a request waits in any of these lines.
    pub fn has_waiting(&self) -> bool {
        self.hosts.values().chain([&self.namespace]).any(|line| !line.waiting.is_empty())
    }

    /// Returns the test for a *newcomer*: a host beside which exactly one other is busy. The other may have filled the
    /// namespace only because its own link is slow, so a newcomer may begin even without room. A third host may not,
    /// or a job that starts on many hosts would flood the bottleneck.
    pub fn newcomers(&self, is_busy: impl Fn(&L) -> bool) -> impl Fn(Host) -> bool {
        // With three busy hosts, none is a newcomer.
        let busy = Vec::from_iter(self.hosts.iter().filter(|(_, line)| is_busy(&line.load)).take(3));
        move |host| busy.iter().filter(|(other, _)| **other != host).count() == 1
    }
}

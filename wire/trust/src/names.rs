//! Resolves host names so that a slow or failing DNS only delays the first connection.
//!
//! A lookup cannot be cancelled, and takes 5 s for each name server that is dead. It therefore outlives the attempt that
//! started it, and a later attempt finds its result. A name that has resolved once keeps its addresses until a lookup
//! returns others. TLS checks who answers there.

use futures::{StreamExt as _, stream::FuturesUnordered};
use parking_lot::Mutex;
use std::{
    collections::BTreeMap,
    net::{SocketAddr, ToSocketAddrs as _},
    sync::Arc,
    time::Duration,
};
use tokio::{
    sync::watch,
    task::spawn_blocking,
    time::{Instant, timeout_at},
};

/// How long a caller waits for newer addresses than the known ones. A working name server needs less.
const REFRESH_MAX: Duration = Duration::from_millis(200);
/// Exceeds the number of servers in a cluster.
const HOSTS_MAX: usize = 4096;
/// Bounds the threads that look names up ahead of their use.
const PREFETCHES_MAX: usize = 64;

/// Why a name has no address.
#[derive(Clone, Debug, thiserror::Error)]
#[error("DNS does not resolve {host}: {why}")]
pub struct NameError {
    host: String,
    why: String,
}

/// The names that a process has resolved.
#[derive(Debug, Default)]
pub struct Names(Mutex<BTreeMap<String, Arc<watch::Sender<Host>>>>);

#[derive(Debug, Default)]
struct Host {
    /// The last addresses that were found, with port 0.
    known: Vec<SocketAddr>,
    /// When the running lookup began.
    running: Option<Instant>,
    failure: Option<String>,
    was_slow: bool,
}

/// The name and the port of `host:port`. `None` if the host is an IP address, or the text is malformed.
fn split(address: &str) -> Option<(&str, u16)> {
    if address.parse::<SocketAddr>().is_ok() {
        return None;
    }
    let (host, port) = address.rsplit_once(':')?;
    Some((host, port.parse().ok()?))
}

impl Names {
    /// How long a caller waits for a name that has never resolved. It allows for two dead name servers.
    pub const LOOKUP_MAX: Duration = Duration::from_secs(15);

    /// The addresses of `host:port`.
    ///
    /// # Errors
    /// If the name has never resolved, and does not within 15 s.
    pub async fn resolve(&self, address: &str) -> Result<Vec<SocketAddr>, NameError> {
        let Some((name, port)) = split(address) else {
            let malformed = |_| NameError { host: address.to_owned(), why: "it is not host:port".to_owned() };
            return address.parse().map(|address| vec![address]).map_err(malformed);
        };
        let mut host = self.look_up(name);
        let until = match &*host.borrow() {
            Host { known, .. } if known.is_empty() => Instant::now() + Self::LOOKUP_MAX,
            Host { running, .. } => running.map_or_else(Instant::now, |began| began + REFRESH_MAX),
        };
        drop(timeout_at(until, host.wait_for(|host| host.running.is_none())).await);
        let host = host.borrow();
        if host.known.is_empty() {
            return Err(host.error(name));
        }
        Ok(host.known.iter().map(|known| with_port(*known, port)).collect())
    }

    /// Looks all `addresses` up at once, and waits until one has resolved or all have failed.
    pub async fn resolve_any(&self, addresses: &[String]) {
        for (name, _) in addresses.iter().filter_map(|address| split(address)) {
            self.look_up(name);
        }
        let mut lookups: FuturesUnordered<_> = addresses.iter().map(|address| self.resolve(address)).collect();
        while let Some(Err(_)) = lookups.next().await {}
    }

    /// Why `host:port` has no address, if its name is being looked up or has failed to resolve.
    pub fn failure(&self, address: &str) -> Option<NameError> {
        let (name, _) = split(address)?;
        let hosts = self.0.lock();
        let host = hosts.get(name)?.borrow();
        if host.known.is_empty() { Some(host.error(name)) } else { None }
    }

    /// Starts to look up new names before they are needed, but only if lookups have been slow.
    pub fn prefetch<'a>(&self, addresses: impl Iterator<Item = &'a str>) {
        let new: Vec<&str> = {
            let hosts = self.0.lock();
            let mut names = addresses.filter_map(split).map(|(name, _)| name).peekable();
            if names.peek().is_none() || !hosts.values().any(|host| host.borrow().was_slow) {
                return;
            }
            names.filter(|name| !hosts.contains_key(*name)).take(PREFETCHES_MAX).collect()
        };
        for name in new {
            self.look_up(name);
        }
    }

    /// Starts a lookup, unless one is running.
    fn look_up(&self, name: &str) -> watch::Receiver<Host> {
        let host = {
            let mut hosts = self.0.lock();
            if hosts.len() >= HOSTS_MAX {
                hosts.clear();
            }
            Arc::clone(hosts.entry(name.to_owned()).or_default())
        };
        let state = host.subscribe();
        let began = Instant::now();
        let is_new = host.send_if_modified(|host| {
            let is_new = host.running.is_none();
            host.running.get_or_insert(began);
            is_new
        });
        if is_new {
            let lookup = Lookup { host, name: name.to_owned(), began };
            spawn_blocking(move || lookup.run());
        }
        state
    }
}

fn with_port(mut address: SocketAddr, port: u16) -> SocketAddr {
    address.set_port(port);
    address
}

impl Host {
    fn error(&self, name: &str) -> NameError {
        let waiting = || {
            let seconds = self.running.map_or(0.0, |began| began.elapsed().as_secs_f32());
            format!("no answer for {seconds:.1} s; check the name servers in /etc/resolv.conf")
        };
        NameError { host: name.to_owned(), why: self.failure.clone().unwrap_or_else(waiting) }
    }
}

/// One lookup. It ends when it is dropped, which a runtime that shuts down does without running it.
struct Lookup {
    host: Arc<watch::Sender<Host>>,
    name: String,
    began: Instant,
}

impl Lookup {
    fn run(self) {
        let found = (self.name.as_str(), 0).to_socket_addrs();
        let took = self.began.elapsed();
        let mut is_newly_slow = false;
        let mut is_newly_stale = false;
        self.host.send_modify(|host| {
            is_newly_slow = took > 10 * REFRESH_MAX && !host.was_slow;
            is_newly_stale = found.is_err() && host.failure.is_none() && !host.known.is_empty();
            host.was_slow = took > 10 * REFRESH_MAX;
            host.failure = found.as_ref().err().map(ToString::to_string);
            if let Ok(found) = found {
                host.known = found.collect();
            }
        });
        if is_newly_stale {
            tracing::warn!(host = self.name, "DNS no longer resolves a name, so its last address is used");
        } else if is_newly_slow {
            tracing::warn!(host = self.name, ?took, "DNS is slow: check the name servers in /etc/resolv.conf");
        }
    }
}

impl Drop for Lookup {
    fn drop(&mut self) {
        self.host.send_modify(|host| host.running = None);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_address_needs_no_lookup_and_a_name_takes_its_port() {
        let names = Names::default();
        for address in ["192.0.2.1:7", "[2001:db8::1]:7"] {
            assert_eq!(names.resolve(address).await.unwrap(), [address.parse().unwrap()]);
        }
        assert!(names.resolve("no-port").await.is_err() && names.0.lock().is_empty());
        for port in [7, 8] {
            let found = names.resolve(&format!("localhost:{port}")).await.unwrap();
            assert!(found.iter().all(|it| it.ip().is_loopback() && it.port() == port), "{found:?}");
        }
        assert!(names.failure("localhost:9").is_none());
    }
}

//! Revoked credentials: their serials, and the connections that a revocation ends.
//!
//! Credentials have two serials in the root's revocation list. One follows from their key and names them alone. The
//! other follows from their holder's name, so that an operator can revoke credentials whose file is gone. Both are
//! derived, so they also exist for credentials that an older release issued.
//!
//! Keeps *Known callers*: a connection is either refused in its handshake or cut, whichever way it races with a
//! revocation. The caller verifies the list's signature.

use crate::{anchor::identity_of, identity::Identity};
use futures::task::AtomicWaker;
use parking_lot::Mutex;
use quarry_wire::ids::CertificateSerial;
use rustls::{
    CertificateError,
    pki_types::{CertificateDer, pem::PemObject as _},
};
use sha2::{Digest as _, Sha256};
use std::{
    collections::BTreeSet,
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, Ordering},
    },
    task::Context,
};
use tokio::sync::Notify;

/// The serials of credentials have exactly 53 bits. That tells them from those of signing certificates, and a JSON
/// parser that reads numbers as doubles does not round them.
const SERIAL_MIN: u64 = 1 << 52;

/// Whether `serial` is in the range of credentials.
#[must_use]
pub const fn is_of_credentials(serial: CertificateSerial) -> bool {
    serial.0 / SERIAL_MIN == 1
}

/// The serial of all credentials with the name of `identity`, whatever their roles and namespaces. A node's name is its
/// number, and differs from a client's name of the same digits.
#[must_use]
pub fn serial_of_name(identity: &Identity) -> CertificateSerial {
    derive(if identity.is_node() { "quarry-node-v1" } else { "quarry-client-v1" }, identity.name().as_bytes())
}

fn derive(domain: &str, bytes: &[u8]) -> CertificateSerial {
    let hash = Sha256::new().chain_update(domain).chain_update([0]).chain_update(bytes).finalize();
    let number = u64::from_le_bytes(*hash.first_chunk().expect("a hash has 32 bytes"));
    CertificateSerial(SERIAL_MIN + number % SERIAL_MIN)
}

/// What a TLS certificate says about its holder.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Issued {
    /// The holder.
    pub identity: Arc<Identity>,
    /// The serial that revokes only these credentials.
    pub serial: CertificateSerial,
}

impl Issued {
    /// Reads the first certificate of a credentials file, without verifying it. `None` if it has none of Quarry's.
    #[must_use]
    pub fn from_pem(pem: &[u8]) -> Option<Self> {
        Self::of(&CertificateDer::from_pem_slice(pem).ok()?).ok()
    }

    pub(crate) fn of(certificate: &CertificateDer<'_>) -> Result<Self, rustls::Error> {
        let parsed = webpki::EndEntityCert::try_from(certificate).map_err(|_| CertificateError::BadEncoding)?;
        let serial = derive("quarry-key-v1", &parsed.subject_public_key_info());
        Ok(Self { identity: Arc::new(identity_of(certificate)?), serial })
    }

    /// The serials of which each revokes these credentials: their own, and that of their name.
    #[must_use]
    pub fn serials(&self) -> [CertificateSerial; 2] {
        [self.serial, serial_of_name(&self.identity)]
    }
}

/// The revoked credentials that a process knows, and its open connections.
#[derive(Debug, Default)]
pub(crate) struct Revoked {
    state: Mutex<State>,
    grown: Notify,
}

#[derive(Debug, Default)]
struct State {
    /// Only grows.
    serials: BTreeSet<CertificateSerial>,
    connections: Vec<Weak<Cutoff>>,
}

impl State {
    fn covers(&self, issued: &Issued) -> bool {
        !self.serials.is_empty() && issued.serials().iter().any(|serial| self.serials.contains(serial))
    }
}

impl Revoked {
    pub(crate) fn covers(&self, issued: &Issued) -> bool {
        self.state.lock().covers(issued)
    }

    pub(crate) fn serials(&self) -> Vec<CertificateSerial> {
        self.state.lock().serials.iter().copied().collect()
    }

    /// Adds the serials of credentials among `serials`, and cuts their connections.
    pub(crate) fn extend(&self, serials: impl IntoIterator<Item = CertificateSerial>) {
        let mut state = self.state.lock();
        let before = state.serials.len();
        state.serials.extend(serials.into_iter().filter(|serial| is_of_credentials(*serial)));
        if state.serials.len() == before {
            return;
        }
        let open = state.connections.iter().filter_map(Weak::upgrade);
        open.filter(|it| state.covers(&it.peer)).for_each(|it| it.cut());
        self.grown.notify_one();
    }

    pub(crate) async fn grown(&self) {
        self.grown.notified().await;
    }

    /// Registers a connection with `peer`. It is cut at once if the revocation came during its handshake.
    pub(crate) fn watch(&self, peer: Issued) -> Arc<Cutoff> {
        let cutoff = Arc::new(Cutoff { peer, is_cut: AtomicBool::new(false), waker: AtomicWaker::new() });
        let mut state = self.state.lock();
        if state.covers(&cutoff.peer) {
            cutoff.cut();
        }
        // Pruning only before the list would grow, and then leaving room, takes constant time per connection.
        let connections = &mut state.connections;
        if connections.len() == connections.capacity() {
            connections.retain(|it| it.strong_count() > 0);
            connections.reserve(connections.len());
        }
        connections.push(Arc::downgrade(&cutoff));
        cutoff
    }
}

/// Tells one connection that its peer is revoked.
#[derive(Debug)]
pub(crate) struct Cutoff {
    pub(crate) peer: Issued,
    is_cut: AtomicBool,
    waker: AtomicWaker,
}

impl Cutoff {
    fn cut(&self) {
        if !self.is_cut.swap(true, Ordering::SeqCst) {
            let Issued { identity, serial } = &self.peer;
            tracing::warn!(%identity, serial = serial.0, "closing a connection: the peer's credentials are revoked");
            self.waker.wake();
        }
    }

    /// Whether the connection must end. If not, a later revocation wakes the task, even if the peer is idle.
    pub(crate) fn is_cut(&self, cx: &Context<'_>) -> bool {
        self.waker.register(cx.waker());
        self.is_cut.load(Ordering::SeqCst)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_wire::{
        certificate::Role,
        ids::{ClusterUuid, NodeId},
    };
    use std::task::Waker;

    const CLUSTER: ClusterUuid = ClusterUuid([3; 16]);

    fn issued(name: &str, key: u8) -> Issued {
        let identity = Arc::new(Identity::client(CLUSTER, &[Role::Writer], name).unwrap());
        Issued { identity, serial: derive("quarry-key-v1", &[key]) }
    }

    #[test]
    fn a_name_has_one_serial_for_all_roles_and_namespaces() {
        let reader = Identity::client(CLUSTER, &[Role::Reader], "101").unwrap().limited_to(&["kv"]).unwrap();
        let node = |role| serial_of_name(&Identity::node(CLUSTER, role, NodeId(101)).unwrap());
        assert_eq!(serial_of_name(&reader), serial_of_name(&issued("101", 1).identity));
        assert_eq!(node(Role::Meta), node(Role::DataNode));
        // Signed lists hold these numbers, so they never change.
        assert_eq!(
            [serial_of_name(&reader).0, node(Role::Meta).0, issued("a", 1).serial.0],
            [7_020_213_980_029_854, 8_525_582_307_669_888, 5_304_709_367_735_400]
        );
    }

    #[test]
    fn a_revocation_cuts_exactly_its_connections_also_one_that_was_in_its_handshake() {
        let revoked = Revoked::default();
        let is_cut = |it: &Arc<Cutoff>| it.is_cut(&Context::from_waker(Waker::noop()));
        let open = [issued("a", 1), issued("a", 2), issued("b", 3)].map(|peer| revoked.watch(peer));
        (0..1_000).for_each(|_| drop(revoked.watch(issued("c", 4))));
        assert!(revoked.state.lock().connections.len() < 20, "closed connections are forgotten");

        revoked.extend([issued("a", 1).serial, CertificateSerial(7), CertificateSerial(u64::MAX)]);
        assert_eq!(revoked.serials(), [issued("a", 1).serial], "the others are of signing certificates");
        assert_eq!(open.each_ref().map(is_cut), [true, false, false]);
        revoked.extend([serial_of_name(&issued("a", 9).identity)]);
        assert_eq!(open.each_ref().map(is_cut), [true, true, false]);
        assert!(is_cut(&revoked.watch(issued("a", 5))));
    }
}

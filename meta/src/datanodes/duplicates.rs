//! Prevents two processes from running under the same data node number.
//!
//! A registration voids the region's memory, so the directory's leader must tell a restart from a second process with
//! the same keys. The directory records the *incumbent*: its address, and its instance id within each region's boot id.
//! Before another process replaces it, the leader probes that address. A new leader therefore needs no state from its
//! predecessor, and a process with a copy of the incumbent's folder cannot pass for it.
//!
//! The check protects cached values, not safety: incarnations fence the replaced process in any case.

use crate::{calls::refusals, datanodes::liveness::NodeLiveness, replica::hosted::Hosted};
use parking_lot::Mutex;
use quarry_meta_state::Directory;
use quarry_proto::{
    refusal::Refusal,
    rpc,
    v1::{self, node_refused::Reason},
};
use quarry_trust::{Dialer, Expect, Trust};
use quarry_wire::ids::NodeId;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use tokio::{
    net::TcpStream,
    sync::OwnedMutexGuard,
    time::{Instant, sleep, timeout, timeout_at},
};

/// Timeouts of a probe's two steps. Together they fit into one registration attempt of a data node (3 s).
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
/// A firewall also rejects connections, so a closed port counts only together with a missed heartbeat (one per second
/// by default).
const SILENCE_IF_CLOSED: Duration = Duration::from_millis(1_500);
/// A dead machine and a short partition look alike, so an unreachable incumbent must be silent for longer.
const SILENCE_IF_UNREACHABLE: Duration = Duration::from_secs(3);
/// A refused process tries again after at most 5 s. If it does not, it has stopped.
const REFUSAL_SHOWN: Duration = Duration::from_secs(8);

/// The processes that were refused lately, for health: by node, instance and address, with the time of the refusal.
#[derive(Default)]
pub(crate) struct Duplicates(Mutex<BTreeMap<Process, Instant>>);

type Process = (NodeId, u64, String);

impl Duplicates {
    /// The addresses of the processes that want the number of `node`.
    pub(crate) fn of(&self, node: NodeId, now: Instant) -> Vec<String> {
        let refused = self.0.lock();
        let recent = refused.iter().filter(|((of, ..), at)| *of == node && now < **at + REFUSAL_SHOWN);
        BTreeSet::from_iter(recent.map(|((.., address), _)| address.clone())).into_iter().collect()
    }

    fn refused(&self, applicant: &Applicant<'_>, now: Instant) {
        let mut refused = self.0.lock();
        refused.retain(|_, at| now < *at + REFUSAL_SHOWN);
        refused.insert(applicant.process(), now);
    }

    fn admitted(&self, applicant: &Applicant<'_>) {
        self.0.lock().remove(&applicant.process());
    }
}

/// The process that requests a registration.
pub(crate) struct Applicant<'a> {
    pub(crate) node: NodeId,
    pub(crate) address: &'a str,
    /// Random per process.
    pub(crate) instance: u64,
}

impl Applicant<'_> {
    fn process(&self) -> Process {
        (self.node, self.instance, self.address.to_owned())
    }
}

/// Serializes the registrations of each node: otherwise two processes that start together both find the number free.
#[derive(Default)]
pub(crate) struct Registrations(Mutex<BTreeMap<NodeId, Arc<tokio::sync::Mutex<()>>>>);

impl Registrations {
    /// Refuses `applicant` while another process holds its number. The caller keeps the guard until the registration is
    /// applied.
    pub(crate) async fn admit(
        &self,
        applicant: &Applicant<'_>,
        directory: &Hosted<Directory>,
        liveness: &NodeLiveness,
        trust: &Trust,
        deadline: Instant,
    ) -> Result<OwnedMutexGuard<()>, Refusal> {
        let node = applicant.node;
        let rival = || directory.read(|directory| Incumbent::of(directory, node)).filter(|it| !it.is(applicant));
        let lock = Arc::clone(self.0.lock().entry(node).or_default());
        let admission = async {
            loop {
                // Probe outside the lock, so that a duplicate cannot delay the incumbent's own registrations.
                let probed = rival();
                if let Some(incumbent) = &probed {
                    ensure_gone(&incumbent.address, applicant, liveness, trust).await?;
                }
                let guard = Arc::clone(&lock).lock_owned().await;
                let current = rival();
                if current.is_none() || current == probed {
                    liveness.duplicates.admitted(applicant);
                    return Ok::<_, Refusal>(guard);
                }
            }
        };
        timeout_at(deadline, admission).await.unwrap_or_else(|_| {
            Err(refusals::not_ready(
                format!("timed out checking whether another process runs as {node}"),
                refusals::RETRY,
            ))
        })
    }
}

/// The process whose regions are up in the directory.
#[derive(PartialEq, Eq, Debug)]
struct Incumbent {
    address: String,
    /// More than one while a restarted process has registered only some regions.
    instances: BTreeSet<u64>,
}

impl Incumbent {
    fn of(directory: &Directory, node: NodeId) -> Option<Self> {
        #[expect(clippy::cast_possible_truncation, reason = "the low half of a boot id is the instance id")]
        let instances: BTreeSet<u64> = directory.boot_ids(node).map(|boot| boot as u64).collect();
        let address = directory.node(node)?.address.clone();
        (!instances.is_empty()).then_some(Self { address, instances })
    }

    /// Whether `applicant` is this process.
    fn is(&self, applicant: &Applicant<'_>) -> bool {
        self.address == applicant.address && self.instances.contains(&applicant.instance)
    }
}

/// The result of probing the incumbent's address.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Probe {
    /// The applicant itself replies: it restarted there.
    Applicant,
    /// Another process replies under this number.
    Running,
    /// The port accepts connections but no reply comes: the process is frozen or overloaded.
    Unresponsive,
    /// The connection fails, or the port belongs to something else.
    Closed,
    /// The connection times out.
    Unreachable,
    /// The address does not parse, so no client can have stored a value there.
    InvalidAddress,
}

impl Probe {
    /// Evidence that the incumbent is alive, given the time since its last heartbeat; `None` if it may be replaced.
    fn sign_of_life(self, silence: Duration) -> Option<&'static str> {
        match self {
            Self::Running => Some("is running"),
            Self::Unresponsive => Some("accepts connections and is not declared dead yet"),
            Self::Closed if silence < SILENCE_IF_CLOSED => Some("sent a heartbeat recently"),
            Self::Unreachable if silence < SILENCE_IF_UNREACHABLE => Some("sent a heartbeat recently"),
            Self::Applicant | Self::InvalidAddress | Self::Closed | Self::Unreachable => None,
        }
    }
}

async fn ensure_gone(
    address: &str,
    applicant: &Applicant<'_>,
    liveness: &NodeLiveness,
    trust: &Trust,
) -> Result<(), Refusal> {
    let node = applicant.node;
    let silence = || liveness.silent_for(node, Instant::now());
    let found = probe(address, applicant, trust).await;
    if found == Probe::Closed {
        // Most likely a restart on another address: wait for the missed heartbeat instead of reporting a duplicate.
        sleep(SILENCE_IF_CLOSED.saturating_sub(silence())).await;
    }
    let Some(evidence) = found.sign_of_life(silence()) else { return Ok(()) };
    liveness.duplicates.refused(applicant, Instant::now());
    let why = format!(
        "{node} is already in use: the process at {address} {evidence}, so the process that advertises {} is refused; \
         stop one of them, or give it another number and its own keys",
        applicant.address
    );
    Err(Refusal::node_refused(Reason::Duplicate, node.0, why))
}

async fn probe(address: &str, applicant: &Applicant<'_>, trust: &Trust) -> Probe {
    let Ok(dialer) = Dialer::new(trust, Expect::data_node(applicant.node), address) else {
        return Probe::InvalidAddress;
    };
    let status = rpc::node_status(&v1::NodeStatusRequest {}).send(dialer.connect_lazy(), None);
    let Ok(reply) = timeout(STATUS_TIMEOUT, status).await else {
        let connect = async { TcpStream::connect(&trust.names().resolve(address).await.ok()?[..]).await.ok() };
        return if matches!(timeout(CONNECT_TIMEOUT, connect).await, Ok(Some(_))) {
            Probe::Unresponsive
        } else {
            Probe::Unreachable
        };
    };
    match reply {
        Ok(status) if status.node != applicant.node.0 => Probe::Closed,
        Ok(status) if status.instance == applicant.instance => Probe::Applicant,
        Ok(_) => Probe::Running,
        // A refusal, as from an overloaded process, is a reply too.
        Err(status) if Refusal::from_status(&status).is_some() => Probe::Running,
        Err(_) => Probe::Closed,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_and_instance_identify_the_incumbent() {
        let incumbent = Incumbent { address: "a:1".to_owned(), instances: [7].into() };
        let is = |address, id| incumbent.is(&Applicant { node: NodeId(101), address, instance: id });
        assert!(is("a:1", 7) && !is("a:1", 8) && !is("b:1", 7));
    }

    #[test]
    fn a_duplicate_is_shown_until_it_stops_or_is_admitted() {
        let (duplicates, node, now) = (Duplicates::default(), NodeId(101), Instant::now());
        let process = |id| Applicant { node, address: "a:1", instance: id };
        duplicates.refused(&process(8), now);
        duplicates.admitted(&process(7));
        assert_eq!(duplicates.of(node, now), ["a:1"], "the incumbent has the same address");
        assert!(duplicates.of(NodeId(102), now).is_empty() && duplicates.of(node, now + REFUSAL_SHOWN).is_empty());
        duplicates.admitted(&process(8));
        assert!(duplicates.of(node, now).is_empty());
    }

    #[test]
    fn a_failed_probe_frees_the_number_only_after_heartbeats_stop() {
        let free = |probe: Probe| [0, 2, 60].map(|secs| probe.sign_of_life(Duration::from_secs(secs)).is_none());
        assert_eq!(free(Probe::Applicant), [true; 3]);
        assert_eq!(free(Probe::Closed), [false, true, true]);
        assert_eq!(free(Probe::Unreachable), [false, false, true]);
        assert_eq!(free(Probe::Unresponsive), [false; 3]);
        assert_eq!(free(Probe::Running), [false; 3]);
    }
}

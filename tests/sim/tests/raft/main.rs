//! Raft alone, on simulated disks, links and time.

mod election_order;
mod leader_lease;

use quarry_raft::{Group, LogIndex, Machine, Role, SnapshotWriter, Timing};
use std::{collections::BTreeMap, io, time::Duration};
use tokio::time::sleep;

const TIMING: Timing = Timing {
    heartbeat: Duration::from_millis(100),
    election_min: Duration::from_millis(400),
    election_max: Duration::from_millis(800),
};

/// A machine without a state.
#[derive(Clone)]
struct NoopMachine;

impl Machine for NoopMachine {
    type Outcome = ();
    fn apply(&mut self, _: LogIndex, _: &[u8]) {}
    fn snapshot(&self) -> Box<dyn SnapshotWriter> {
        Box::new(Self)
    }
    fn restore(&mut self, _: &mut dyn io::Read) -> io::Result<()> {
        Ok(())
    }
    fn hash(&self) -> [u8; 32] {
        [0; 32]
    }
}

impl SnapshotWriter for NoopMachine {
    fn write_to(self: Box<Self>, _: &mut dyn io::Write) -> io::Result<()> {
        Ok(())
    }
}

type Groups = BTreeMap<u64, Group<NoopMachine>>;

/// Waits for a leader among these nodes.
async fn leader(groups: &Groups) -> u64 {
    loop {
        let leads = |(_, group): &(&u64, &Group<NoopMachine>)| group.status().role == Role::Leader;
        if let Some((node, _)) = groups.iter().filter(leads).max_by_key(|(_, group)| group.status().term) {
            return *node;
        }
        sleep(Duration::from_millis(1)).await;
    }
}

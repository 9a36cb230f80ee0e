//! `quarry bench lifecycle`: the cost of signatures, leases and pins, per block and per call.
//!
//! The signature cases run in this process and call the same functions as data nodes and readers: building and signing
//! a batch's Merkle tree, and verifying the signature and every path. The lease and pin cases run on a cluster with 100
//! keys per call; the lease case also reports the CPU time of the leader and the caller. With `--mooncake`, resolves
//! and existence checks are compared with Mooncake's batched existence check.

use crate::bench::{
    Session,
    baselines::mooncake::Mooncake,
    error::BenchError,
    measure::{Round, Timing, Workload, alone, alternate},
    report::{Row, Unit},
    suites::meta::{
        BATCH, HarnessError,
        harness::{Harness, Writer},
        populate,
        probe::Usage,
    },
};
use bytes::Bytes;
use quarry_wire::{
    attestation::{Attestation, AttestationBatch, Placement},
    certificate::{Certificate, Role},
    frame::FrameKind,
    ids::{
        CertificateSerial, ClusterUuid, Generation, GrantId, Incarnation, LendNumber, NamespaceId, NodeId, Ordinal,
        RegionId, RegionIndex, ShardId, SlotIndex, WriterId,
    },
    key::Key,
    keyring::Keyring,
    limits::LEASE_MAX,
    merkle::{self, Hash},
    signed::{SecretKey, Signed},
    units::Offset,
    version::{HybridClock, Version},
};
use std::{hint::black_box, time::Duration};
use tokio::time::Instant;

const SIGN: &str = "signature/sign/of100";
const CHECK: &str = "signature/check/of100";
const LEASED: &str = "lease/resolve100";
const PINNED: &str = "pin/100/pin+release";
const RESOLVED: &str = "peer/resolve100";
const PROBED: &str = "peer/exists100";
/// The number of key batches that calls cycle through.
const BATCHES: usize = 20;
const PIN_DURATION: Duration = Duration::from_secs(30);

pub(in crate::bench) async fn run(session: &mut Session) -> Result<(), BenchError> {
    let local_cases: Vec<&str> = [SIGN, CHECK].into_iter().filter(|case| session.wants(case)).collect();
    for case in local_cases {
        let mut workload = Signatures { batch: SignedBatch::new(), checks: case == CHECK };
        let measured = alone(session.timing, &mut workload).await?;
        session.push(Row::alone(case, Unit::Micros, &measured)?);
    }
    let cases: Vec<&str> = [LEASED, PINNED, RESOLVED, PROBED].into_iter().filter(|case| session.wants(case)).collect();
    if cases.is_empty() {
        return Ok(());
    }
    let harness = Harness::start(&session.env).await?;
    let mut writer = harness.writer(1).await?;
    let key_batches = populate(&mut writer, BATCHES, BATCH).await?;
    let mut mooncake = match &session.mooncake {
        Some(python) if cases.iter().any(|case| [RESOLVED, PROBED].contains(case)) => {
            Some(Mooncake::start(python, harness.cluster.handle().dir()).await?)
        }
        _ => None,
    };
    for case in cases {
        let calls =
            |operation| Calls { harness: &harness, writer: None, key_batches: &key_batches, next: 0, operation };
        match case {
            LEASED => {
                let rows = leases(
                    &harness,
                    session.timing,
                    calls(Operation::Resolve(LEASE_MAX)),
                    calls(Operation::Resolve(Duration::ZERO)),
                );
                for row in Box::pin(rows).await? {
                    session.push(row);
                }
            }
            PINNED => {
                let mut pins = calls(Operation::Pin);
                let mut resolves = calls(Operation::Resolve(LEASE_MAX));
                let (pins, resolves) = alternate(session.timing, &mut pins, &mut resolves).await?;
                session.push(Row::compared(case, Unit::Micros, &pins, "a resolve with a lease", &resolves)?);
            }
            _ => {
                let operation = if case == PROBED { Operation::Exists } else { Operation::Resolve(LEASE_MAX) };
                let row = against_mooncake(mooncake.as_mut(), session.timing, case, calls(operation)).await?;
                session.push(row);
            }
        }
    }
    drop(mooncake);
    harness.stop().await
}

/// Compares resolves with and without a lease, and measures the CPU time of the leased ones.
async fn leases(
    harness: &Harness,
    timing: Timing,
    mut leased: Calls<'_>,
    mut bare: Calls<'_>,
) -> Result<Vec<Row>, BenchError> {
    let (with, without) = alternate(timing, &mut leased, &mut bare).await?;
    let mut rows = vec![Row::compared(LEASED, Unit::Micros, &with, "the same without a lease", &without)?];
    let leader = harness.processes().await?.into_iter().find(|(role, _)| *role == "leader");
    let (_, leader) = leader.ok_or_else(|| HarnessError::unexpected("processes", "a leader", "none"))?;
    let usage = || Ok::<_, BenchError>([Usage::of_process(leader)?, Usage::of_process(std::process::id())?]);
    let before = usage()?;
    let round = leased.round(timing.duration).await?;
    let blocks = (round.latencies.len() * BATCH) as f64;
    for ((what, after), before) in ["leader", "reader"].into_iter().zip(usage()?).zip(before) {
        let micros = after.since(before).cpu.as_secs_f64() * 1e6 / blocks;
        // Skip usage below the kernel's clock resolution.
        if micros == 0.0 {
            continue;
        }
        rows.push(Row::cost(LEASED, &format!("cpu per block/{what}"), Unit::Micros, micros));
    }
    Ok(rows)
}

/// Measures a call against Mooncake, or alone if Mooncake is not configured.
async fn against_mooncake(
    mooncake: Option<&mut Mooncake>,
    timing: Timing,
    case: &str,
    mut ours: Calls<'_>,
) -> Result<Row, BenchError> {
    let Some(mooncake) = mooncake else {
        let ours = alone(timing, &mut ours).await?;
        return Ok(Row::alone(case, Unit::Micros, &ours)?.without_reference("none: see --mooncake"));
    };
    let mut theirs = mooncake.existence();
    let (ours, theirs) = alternate(timing, &mut ours, &mut theirs).await?;
    Row::compared(case, Unit::Micros, &ours, format!("Mooncake {} batch_is_exist 100", mooncake.version()), &theirs)
}

/// A signed batch of 100 attestations.
struct SignedBatch {
    node: NodeId,
    cluster: ClusterUuid,
    key: SecretKey,
    attestations: Vec<Attestation>,
    keyring: Keyring,
    /// The encoded signed root. A reader receives it together with `paths`.
    encoded: Bytes,
    paths: Vec<Vec<Hash>>,
}

const GENERATION: Generation = Generation(1);
const SERIAL: CertificateSerial = CertificateSerial(7);

impl SignedBatch {
    fn new() -> Self {
        let node = NodeId(101);
        let cluster = ClusterUuid([9; 16]);
        let root = SecretKey::from_seed(&[1; 32]);
        let key = SecretKey::from_seed(&[2; 32]);
        let certificate = Certificate { serial: SERIAL, node, role: Role::DataNode, key: key.public() };
        let mut keyring = Keyring::new(cluster, root.public()).expect("a key derived from a seed is valid");
        keyring.see_generation(GENERATION);
        keyring.admit(&root.sign_as_root(cluster, certificate)).expect("the root has signed it");
        let number = |number| Ordinal { generation: GENERATION, number };
        let attestation = |slot: u32| Attestation {
            namespace: NamespaceId(1),
            key: Key::new(format!("prefix-of-a-block-{slot:06}")).expect("the key is short"),
            kind: FrameKind::Value,
            version: Version { clock: HybridClock(1), writer: WriterId([3; 16]) },
            payload_bytes: 4096,
            payload_crc: slot,
            grant: GrantId { shard: ShardId(1), sequence: number(5) },
            lend: LendNumber(number(2)),
            slot: SlotIndex(slot),
            region: RegionId { node, index: RegionIndex(0) },
            incarnation: Incarnation(number(1)),
            placement: Placement::Resident(Offset(u64::from(slot) * 4352)),
        };
        let count = u32::try_from(BATCH).expect("a hundred fits in a u32");
        let attestations: Vec<Attestation> = (0..count).map(attestation).collect();
        let leaves: Vec<Hash> = attestations.iter().map(Attestation::leaf).collect();
        let batch = AttestationBatch::of(node, &leaves);
        let encoded = key.sign(cluster, GENERATION, SERIAL, batch).encode().into();
        let paths = (0..BATCH).map(|leaf| merkle::path(&leaves, leaf)).collect();
        Self { node, cluster, key, attestations, keyring, encoded, paths }
    }

    /// A data node's signing work for one commit, excluding the frame checks.
    fn sign(&self) -> Vec<u8> {
        let leaves: Vec<Hash> = self.attestations.iter().map(Attestation::leaf).collect();
        let batch = AttestationBatch::of(self.node, &leaves);
        self.key.sign(self.cluster, GENERATION, SERIAL, batch).encode()
    }

    /// A reader's verification of a batch that it has not seen before.
    fn check(&self) -> bool {
        let signed = Signed::<AttestationBatch>::decode(&self.encoded).expect("it was encoded above");
        let batch = self.keyring.verify(signed).expect("its signer is certified").into_inner();
        let mut proven = merkle::Proven::of(batch.root, batch.leaves as usize);
        let mut leaves = self.attestations.iter().zip(&self.paths).enumerate();
        leaves.all(|(leaf, (attestation, path))| proven.shows(&attestation.leaf(), leaf, path))
    }
}

/// Signs or verifies batches, and reports the latency per block.
struct Signatures {
    batch: SignedBatch,
    checks: bool,
}

impl Workload for Signatures {
    async fn round(&mut self, time: Duration) -> Result<Round, BenchError> {
        let until = Instant::now() + time;
        let mut round = Round::default();
        while round.latencies.is_empty() || Instant::now() < until {
            let started = Instant::now();
            if self.checks {
                assert!(black_box(&self.batch).check(), "a valid batch must verify");
            } else {
                black_box(black_box(&self.batch).sign());
            }
            round.add(1.0, started.elapsed() / u32::try_from(BATCH).expect("a hundred fits in a u32"));
        }
        Ok(round)
    }
}

/// The operation applied to each batch of keys.
#[derive(Clone, Copy, Debug)]
enum Operation {
    Resolve(Duration),
    Exists,
    Pin,
}

/// Sequential calls from one caller.
struct Calls<'a> {
    harness: &'a Harness,
    writer: Option<Writer>,
    key_batches: &'a [Vec<Bytes>],
    next: usize,
    operation: Operation,
}

impl Workload for Calls<'_> {
    async fn round(&mut self, time: Duration) -> Result<Round, BenchError> {
        if self.writer.is_none() {
            self.writer = Some(self.harness.writer(1).await?);
        }
        let writer = self.writer.as_mut().expect("set above");
        let until = Instant::now() + time;
        let mut round = Round::default();
        while round.latencies.is_empty() || Instant::now() < until {
            self.next = (self.next + 1) % self.key_batches.len();
            let keys = self.key_batches[self.next].clone();
            let started = Instant::now();
            match self.operation {
                Operation::Resolve(lease) => drop(writer.resolve(keys, lease).await?),
                Operation::Exists => writer.exists(keys).await?,
                Operation::Pin => writer.pin(keys, PIN_DURATION).await?,
            }
            round.add(1.0, started.elapsed());
        }
        Ok(round)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_modified_batch_fails_verification() {
        let mut batch = SignedBatch::new();
        assert!(batch.check());
        batch.attestations[42].payload_crc += 1;
        assert!(!batch.check());
    }
}

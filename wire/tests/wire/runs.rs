//! The packed reply of a lookup: its layout, and what its parser and its proofs make of damaged bytes.

use proptest::{collection::vec, prelude::*, sample::Index, test_runner::TestRunner};
use quarry_wire::{
    attestation::{Attestation, AttestationBatch},
    ids::{
        CertificateSerial, Generation, GrantId, Incarnation, LendNumber, NamespaceId, NodeId, Ordinal, RegionIndex,
        ShardId, SlotIndex, WriterId,
    },
    key::Key,
    merkle,
    runs::{Run, RunHolder, RunValue, Runs},
    signed::{Signature, Signed},
    units::{Offset, SlotSize},
    version::{HybridClock, Version},
};

const NAMESPACE: NamespaceId = NamespaceId(4);

fn keys_of(run: &Run) -> Vec<Key> {
    run.values.iter().map(|value| Key::new(format!("key-{}", value.position)).unwrap()).collect()
}

fn attestations(run: &Run, holder: &RunHolder) -> Vec<Attestation> {
    run.values.iter().zip(keys_of(run)).map(|(value, key)| run.attestation(holder, value, NAMESPACE, &key)).collect()
}

/// A reply with the middle two of four leaves.
fn reply() -> Runs {
    let value = |number: u8| RunValue {
        position: usize::from(2 - number),
        slot: SlotIndex(u32::from(5 + number)),
        leaf_offset: number.into(),
        version: Version { clock: HybridClock(9), writer: WriterId([0xaa; 16]) },
        payload_bytes: 100,
        payload_crc: 77,
    };
    let generation = Generation(1);
    let grant = GrantId { shard: ShardId(2), sequence: Ordinal { generation, number: 6 } };
    let run = Run { grant, slot_size: SlotSize(256), values: vec![value(0), value(1)], holders: Vec::new() };
    let statement = AttestationBatch { node: NodeId(5), leaves: 4, root: [0; 32] };
    let mut holder = RunHolder {
        batch: Signed { statement, generation, serial: CertificateSerial(8), signature: Signature([7; 64]) },
        region_index: RegionIndex(3),
        incarnation: Incarnation::new(generation, 4),
        lend: LendNumber::new(generation, 5),
        base: Offset(4096),
        first_leaf: 1,
        hashes: vec![[0xbb; 32], [0xcc; 32]],
    };
    let own = attestations(&run, &holder);
    holder.batch.statement.root = merkle::root(&[[0xbb; 32], own[0].leaf(), own[1].leaf(), [0xcc; 32]]);
    Runs { positions: 3, runs: vec![Run { holders: vec![holder], ..run }] }
}

/// Checks that `bytes` prove nothing under the batch of the `true_run` that its holder has not attested.
fn check(bytes: &[u8], true_run: &Run) {
    let Ok(decoded) = Runs::decode(bytes) else { return };
    assert_eq!(decoded.encode(), bytes, "a reply has one encoding");
    let attested = attestations(true_run, &true_run.holders[0]);
    for run in &decoded.runs {
        assert!(run.values.iter().all(|value| value.position < decoded.positions));
        for holder in &run.holders {
            if run.is_proven_by(holder, NAMESPACE, &keys_of(run)) && holder.batch == true_run.holders[0].batch {
                assert!(attestations(run, holder).iter().all(|it| attested.contains(it)), "{run:?}");
            }
        }
    }
}

#[test]
fn the_layout_of_a_packed_reply_never_changes() {
    let reply = reply();
    let content = format!("0900000000000000 {} 64000000 4d000000", "aa".repeat(16));
    let expected = format!(
        "0300 0100 02000000 01000000 0600000000000000 00010000 \
         0200 0200 0500 0000 {content} 0100 0600 0100 {content} \
         0100 7900 {} 03000000 01000000 0400000000000000 01000000 0500000000000000 0010000000000000 0100 0200 {} {}",
        hex::encode(reply.runs[0].holders[0].batch.encode()),
        "bb".repeat(32),
        "cc".repeat(32),
    );
    assert_eq!(hex::encode(reply.encode()), expected.replace(' ', ""));
    assert_eq!(Runs::decode(&reply.encode()), Ok(reply));
}

#[test]
fn no_flipped_bit_of_a_packed_reply_proves_another_copy_and_no_truncation_decodes() {
    let bytes = reply().encode();
    let run = reply().runs.remove(0);
    assert!(run.is_proven_by(&run.holders[0], NAMESPACE, &keys_of(&run)));
    assert!(!run.is_proven_by(&run.holders[0], NamespaceId(5), &keys_of(&run)));
    for bit in 0..8 * bytes.len() {
        let mut flipped = bytes.clone();
        flipped[bit / 8] ^= 1 << (bit % 8);
        check(&flipped, &run);
    }
    assert!((0..bytes.len()).all(|length| Runs::decode(&bytes[..length]).is_err()));
}

/// The seed is fixed. `PROPTEST_CASES` lengthens the search, by 64 replies per case.
#[test]
fn a_fuzzed_packed_reply_neither_panics_nor_proves_another_copy() {
    let original = reply().encode();
    let run = reply().runs.remove(0);
    let byte = prop_oneof![0..4_u8, Just(0xff), any::<u8>()];
    let edit = (0..6_u8, any::<Index>(), any::<Index>(), prop_oneof![Just(1), 1..48_usize], byte);
    let result = TestRunner::deterministic().run(&vec(vec(edit, 1..4), 64), |mutants| {
        for edits in mutants {
            let mut bytes = original.clone();
            for (kind, at, from, length, byte) in edits {
                let [at, from] = [at, from].map(|index| index.index(bytes.len() - length + 1));
                match kind {
                    0 => drop(bytes.drain(at..at + length)),
                    1 => bytes = [&bytes[..at], &bytes[from..from + length], &bytes[at..]].concat(),
                    2 => bytes.copy_within(from..from + length, at),
                    _ => bytes[at..at + length].fill(byte),
                }
            }
            check(&bytes, &run);
        }
        Ok(())
    });
    result.unwrap();
}

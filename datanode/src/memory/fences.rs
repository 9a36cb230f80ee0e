//! Fencing tests that run the production claims, lanes and readers on the fake fabric, with delayed writes (*Fenced
//! writers*) and delayed reads (*Epochs are monotonic*).
//!
//! The cluster tests repeat the write case on the real provider, with a stopped writer process.

use crate::{
    PortRange,
    memory::{
        claims::{ArmPlan, ArmRefusal, Claims, Closing, ConfirmRefusal, NodeTime, RailId},
        holdings::{ArmError, Holdings, Writes},
        lanes::{Lanes, Opening, WriteRegion},
        mappings,
        ports::Ports,
        rails::{Rail, Rails},
        released::Released,
        zeroing::Contents,
    },
};
use quarry_fabric::{
    Access, Endpoint, EndpointConfig, FabricAddress, FakeNetwork, Faults, LocalSpan, Memory, OperationError, Peer,
    Provider, RemoteSpan,
};
use quarry_wire::{
    grant::{Class, Grant, GrantHolder, Purpose},
    ids::{
        ExtentIndex, Generation, GrantId, Incarnation, LendNumber, NamespaceId, NodeId, Ordinal, RegionId, RegionIndex,
        ShardId, WriterId,
    },
    region::RegionRecord,
    units::{Offset, SlotCount, SlotSize},
};
use std::{
    collections::BTreeSet,
    net::{IpAddr, Ipv4Addr},
    sync::Arc,
    time::Duration,
};
use tokio::time::Instant;

const REGION: RegionId = RegionId { node: NodeId(4), index: RegionIndex(0) };
const GENERATION: Generation = Generation(1);
const INCARNATION: Incarnation = Incarnation::new(GENERATION, 1);
const REGION_BYTES: usize = 1 << 20;
const SLAB_BYTES: usize = 16 << 10;
const OLD: u8 = 0x11;
const NEW: u8 = 0x22;

/// A grant over the first slab. The writer id is derived from `sequence`.
fn grant(sequence: u64) -> Arc<Grant> {
    Arc::new(Grant {
        id: GrantId { shard: ShardId(1), sequence: Ordinal { generation: GENERATION, number: sequence } },
        meta: NodeId(1),
        purpose: Purpose::Write,
        writer: WriterId([u8::try_from(sequence).unwrap(); 16]),
        namespace: NamespaceId(1),
        class: Class::Cache,
        least: 1,
        slot_size: SlotSize(4096),
        slots: SlotCount(4),
        ttl: Duration::from_secs(30),
        holders: vec![GrantHolder {
            region: REGION,
            incarnation: INCARNATION,
            extent: ExtentIndex(0),
            lend: LendNumber::new(GENERATION, 1),
            base: Offset(0),
        }],
    })
}

fn at(seconds: u64) -> NodeTime {
    NodeTime(Duration::from_secs(seconds))
}

fn config(network: &FakeNetwork) -> EndpointConfig {
    let bind = IpAddr::V4(Ipv4Addr::LOCALHOST);
    EndpointConfig { provider: Provider::fake(network), bind, port: None, spin: Duration::ZERO }
}

fn begun(network: &FakeNetwork, memory: &Arc<Memory>) -> (Holdings, RegionRecord) {
    begun_on(&rails(network, ""), memory)
}

/// Without a valid `range`, the network chooses the ports.
fn rails(network: &FakeNetwork, range: &str) -> Arc<Rails> {
    let rail = |host| {
        let config = EndpointConfig { bind: Ipv4Addr::new(127, 0, 0, host).into(), ..config(network) };
        Rail::new(Ports::new(config, PortRange::parse(range), 0), None)
    };
    Arc::new(Rails::new(vec![rail(1), rail(2)]))
}

fn begun_on(rails: &Arc<Rails>, memory: &Arc<Memory>) -> (Holdings, RegionRecord) {
    begun_with(rails, Arc::new(Released::new(false)), memory)
}

fn begun_with(rails: &Arc<Rails>, released: Arc<Released>, memory: &Arc<Memory>) -> (Holdings, RegionRecord) {
    let readers = &rails.first().readers;
    let mut holdings = Holdings::new(Claims::new(REGION.node, 8), Arc::clone(rails), released);
    holdings.add_region(REGION, Arc::clone(memory));
    let reader = readers.open(memory, None).unwrap();
    let record = holdings.begin(REGION.index, INCARNATION, RailId::FIRST, reader).unwrap();
    (holdings, record)
}

fn arm(holdings: &mut Holdings, sequence: u64) -> WriteRegion {
    let opening =
        holdings.arm(at(sequence), &grant(sequence), grant(sequence).writer, RailId::FIRST, Contents::Kept).unwrap();
    holdings.issue(at(sequence), &opening, opening.open()).unwrap()
}

/// A client that fills the slab with one byte value.
struct Writer {
    endpoint: Endpoint,
    peer: Peer,
    local: LocalSpan,
    remote: RemoteSpan,
}

impl Writer {
    fn new(network: &FakeNetwork, region: &WriteRegion, byte: u8) -> Self {
        let endpoint = Endpoint::open(config(network)).unwrap();
        let peer = endpoint.connect(&FabricAddress::from_bytes(&region.address).unwrap()).unwrap();
        let memory = Memory::allocate(SLAB_BYTES).unwrap();
        memory.copy_in(0, &[byte; SLAB_BYTES]).unwrap();
        let local = Arc::new(endpoint.register(&memory, 0..SLAB_BYTES, Access::Local, None).unwrap());
        let local = LocalSpan::new(&local, 0..SLAB_BYTES).unwrap();
        let remote = RemoteSpan { address: region.base, key: region.key, len: SLAB_BYTES as u64 };
        Self { endpoint, peer, local, remote }
    }

    async fn write(&self) -> Result<(), OperationError> {
        self.write_within(Duration::from_secs(30)).await
    }

    async fn write_within(&self, time: Duration) -> Result<(), OperationError> {
        let deadline = Instant::now() + time;
        self.endpoint.write(&self.peer, self.local.clone(), self.remote, deadline).await
    }
}

async fn wait_for_write(network: &FakeNetwork, region: &WriteRegion) {
    let address = FabricAddress::from_bytes(&region.address).unwrap();
    let deadline = Instant::now() + Duration::from_secs(30);
    while network.transfers_in_flight(&address) == 0 {
        assert!(Instant::now() < deadline, "the old write never begins");
        tokio::time::sleep(Duration::from_micros(100)).await;
    }
}

#[tokio::test]
async fn a_late_write_never_lands_in_regranted_memory() {
    for seed in 0..30 {
        let network = FakeNetwork::new(seed).unwrap();
        let delay_most = Duration::from_micros(500);
        let step_gap = Duration::from_micros(20);
        network.set(Faults { delay_most, step_bytes: 1_000, step_gap, ..Faults::default() });
        let memory = Memory::allocate(REGION_BYTES).unwrap();
        let (mut holdings, _) = begun(&network, &memory);

        let old = arm(&mut holdings, 1);
        let old_address = FabricAddress::from_bytes(&old.address).unwrap();
        // One old write stalls halfway. The others arrive at random times, some after the fence.
        let stopped = Writer::new(&network, &old, OLD);
        let racing: Vec<Writer> = (0..4).map(|_| Writer::new(&network, &old, OLD)).collect();
        network.hold(&old_address);
        let old_writes = async {
            let racing = futures::future::join_all(racing.iter().map(Writer::write));
            tokio::join!(stopped.write(), racing)
        };
        let fence = async {
            wait_for_write(&network, &old).await;
            let new = arm(&mut holdings, 2);
            let writer = Writer::new(&network, &new, NEW);
            assert_eq!(writer.write().await, Ok(()), "seed {seed}");
            network.release(&old_address);
        };
        let ((first, others), ()) = tokio::join!(old_writes, fence);
        assert!(std::iter::once(first).chain(others).any(|ended| ended.is_err()), "seed {seed}: no old write was late");
        let found = memory.copy_to_vec(0, SLAB_BYTES).unwrap();
        assert!(found == [NEW; SLAB_BYTES], "seed {seed}: late bytes landed");
    }
}

#[test]
fn a_grant_that_is_fenced_while_its_slab_is_registered_gets_no_key() {
    for is_open_at_the_fence in [false, true] {
        let network = FakeNetwork::new(1).unwrap();
        let memory = Memory::allocate(REGION_BYTES).unwrap();
        let (mut holdings, _) = begun(&network, &memory);
        let old = holdings.arm(at(1), &grant(1), grant(1).writer, RailId::FIRST, Contents::Kept).unwrap();
        let early = if is_open_at_the_fence { Some(old.open()) } else { None };
        let new = arm(&mut holdings, 2);
        let refused = holdings.issue(at(2), &old, early.unwrap_or_else(|| old.open()));
        assert!(matches!(refused, Err(ArmError::Refused(ArmRefusal::LaneClosed { .. }))), "{refused:?}");
        assert_eq!(arm(&mut holdings, 2), new, "the new owner keeps its key");
    }
}

/// Arms `grant` for a limited writer, up to the step that zeroes its slab.
fn begin_limited_arm(holdings: &mut Holdings, grant: &Arc<Grant>) -> Opening {
    holdings.arm(at(1), grant, grant.writer, RailId::FIRST, Contents::Zeroed).unwrap()
}

fn used_memory() -> Arc<Memory> {
    let memory = Memory::allocate(REGION_BYTES).unwrap();
    memory.copy_in(0, &vec![OLD; REGION_BYTES]).unwrap();
    memory
}

#[test]
fn exactly_the_slab_of_a_limited_writer_is_zeroed_and_only_once() {
    // A slab of several pieces, which ends within one.
    let memory = Memory::allocate(4 * REGION_BYTES).unwrap();
    let mut expected = vec![OLD; memory.len()];
    memory.copy_in(0, &expected).unwrap();
    let (mut holdings, _) = begun(&FakeNetwork::new(1).unwrap(), &memory);
    let mut limited = Grant { slots: SlotCount(35), ..(*grant(2)).clone() };
    limited.holders[0].base = Offset(4096);
    let limited = Arc::new(limited);
    arm(&mut holdings, 1);
    assert!(memory.copy_to_vec(0, memory.len()).unwrap() == expected, "a writer without a limit");

    let first = begin_limited_arm(&mut holdings, &limited);
    let concurrent = begin_limited_arm(&mut holdings, &limited);
    let key = holdings.issue(at(1), &concurrent, concurrent.open()).unwrap();
    expected[4096..36 * 4096].fill(0);
    assert!(memory.copy_to_vec(0, memory.len()).unwrap() == expected);

    expected[4096..36 * 4096].fill(NEW);
    memory.copy_in(0, &expected).unwrap();
    for repeated in [first, begin_limited_arm(&mut holdings, &limited)] {
        assert_eq!(holdings.issue(at(1), &repeated, repeated.open()).unwrap(), key);
    }
    assert!(memory.copy_to_vec(0, memory.len()).unwrap() == expected);
}

#[test]
fn a_fenced_grant_zeroes_nothing_of_the_next_owner() {
    let memory = used_memory();
    let (mut holdings, _) = begun(&FakeNetwork::new(1).unwrap(), &memory);
    let late = begin_limited_arm(&mut holdings, &grant(1));
    arm(&mut holdings, 2);
    memory.copy_in(0, &[NEW; SLAB_BYTES]).unwrap();
    let refused = holdings.issue(at(2), &late, late.open());
    assert!(matches!(refused, Err(ArmError::Refused(ArmRefusal::LaneClosed { .. }))), "{refused:?}");
    assert!(memory.copy_to_vec(0, SLAB_BYTES).unwrap() == [NEW; SLAB_BYTES]);
}

#[test]
fn a_limited_writer_cannot_commit_a_slab_that_is_not_zeroed() {
    let Grant { id, writer, .. } = *grant(1);
    for closes_early in [false, true] {
        let (mut holdings, _) = begun(&FakeNetwork::new(1).unwrap(), &used_memory());
        let opening = begin_limited_arm(&mut holdings, &grant(1));
        assert_eq!(holdings.confirmable(id, writer).err(), Some(ConfirmRefusal::UnknownGrant { grant: id }));
        if closes_early {
            holdings.close(at(1), id, writer, Writes::Doubted).unwrap();
        }
        assert_eq!(holdings.issue(at(1), &opening, opening.open()).is_err(), closes_early);
        holdings.expire(at(2));
        assert_eq!(holdings.confirmable(id, writer).is_err(), closes_early);
    }
}

/// Stalls a write, regrants its slab using `fence`, resumes the write and returns the slab's contents.
async fn after_a_late_write(fence: impl Fn(&mut Lanes, &Closing)) -> Vec<u8> {
    let network = FakeNetwork::new(1).unwrap();
    network.set(Faults { step_bytes: 1_000, ..Faults::default() });
    let memory = Memory::allocate(REGION_BYTES).unwrap();
    let mut claims = Claims::new(REGION.node, 8);
    let mut lanes = Lanes::new(rails(&network, ""), Arc::new(Released::new(false)));
    claims.begin(REGION.index, INCARNATION, REGION_BYTES as u64);
    let mut arm = |sequence| {
        let grant = grant(sequence);
        let plan = claims.arm(at(sequence), &grant, grant.writer).unwrap();
        let ArmPlan::New { closing, lane, opens } = plan else { panic!("it was never armed") };
        fence(&mut lanes, &closing);
        if opens {
            lanes.add(lane, RailId::FIRST);
        }
        lanes.add_write_region(lane, grant.id, &memory, 0..SLAB_BYTES);
        lanes.opening(lane, grant.id).unwrap().open().unwrap()
    };
    let old = arm(1);
    let old_address = FabricAddress::from_bytes(&old.address).unwrap();
    network.hold(&old_address);
    let late = Writer::new(&network, &old, OLD);
    let regrant = async {
        wait_for_write(&network, &old).await;
        let new = arm(2);
        Writer::new(&network, &new, NEW).write().await.unwrap();
        network.release(&old_address);
    };
    drop(tokio::join!(late.write(), regrant));
    memory.copy_to_vec(0, SLAB_BYTES).unwrap()
}

#[tokio::test]
async fn closing_the_write_region_alone_would_let_a_late_write_land() {
    assert!(after_a_late_write(Lanes::apply).await == [NEW; SLAB_BYTES], "the full fence stops the write");
    let no_lanes = |lanes: &mut Lanes, closing: &Closing| {
        lanes.apply(&Closing { claims: closing.claims.clone(), lanes: Vec::new() });
    };
    let found = after_a_late_write(no_lanes).await;
    assert!(found.contains(&OLD), "control: the late write lands if the lane stays open");
}

/// Regrants the first slab to a second writer, and lets the first write afterwards. Returns whether its bytes landed.
async fn lands_after_a_regrant(is_drained: bool) -> bool {
    let network = FakeNetwork::of_cards(1).unwrap();
    let memory = Memory::allocate(REGION_BYTES).unwrap();
    // One port for the reader, and two for lanes.
    let (mut holdings, _) = begun_on(&rails(&network, "7600-7602"), &memory);
    let old = arm(&mut holdings, 1);
    let writes = if is_drained { Writes::Drained } else { Writes::Unfinished };
    holdings.close(at(10), grant(1).id, grant(1).writer, writes).unwrap();
    arm(&mut holdings, 10);
    holdings.close(at(20), grant(10).id, grant(10).writer, Writes::Drained).unwrap();
    assert_eq!(arm(&mut holdings, 20).key, old.key, "the card repeats the key");
    // A write to a closed port ends only at its deadline.
    let time = if is_drained { Duration::from_secs(30) } else { Duration::from_millis(100) };
    drop(Writer::new(&network, &old, OLD).write_within(time).await);
    memory.copy_to_vec(0, SLAB_BYTES).unwrap().contains(&OLD)
}

#[tokio::test]
async fn a_stalled_writer_cannot_reach_a_later_lane_on_a_card_that_repeats_its_key() {
    assert!(lands_after_a_regrant(true).await, "control: the port of a drained claim is used again");
    assert!(!lands_after_a_regrant(false).await);
}

#[tokio::test(start_paused = true)]
async fn a_lane_is_refused_rather_than_opened_on_the_port_of_an_undrained_claim() {
    for is_closed_early in [false, true] {
        let network = FakeNetwork::of_cards(1).unwrap();
        let (mut holdings, _) = begun_on(&rails(&network, "7600-7601"), &Memory::allocate(REGION_BYTES).unwrap());
        arm(&mut holdings, 1);
        if is_closed_early {
            // The lane outlives the undrained claim, and then closes with a drained one.
            let mut beside = Grant { writer: grant(1).writer, ..(*grant(2)).clone() };
            beside.holders[0].base = Offset(SLAB_BYTES as u64);
            holdings
                .arm(at(2), &Arc::new(beside), grant(1).writer, RailId::FIRST, Contents::Kept)
                .unwrap()
                .open()
                .unwrap();
            holdings.close(at(2), grant(1).id, grant(1).writer, Writes::Unfinished).unwrap();
            holdings.close(at(2), grant(2).id, grant(1).writer, Writes::Drained).unwrap();
        }
        let opening = holdings.arm(at(3), &grant(3), grant(3).writer, RailId::FIRST, Contents::Kept).unwrap();
        let refused = holdings.issue(at(3), &opening, opening.open()).unwrap_err().to_string();
        assert!(refused.contains("1 rest for up to") && refused.contains("widen the range"), "{refused}");
        tokio::time::advance(super::ports::COOLDOWN).await;
        arm(&mut holdings, 4);
    }
}

#[tokio::test]
async fn a_stalled_writer_cannot_reach_the_same_port_and_key_after_a_restart() {
    let folder = tempfile::tempdir().unwrap();
    let allocate = || mappings::allocate(folder.path(), &[REGION_BYTES]).unwrap().remove(0);
    for is_mapped_anew in [false, true] {
        let network = FakeNetwork::of_cards(1).unwrap();
        let start = |memory: &Arc<Memory>| {
            let (mut holdings, _) = begun_on(&rails(&network, "7600-7601"), memory);
            (arm(&mut holdings, 1), holdings)
        };
        let mut memory = allocate();
        let (old, mut holdings) = start(&memory);
        // The lane closes before the reader, so the card issues both keys in the same order again.
        holdings.void_all(at(2));
        drop(holdings);
        if is_mapped_anew {
            drop(memory);
            memory = allocate();
        }
        let (new, _holdings) = start(&memory);
        assert_eq!((&new.address, new.key), (&old.address, old.key));
        let written = Writer::new(&network, &old, OLD).write().await;
        let has_landed = memory.copy_to_vec(0, SLAB_BYTES).unwrap().contains(&OLD);
        assert_eq!((written.is_ok(), has_landed), (!is_mapped_anew, !is_mapped_anew));
    }
}

#[test]
fn no_epoch_repeats_the_port_and_key_of_an_earlier_one() {
    for (network, ports_used) in [(FakeNetwork::new(1), 1), (FakeNetwork::of_cards(1), 6)] {
        let rails = rails(&network.unwrap(), "7600-7607");
        let memory = Memory::allocate(REGION_BYTES).unwrap();
        let readers = &rails.first().readers;
        let (mut holdings, first) = begun_on(&rails, &memory);
        let mut records = vec![first];
        for _ in 0..5 {
            let old_key = holdings.end_epoch(REGION.index, INCARNATION).unwrap();
            let reader = readers.open(&memory, old_key).unwrap();
            records.extend(holdings.begin_epoch(REGION.index, INCARNATION, RailId::FIRST, reader).unwrap());
        }
        assert!(records.windows(2).all(|pair| pair[0].read_key != pair[1].read_key));
        let pairs: BTreeSet<_> = records.iter().map(|it| (it.address.as_bytes(), it.read_key)).collect();
        let addresses: BTreeSet<_> = pairs.iter().map(|(address, _)| address).collect();
        assert_eq!((pairs.len(), addresses.len()), (6, ports_used));
    }
}

#[test]
fn regions_share_an_endpoint_and_none_repeats_a_key_on_its_port() {
    for network in [FakeNetwork::new(1), FakeNetwork::of_cards(1)] {
        let rails = rails(&network.unwrap(), "7600-7607");
        let readers = &rails.first().readers;
        let memories = [(); 3].map(|()| Memory::allocate(REGION_BYTES).unwrap());
        let mut open = Vec::from(memories.each_ref().map(|memory| readers.open(memory, None).unwrap()));
        let mut pairs = BTreeSet::new();
        for rotated in [0, 2, 1, 1, 0] {
            assert!(open.iter().all(|reader| reader.address() == open[0].address() && !reader.is_closed()));
            assert!(open.iter().all(|reader| pairs.insert((reader.address().port(), reader.key()))));
            open[rotated].close();
            for (index, memory) in memories.iter().enumerate() {
                let old = open.remove(index);
                assert!(old.is_closed());
                // A region that follows does not close the endpoints of those before it.
                old.close();
                let old_key = old.key();
                drop(old);
                open.insert(index, readers.open(memory, Some(old_key)).unwrap());
                assert_ne!(open[index].key(), old_key);
            }
        }
    }
}

/// Stalls a read, runs `meanwhile`, overwrites the memory, resumes the read and returns its result.
async fn late_read(meanwhile: impl FnOnce(&mut Holdings)) -> Result<Vec<u8>, OperationError> {
    let network = FakeNetwork::new(1).unwrap();
    network.set(Faults { step_bytes: 1_000, ..Faults::default() });
    let memory = Memory::allocate(REGION_BYTES).unwrap();
    memory.copy_in(0, &[OLD; SLAB_BYTES]).unwrap();
    let (mut holdings, record) = begun(&network, &memory);
    let address = FabricAddress::from_bytes(record.address.as_bytes()).unwrap();
    let endpoint = Endpoint::open(config(&network)).unwrap();
    let peer = endpoint.connect(&address).unwrap();
    let landed = Memory::allocate(SLAB_BYTES).unwrap();
    let local = Arc::new(endpoint.register(&landed, 0..SLAB_BYTES, Access::Local, None).unwrap());
    let local = LocalSpan::new(&local, 0..SLAB_BYTES).unwrap();
    let remote = RemoteSpan { address: record.base, key: record.read_key, len: SLAB_BYTES as u64 };
    network.hold(&address);
    let rotation = async {
        let deadline = Instant::now() + Duration::from_secs(30);
        while network.transfers_in_flight(&address) == 0 {
            assert!(Instant::now() < deadline, "the read never begins");
            tokio::time::sleep(Duration::from_micros(100)).await;
        }
        meanwhile(&mut holdings);
        memory.copy_in(0, &[NEW; SLAB_BYTES]).unwrap();
        network.release(&address);
    };
    let read = endpoint.read(&peer, local, remote, Instant::now() + Duration::from_secs(30));
    let (outcome, ()) = tokio::join!(read, rotation);
    outcome.map(|()| landed.copy_to_vec(0, SLAB_BYTES).unwrap())
}

#[tokio::test]
async fn a_read_in_flight_fails_when_its_epoch_ends() {
    let undisturbed = late_read(|_| {}).await.unwrap();
    assert!(undisturbed.contains(&NEW), "control: without a rotation the read returns newer bytes");
    let mut kept = None;
    let late = late_read(|holdings| {
        // The old reader is still registered, as it is until the store has dropped it.
        kept = holdings.reader(REGION.index, RailId::FIRST);
        holdings.end_epoch(REGION.index, INCARNATION);
    });
    assert!(late.await.is_err(), "the read survived the rotation");
    assert!(kept.is_some());
}

#[tokio::test]
async fn a_write_that_is_stalled_on_one_rail_never_lands_after_its_slab_was_granted_on_another() {
    for network in [FakeNetwork::new(1).unwrap(), FakeNetwork::of_cards(1).unwrap()] {
        network.set(Faults { step_bytes: 1_000, ..Faults::default() });
        let memory = Memory::allocate(REGION_BYTES).unwrap();
        let (mut holdings, _) = begun_with(&rails(&network, ""), Arc::new(Released::new(true)), &memory);
        let old = holdings.arm(at(1), &grant(1), grant(1).writer, RailId(1), Contents::Kept).unwrap().open().unwrap();
        assert_eq!((old.rail, &arm(&mut holdings, 1)), (RailId(1), &old), "a repeated Arm keeps the rail");
        let old_address = FabricAddress::from_bytes(&old.address).unwrap();
        network.hold(&old_address);
        let late = Writer::new(&network, &old, OLD);
        let regrant = async {
            wait_for_write(&network, &old).await;
            let new = arm(&mut holdings, 2);
            assert_eq!(new.rail, RailId::FIRST);
            Writer::new(&network, &new, NEW).write().await.unwrap();
            network.release(&old_address);
        };
        assert!(tokio::join!(late.write(), regrant).0.is_err());
        assert!(memory.copy_to_vec(0, SLAB_BYTES).unwrap() == [NEW; SLAB_BYTES]);
    }
}

#[test]
fn an_epoch_ends_on_every_rail_and_a_reader_that_comes_too_late_joins_none() {
    let rails = rails(&FakeNetwork::of_cards(1).unwrap(), "");
    let memory = Memory::allocate(REGION_BYTES).unwrap();
    let open = |rail| rails.get(rail).unwrap().readers.open(&memory, None).unwrap();
    let (mut holdings, _) = begun_on(&rails, &memory);
    holdings.join_epoch(REGION.index, RailId(1), open(RailId(1)));
    let further = holdings.reader(REGION.index, RailId(1)).unwrap();
    holdings.end_epoch(REGION.index, INCARNATION).unwrap();
    assert!(further.is_closed());
    holdings.join_epoch(REGION.index, RailId(1), open(RailId(1)));
    holdings.begin_epoch(REGION.index, INCARNATION, RailId::FIRST, open(RailId::FIRST)).unwrap();
    assert!(holdings.reader(REGION.index, RailId(1)).is_none());
}

#[tokio::test]
async fn the_key_of_the_staging_area_ends_with_the_epoch_on_every_rail() {
    let network = FakeNetwork::new(1).unwrap();
    let rails = rails(&network, "");
    let memory = Memory::allocate(REGION_BYTES).unwrap();
    let staging = Memory::allocate(SLAB_BYTES).unwrap();
    let open = |rail| rails.get(rail).unwrap().readers.open(&memory, None).unwrap();
    let read = async |address: FabricAddress, remote: RemoteSpan| {
        let endpoint = Endpoint::open(config(&network)).unwrap();
        let landed = Memory::allocate(SLAB_BYTES).unwrap();
        let local = Arc::new(endpoint.register(&landed, 0..SLAB_BYTES, Access::Local, None).unwrap());
        let local = LocalSpan::new(&local, 0..SLAB_BYTES).unwrap();
        let peer = endpoint.connect(&address).unwrap();
        endpoint.read(&peer, local, remote, Instant::now() + Duration::from_secs(30)).await
    };
    let (mut holdings, _) = begun_on(&rails, &memory);
    holdings.join_epoch(REGION.index, RailId(1), open(RailId(1)));
    let mut old_keys = Vec::new();
    for rail in [RailId::FIRST, RailId(1)] {
        let reader = holdings.reader(REGION.index, rail).unwrap();
        reader.register_staging(&staging).unwrap();
        reader.stripe_staging().unwrap();
        let [first, second] = [0, 1].map(|stripe| reader.staging_access(rail, stripe).unwrap());
        let remote = RemoteSpan { address: first.base, key: first.key, len: SLAB_BYTES as u64 };
        read(first.address, remote).await.unwrap();
        read(second.address, remote).await.unwrap();
        // The reader stays registered, as it does until the store has dropped it.
        old_keys.push((rail, remote, reader));
    }
    holdings.end_epoch(REGION.index, INCARNATION).unwrap();
    for (rail, remote, _) in &old_keys {
        let next = open(*rail);
        next.register_staging(&staging).unwrap();
        next.stripe_staging().unwrap();
        for stripe in [0, 1] {
            let refused = read(next.staging_access(*rail, stripe).unwrap().address, *remote).await;
            assert!(matches!(refused, Err(OperationError::Failed { .. })), "{refused:?}");
        }
    }
}

#[test]
fn a_slow_card_releases_no_memory_while_the_holdings_change() {
    let network = FakeNetwork::of_cards(1).unwrap();
    let memory = Memory::allocate(REGION_BYTES).unwrap();
    let released = Arc::new(Released::new(true));
    let (mut holdings, _) = begun_with(&rails(&network, ""), Arc::clone(&released), &memory);
    arm(&mut holdings, 1);
    let pinning = Duration::from_secs(60);
    network.set(Faults { pinning, ..Faults::default() });
    let began = Instant::now();
    holdings.arm(at(2), &grant(2), grant(2).writer, RailId::FIRST, Contents::Kept).unwrap();
    holdings.void_all(at(3));
    assert!(began.elapsed() < pinning);
    network.set(Faults::default());
    assert!(Arc::strong_count(&memory) > 2, "the registrations wait");
    released.flush();
    assert_eq!(Arc::strong_count(&memory), 2);
}

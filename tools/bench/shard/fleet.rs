//! Measures one shard of a full cache with 128 data nodes of 512 GiB. This needs about 16 GiB of memory.
//!
//! `QUARRY_FIGURES_NODES` and `QUARRY_FIGURES_COPIES` change the cluster. The rate of stores follows the number of nodes.

use crate::{live_bytes, processor_time};
use quarry_meta_state::rig::{Cost, Rig, Shape};
use quarry_wire::ids::NodeId;

const GIB: f64 = (1 << 30) as f64;

fn setting(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |text| text.parse().unwrap())
}

fn report(label: &str, cost: Cost) {
    println!(
        "{label}: {:.2} ms, of which at most {:.2} ms block apply",
        cost.total as f64 / 1e6,
        cost.longest as f64 / 1e6
    );
}

#[test]
#[ignore = "benchmark"]
fn measure_a_full_cache_of_64_tib() {
    let nodes = setting("QUARRY_FIGURES_NODES", 128);
    let copies = setting("QUARRY_FIGURES_COPIES", 2).try_into().unwrap();
    let bytes_per_second = (200 << 30) * nodes / 128;
    let shape = Shape { nodes, regions: 32, region_bytes: 16 << 30, copies, block_bytes: 1 << 20, bytes_per_second };
    println!("{shape:?}; all times are processor time");
    let mut rig = Rig::new(shape, || processor_time().as_nanos().try_into().unwrap());
    println!("empty: {:.2} GiB of memory", live_bytes() as f64 / GIB);

    let slots =
        nodes * u64::from(shape.regions) * shape.region_bytes / u64::from(shape.block_bytes) / u64::from(copies);
    let stores = |rig: &mut Rig, label: &str, work: &dyn Fn(&mut Rig)| {
        let (values, grants, failed) = (rig.values, rig.grants, rig.failed_grants);
        let cost = rig.measure(work);
        let (values, grants) = ((rig.values - values) as f64, (rig.grants - grants) as f64);
        let rate = values * f64::from(shape.block_bytes) / GIB / (cost.total as f64 / 1e9);
        let (each, failed) = (cost.total as f64 / 1e3 / grants, rig.failed_grants - failed);
        println!(
            "{label}: {rate:.0} GiB/s, {:.1} values and {each:.1} µs per slab, {failed} failed grants",
            values / grants
        );
        report(label, cost);
    };
    stores(&mut rig, "filling", &|rig| {
        while rig.values < slots {
            rig.store();
        }
    });
    stores(&mut rig, "first evictions", &|rig| rig.store_until_evicted(nodes * 1024));
    stores(&mut rig, "full", &|rig| rig.store_until_evicted(nodes * 1024));
    let (bytes, values) = (live_bytes() as f64, rig.shard.values() as f64);
    let share = values / slots as f64;
    println!(
        "{values} values fill {share:.2} of the cache, and take {:.2} GiB: {:.0} bytes each",
        bytes / GIB,
        bytes / values
    );

    report("failed grant", rig.measure(Rig::fail_grant));
    report("idle round", rig.measure(Rig::idle));
    report("scrape", rig.measure(Rig::scrape));
    report("first view of a client", rig.measure(Rig::greet_client));
    report("change of the directory", rig.measure(Rig::follow_directory));
    report("first eviction of a new leader", rig.measure(Rig::change_leader));
    report("join", rig.measure(|rig| rig.join(NodeId(nodes + 1))));
    report("restart", rig.measure(|rig| rig.start(NodeId(1))));
    report("death", rig.measure(|rig| rig.kill(NodeId(2))));
    // Freeing the state would take a minute.
    std::mem::forget(rig);
}

//! Describes the ports of this host's RDMA cards, as the kernel shows them in sysfs.

use super::finding::Finding;
use std::{fs, path::Path};

const CHECK: &str = "card";
/// RoCE uses packets of 4,096 bytes only on an interface with this MTU.
const MTU_FOR_FULL_PACKETS: u32 = 4200;

/// One finding per port. `sys` is the mount point of sysfs.
pub(super) fn check(sys: &Path) -> Vec<Finding> {
    let cards = sys.join("class/infiniband");
    let ports =
        |card: String| names(&cards.join(&card).join("ports")).into_iter().map(move |port| (card.clone(), port));
    names(&cards).into_iter().flat_map(ports).map(|(card, port)| describe(sys, &card, &port)).collect()
}

fn describe(sys: &Path, card: &str, port: &str) -> Finding {
    let read = |path: String| fs::read_to_string(sys.join(path)).ok().map(|text| text.trim().to_owned());
    let of_card = |file: &str| read(format!("class/infiniband/{card}/{file}")).filter(|text| !text.is_empty());
    let of_port = |file: &str| of_card(&format!("ports/{port}/{file}"));
    // Such as "4: ACTIVE".
    let state = of_port("state").and_then(|it| Some(it.rsplit(' ').next()?.to_lowercase()));
    let is_roce = of_port("link_layer").is_some_and(|layer| layer == "Ethernet");
    let has_port = |name: &String| {
        let index = read(format!("class/net/{name}/dev_port")).and_then(|it| it.parse::<u32>().ok());
        index.is_some_and(|index| (index + 1).to_string() == port)
    };
    let interface = of_port("gid_attrs/ndevs/0")
        .or_else(|| names(&sys.join(format!("class/infiniband/{card}/device/net"))).into_iter().find(has_port));
    let mtu = interface.as_ref().and_then(|name| read(format!("class/net/{name}/mtu")));
    let numa_node = of_card("device/numa_node").filter(|node| node != "-1");
    // The first file overrides the second, and only NVIDIA's driver package has it.
    let class = of_card(&format!("tc/{port}/traffic_class"))
        .and_then(|it| Some(it.lines().find_map(|line| line.strip_prefix("Global tclass="))?.to_owned()))
        .or_else(|| read(format!("kernel/config/rdma_cm/{card}/ports/{port}/default_roce_tos")));
    let show = |value: &Option<String>| value.clone().unwrap_or_else(|| "unknown".to_owned());
    let found = format!(
        "{card} port {port}: {}, {}, {} on {}, MTU {}, NUMA node {}, traffic class {}",
        show(&state),
        show(&of_port("rate")),
        if is_roce { "RoCE" } else { "InfiniBand" },
        interface.as_deref().unwrap_or("no interface"),
        show(&mtu),
        show(&numa_node),
        class.as_deref().unwrap_or("not set"),
    );
    if state.as_deref() != Some("active") {
        Finding::warn(CHECK, found, "if Quarry is to use this port, check its cable, its switch port and its interface")
    } else if interface.is_none() {
        Finding::warn(CHECK, found, "Quarry binds IP addresses: load ib_ipoib and give the interface an address")
    } else if is_roce && mtu.and_then(|mtu| mtu.parse().ok()).is_some_and(|mtu: u32| mtu < MTU_FOR_FULL_PACKETS) {
        Finding::warn(
            CHECK,
            found,
            format!("for full packets, raise the MTU of hosts and switches to {MTU_FOR_FULL_PACKETS}"),
        )
    } else {
        Finding::ok(CHECK, found)
    }
}

/// The entries of `folder` in order; none if it cannot be read.
fn names(folder: &Path) -> Vec<String> {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    let mut names: Vec<String> = entries.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect();
    names.sort_by_key(|name| (name.len(), name.clone()));
    names
}

#[cfg(test)]
mod tests {
    use super::{super::finding::State, *};

    #[test]
    fn each_port_is_described_and_one_that_is_down_warns() {
        let sys = tempfile::tempdir().unwrap();
        for (path, text) in [
            ("class/infiniband/mlx5_0/ports/1/state", "4: ACTIVE"),
            ("class/infiniband/mlx5_0/ports/1/rate", "400 Gb/sec (4X NDR)"),
            ("class/infiniband/mlx5_0/ports/1/link_layer", "Ethernet"),
            ("class/infiniband/mlx5_0/ports/1/gid_attrs/ndevs/0", "rail0"),
            ("class/infiniband/mlx5_0/device/numa_node", "1"),
            ("class/net/rail0/mtu", "9000"),
            ("kernel/config/rdma_cm/mlx5_0/ports/1/default_roce_tos", "106"),
            ("class/infiniband/mlx5_10/ports/1/state", "1: DOWN"),
        ] {
            let path = sys.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, format!("{text}\n")).unwrap();
        }
        let [first, second] = &check(sys.path())[..] else { panic!("there are two ports") };
        let expected =
            "mlx5_0 port 1: active, 400 Gb/sec (4X NDR), RoCE on rail0, MTU 9000, NUMA node 1, traffic class 106";
        assert_eq!(*first, Finding::ok(CHECK, expected));
        assert_eq!(second.state, State::Warn);
        assert!(check(&sys.path().join("missing")).is_empty());
    }
}

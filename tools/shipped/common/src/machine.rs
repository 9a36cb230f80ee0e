//! Host information from `/proc` and `/sys`.

use crate::output::plural;
use std::{
    fs, io,
    path::{Path, PathBuf},
};

/// The default TCP congestion control algorithm, if the kernel exposes it.
#[must_use]
pub fn congestion_control() -> Option<String> {
    let text = fs::read_to_string("/proc/sys/net/ipv4/tcp_congestion_control").ok()?;
    Some(text.trim().to_owned()).filter(|name| !name.is_empty())
}

/// The type of the file system that holds `dir`, which must be a canonical path.
///
/// # Errors
/// If the mount table cannot be read.
pub fn file_system(dir: &Path) -> io::Result<String> {
    let mounts = fs::read("/proc/self/mounts")?;
    Ok(file_system_in(&String::from_utf8_lossy(&mounts), dir).to_owned())
}

fn file_system_in<'a>(mounts: &'a str, dir: &Path) -> &'a str {
    // The kernel escapes these characters in a mount point.
    let escapes = [('\\', r"\134"), (' ', r"\040"), ('\t', r"\011"), ('\n', r"\012")];
    let dir = escapes.iter().fold(dir.to_string_lossy().into_owned(), |dir, (plain, code)| dir.replace(*plain, code));
    let found = mounts.lines().filter_map(|line| {
        let mut words = line.split(' ').skip(1);
        let point = Path::new(words.next()?);
        Path::new(&dir).starts_with(point).then_some((point.components().count(), words.next()?))
    });
    // The last mount on a mount point hides the earlier ones.
    found.max_by_key(|(depth, _)| *depth).map_or("unknown", |(_, kind)| kind)
}

/// Formats a byte count with a binary unit.
#[must_use]
pub fn size(bytes: u64) -> String {
    let units = [(30, "GiB"), (20, "MiB"), (10, "KiB")];
    let fits = units.iter().find(|(shift, _)| bytes >> shift > 0);
    fits.map_or_else(
        || plural(bytes, "byte"),
        |(shift, unit)| format!("{:.1} {unit}", bytes as f64 / f64::from(1 << shift)),
    )
}

/// The memory of this machine or container.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Memory {
    /// Total memory.
    pub total_bytes: u64,
    /// Free or reclaimable memory.
    pub available_bytes: u64,
    /// What would be available if all shared memory were freed.
    pub available_without_shared_bytes: u64,
}

impl Memory {
    /// Reads the host's memory, capped by the cgroup limits of this process. `None` if `/proc/meminfo` is unreadable.
    #[must_use]
    pub fn here() -> Option<Self> {
        Self::under(Path::new("/"))
    }

    /// Like [`Self::here`], with `proc` and `sys` under `root`.
    fn under(root: &Path) -> Option<Self> {
        let read = |path: &Path| fs::read_to_string(path).ok();
        let meminfo = read(&root.join("proc/meminfo"))?;
        let bytes_of = |name| Some(1_024 * field(&meminfo, name)?);
        let available_bytes = bytes_of("MemAvailable:").unwrap_or(u64::MAX);
        let mut memory = Self {
            total_bytes: bytes_of("MemTotal:")?,
            available_bytes,
            available_without_shared_bytes: available_bytes.saturating_add(bytes_of("Shmem:").unwrap_or(0)),
        };
        let groups = read(&root.join("proc/self/cgroup")).unwrap_or_default();
        for (folder, version) in groups.lines().filter_map(CgroupVersion::of).flat_map(|(version, path)| {
            // Check the cgroup and all its ancestors. A container may report the host's cgroup path but mount its own
            // cgroup at the top.
            let top = root.join(version.mount());
            path.ancestors().map(|path| (top.join(path), version)).collect::<Vec<_>>()
        }) {
            let (limits, used, [reclaimable, shared]) = version.names();
            let number = |file: &str| read(&folder.join(file))?.trim().parse::<u64>().ok();
            // An unlimited cgroup reports "max" or a huge number.
            let Some(limit) = limits.iter().copied().filter_map(number).min() else { continue };
            let stat = read(&folder.join("memory.stat")).unwrap_or_default();
            let used = number(used).unwrap_or(0).saturating_sub(field(&stat, reclaimable).unwrap_or(0));
            let left_without_shared = limit.saturating_sub(used.saturating_sub(field(&stat, shared).unwrap_or(0)));
            memory.available_without_shared_bytes = memory.available_without_shared_bytes.min(left_without_shared);
            memory.total_bytes = memory.total_bytes.min(limit);
            memory.available_bytes = memory.available_bytes.min(limit.saturating_sub(used));
        }
        memory.available_bytes = memory.available_bytes.min(memory.total_bytes);
        memory.available_without_shared_bytes = memory.available_without_shared_bytes.min(memory.total_bytes);
        Some(memory)
    }

    /// Whether regions of `region_bytes` in total would fit, but for shared memory that other processes keep.
    #[must_use]
    pub fn is_held_by_others(self, region_bytes: u64) -> bool {
        self.available_bytes < region_bytes && region_bytes <= self.available_without_shared_bytes
    }

    /// Returns a warning if regions of `region_bytes` in total exceed the available memory.
    #[must_use]
    pub fn shortage_warning(self, region_bytes: u64) -> Option<String> {
        let Self { total_bytes, available_bytes, .. } = self;
        if region_bytes <= available_bytes {
            return None;
        }
        let regions = size(region_bytes);
        let available = size(available_bytes);
        let verb = if region_bytes > total_bytes { "can never" } else { "cannot now" };
        Some(format!(
            "regions of {regions} in all {verb} be in memory: {available} of {} are available here; use smaller regions, or the kernel may kill processes",
            size(total_bytes)
        ))
    }
}

/// The cgroup interface version.
#[derive(Clone, Copy)]
enum CgroupVersion {
    One,
    Two,
}

impl CgroupVersion {
    /// Parses a line of `/proc/self/cgroup` into version and path. `None` for controllers other than memory.
    fn of(line: &str) -> Option<(Self, PathBuf)> {
        let mut parts = line.splitn(3, ':');
        let number = parts.next()?;
        let controllers = parts.next()?;
        let path = parts.next()?;
        let path = PathBuf::from(path.trim_start_matches('/'));
        match (number, controllers) {
            ("0", "") => Some((Self::Two, path)),
            _ if controllers.split(',').any(|it| it == "memory") => Some((Self::One, path)),
            _ => None,
        }
    }

    const fn mount(self) -> &'static str {
        match self {
            Self::One => "sys/fs/cgroup/memory",
            Self::Two => "sys/fs/cgroup",
        }
    }

    /// The limit files, the usage file, and the `memory.stat` fields for reclaimable and for shared memory.
    const fn names(self) -> (&'static [&'static str], &'static str, [&'static str; 2]) {
        match self {
            Self::One => (&["memory.limit_in_bytes"], "memory.usage_in_bytes", ["total_inactive_file", "total_shmem"]),
            // Above `memory.high`, the kernel throttles a process until it all but stands still.
            Self::Two => (&["memory.max", "memory.high"], "memory.current", ["inactive_file", "shmem"]),
        }
    }
}

/// Looks up `name` in a text of `name value` lines.
fn field(text: &str, name: &str) -> Option<u64> {
    text.lines().find_map(|line| {
        let mut words = line.split_whitespace();
        if words.next() != Some(name) {
            return None;
        }
        words.next()?.parse().ok()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    #[test]
    fn sizes_are_shown_in_the_largest_unit_that_fits() {
        assert_eq!([size(512), size(8 << 20), size(3 << 29)], ["512 bytes", "8.0 MiB", "1.5 GiB"]);
    }

    #[test]
    fn the_file_system_is_that_of_the_deepest_mount_point_even_if_it_has_a_space() {
        let mounts = "/dev/vda / ext4 rw 0 0\n/dev/vdb /mnt/fast\\040disk xfs rw 0 0\n";
        assert_eq!(file_system_in(mounts, Path::new("/mnt/fast disk/journal")), "xfs");
        assert_eq!(file_system_in(mounts, Path::new("/mnt/fast")), "ext4");
    }

    /// Reads the memory of a fake host that has these files and 24 GiB, of which 20 GiB are available.
    fn found(files: &[(&str, &str)]) -> Memory {
        let dir = tempfile::tempdir().unwrap();
        let meminfo = ("proc/meminfo", "MemTotal:       25165824 kB\nMemFree: 1 kB\nMemAvailable:   20971520 kB\n");
        for (path, text) in files.iter().chain([&meminfo]) {
            let path = dir.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        Memory::under(dir.path()).unwrap()
    }

    #[test]
    fn cgroup_limits_cap_the_memory() {
        let of = |total: u64, available: u64| Memory {
            total_bytes: total * GIB,
            available_bytes: available * GIB,
            available_without_shared_bytes: available * GIB,
        };
        assert_eq!(found(&[]), of(24, 20));
        let (gib8, gib5) = ((8 * GIB).to_string(), (5 * GIB).to_string());
        let stat = format!("anon 1\ninactive_file {GIB}\n");
        // cgroup v2, with the limit on an ancestor.
        let two = [
            ("proc/self/cgroup", "0::/pods/one\n"),
            ("sys/fs/cgroup/pods/one/memory.max", "max\n"),
            ("sys/fs/cgroup/pods/memory.max", &gib8),
            ("sys/fs/cgroup/pods/memory.current", &gib5),
            ("sys/fs/cgroup/pods/memory.stat", &stat),
        ];
        assert_eq!(found(&two), of(8, 4));
        // The lower of its two limits counts.
        for (max, high, expected) in [("max", &*gib5, of(5, 5)), (&gib8, &gib5, of(5, 5)), (&gib8, "max", of(8, 8))] {
            let limits = [("sys/fs/cgroup/unit/memory.max", max), ("sys/fs/cgroup/unit/memory.high", high)];
            assert_eq!(found(&[("proc/self/cgroup", "0::/unit\n"), limits[0], limits[1]]), expected);
        }
        // cgroup v1, in a container that mounts only its own cgroup but reports the host's path.
        let one = [
            ("proc/self/cgroup", "5:cpu,cpuacct:/\n4:memory:/docker/0a1b\n0::/\n"),
            ("sys/fs/cgroup/memory/memory.limit_in_bytes", &gib8),
            ("sys/fs/cgroup/memory/memory.usage_in_bytes", &gib5),
        ];
        assert_eq!(found(&one), of(8, 3));
        let unlimited = [
            ("proc/self/cgroup", "4:memory:/\n"),
            ("sys/fs/cgroup/memory/memory.limit_in_bytes", "9223372036854771712"),
            ("sys/fs/cgroup/memory/memory.usage_in_bytes", &gib5),
        ];
        assert_eq!(found(&unlimited), of(24, 20));
    }

    #[test]
    fn the_shared_memory_of_a_cgroup_explains_a_shortage_only_up_to_its_size() {
        let (limit, used, stat) = ((8 * GIB).to_string(), (7 * GIB).to_string(), format!("shmem {}\n", 5 * GIB));
        let memory = found(&[
            ("proc/self/cgroup", "0::/pod\n"),
            ("sys/fs/cgroup/pod/memory.max", &limit),
            ("sys/fs/cgroup/pod/memory.current", &used),
            ("sys/fs/cgroup/pod/memory.stat", &stat),
        ]);
        assert_eq!([1, 2, 6, 7].map(|gib| memory.is_held_by_others(gib * GIB)), [false, true, true, false]);
    }

    #[test]
    fn oversized_regions_get_a_warning() {
        let memory =
            Memory { total_bytes: 23 * GIB, available_bytes: 20 * GIB, available_without_shared_bytes: 20 * GIB };
        assert_eq!(memory.shortage_warning(20 * GIB), None);
        let now = memory.shortage_warning(22 * GIB).unwrap();
        assert!(now.contains("of 22.0 GiB in all cannot now") && now.contains("20.0 GiB of 23.0 GiB"), "{now}");
        let never = memory.shortage_warning(32 * GIB).unwrap();
        assert!(never.contains("of 32.0 GiB in all can never"), "{never}");
    }
}

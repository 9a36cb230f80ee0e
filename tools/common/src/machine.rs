//! What the kernel says of this machine.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

/// The congestion control that new TCP connections have, if the kernel tells.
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
    let mounts = fs::read_to_string("/proc/self/mounts")?;
    let found = mounts.lines().filter_map(|line| {
        let mut words = line.split_whitespace();
        let (_, point, kind) = (words.next()?, words.next()?, words.next()?);
        dir.starts_with(point).then_some((Path::new(point).components().count(), kind))
    });
    // The last mount on a mount point hides the earlier ones.
    Ok(found.max_by_key(|(depth, _)| *depth).map_or("unknown", |(_, kind)| kind).to_owned())
}

/// Bytes for people.
#[must_use]
pub fn size(bytes: u64) -> String {
    let units = [(30, "GiB"), (20, "MiB"), (10, "KiB")];
    let fits = units.iter().find(|(shift, _)| bytes >> shift > 0);
    fits.map_or_else(
        || format!("{bytes} bytes"),
        |(shift, unit)| format!("{:.1} {unit}", bytes as f64 / f64::from(1 << shift)),
    )
}

/// Memory that the processes of this machine, or of this container, can have.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Memory {
    /// All of it.
    pub total_bytes: u64,
    /// What is free, or becomes free when it is needed.
    pub available_bytes: u64,
}

impl Memory {
    /// As the kernel tells it, within the limits of the control groups that this process is in; none if it does not tell.
    #[must_use]
    pub fn here() -> Option<Self> {
        Self::under(Path::new("/"))
    }

    /// The same with `proc` and `sys` in another folder.
    fn under(root: &Path) -> Option<Self> {
        let read = |path: &Path| fs::read_to_string(path).ok();
        let machine = read(&root.join("proc/meminfo"))?;
        let machine = |name| Some(1_024 * field(&machine, name)?);
        let mut memory =
            Self { total_bytes: machine("MemTotal:")?, available_bytes: machine("MemAvailable:").unwrap_or(u64::MAX) };
        let groups = read(&root.join("proc/self/cgroup")).unwrap_or_default();
        for (folder, version) in groups.lines().filter_map(Version::of).flat_map(|(version, path)| {
            // The group itself and all above it. Inside a container the path may be the host's, of which only the root is there.
            let top = root.join(version.mount());
            path.ancestors().map(|path| (top.join(path), version)).collect::<Vec<_>>()
        }) {
            let [limit, used, reclaimable] = version.names();
            let number = |file: &str| read(&folder.join(file))?.trim().parse::<u64>().ok();
            // Without a limit it says "max", or a number that no machine has.
            let Some(limit) = number(limit) else { continue };
            let cached = read(&folder.join("memory.stat")).and_then(|text| field(&text, reclaimable));
            let used = number(used).unwrap_or(0).saturating_sub(cached.unwrap_or(0));
            memory.total_bytes = memory.total_bytes.min(limit);
            memory.available_bytes = memory.available_bytes.min(limit.saturating_sub(used));
        }
        memory.available_bytes = memory.available_bytes.min(memory.total_bytes);
        Some(memory)
    }

    /// What to say before regions of so many bytes are lent, if they do not fit.
    #[must_use]
    pub fn lacks(self, region_bytes: u64) -> Option<String> {
        let Self { total_bytes, available_bytes } = self;
        if region_bytes <= available_bytes {
            return None;
        }
        let (regions, available) = (size(region_bytes), size(available_bytes));
        let whole = if region_bytes > total_bytes { "can never" } else { "cannot now" };
        Some(format!(
            "regions of {regions} in all {whole} be in memory: {available} of {} are available here; the system ends processes when it runs out, so lend less",
            size(total_bytes)
        ))
    }
}

/// Control groups as their two interfaces show them.
#[derive(Clone, Copy)]
enum Version {
    One,
    Two,
}

impl Version {
    /// Which one a line of `/proc/self/cgroup` is about, if it is about memory, and the path of the group.
    fn of(line: &str) -> Option<(Self, PathBuf)> {
        let mut parts = line.splitn(3, ':');
        let (number, controllers, path) = (parts.next()?, parts.next()?, parts.next()?);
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

    /// The files with the limit and with what is used, and the field of `memory.stat` with what of that can be had back.
    const fn names(self) -> [&'static str; 3] {
        match self {
            Self::One => ["memory.limit_in_bytes", "memory.usage_in_bytes", "total_inactive_file"],
            Self::Two => ["memory.max", "memory.current", "inactive_file"],
        }
    }
}

/// The number behind a name, in a text with one of each on a line.
fn field(text: &str, name: &str) -> Option<u64> {
    text.lines().find_map(|line| {
        let mut words = line.split_whitespace();
        (words.next() == Some(name)).then(|| words.next()?.parse().ok())?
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

    /// What is read in a machine with 24 GiB, 20 GiB of them available, and these files.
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
    fn the_memory_of_a_container_is_that_of_its_control_groups() {
        let of = |total: u64, available: u64| Memory { total_bytes: total * GIB, available_bytes: available * GIB };
        assert_eq!(found(&[]), of(24, 20));
        let (gib8, gib5) = ((8 * GIB).to_string(), (5 * GIB).to_string());
        let stat = format!("anon 1\ninactive_file {GIB}\n");
        // The second version, with the limit at a group above.
        let two = [
            ("proc/self/cgroup", "0::/pods/one\n"),
            ("sys/fs/cgroup/pods/one/memory.max", "max\n"),
            ("sys/fs/cgroup/pods/memory.max", &gib8),
            ("sys/fs/cgroup/pods/memory.current", &gib5),
            ("sys/fs/cgroup/pods/memory.stat", &stat),
        ];
        assert_eq!(found(&two), of(8, 4));
        // The first, in a container that sees only its own group, and calls it as the host does.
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
    fn regions_that_do_not_fit_are_told_with_what_is_available() {
        let memory = Memory { total_bytes: 23 * GIB, available_bytes: 20 * GIB };
        assert_eq!(memory.lacks(20 * GIB), None);
        let now = memory.lacks(22 * GIB).unwrap();
        assert!(now.contains("of 22.0 GiB in all cannot now") && now.contains("20.0 GiB of 23.0 GiB"), "{now}");
        let never = memory.lacks(32 * GIB).unwrap();
        assert!(never.contains("of 32.0 GiB in all can never"), "{never}");
    }
}

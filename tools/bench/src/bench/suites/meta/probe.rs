//! The disk baseline, and resource usage of processes.

use crate::bench::{error::BenchError, measure::Round};
use std::{
    fs::{self, File},
    io::{self, Write as _},
    path::Path,
    time::Duration,
};
use tokio::time::Instant;

/// The size of a baseline append, which is the smallest log write.
const APPEND_BYTES: usize = 4096;
/// The file is truncated after this many appends to bound its size.
const APPENDS_PER_FILE: usize = 4096;
/// `USER_HZ`, the fixed unit of CPU times in `/proc`.
const TICKS_PER_SECOND: u32 = 100;

/// Appends to a file in `dir` for about `time`, syncing after each write. Blocks the thread.
pub(in crate::bench) fn appends(dir: &Path, time: Duration) -> Result<Round, BenchError> {
    let path = dir.join("appends");
    let io_error = |source| BenchError::Folder { path: path.clone(), source };
    let block = vec![0x5a; APPEND_BYTES];
    let until = Instant::now() + time;
    let mut round = Round::default();
    while round.latencies.is_empty() || Instant::now() < until {
        let mut file = File::create(&path).map_err(io_error)?;
        for _ in 0..APPENDS_PER_FILE {
            let started = Instant::now();
            file.write_all(&block).map_err(io_error)?;
            file.sync_data().map_err(io_error)?;
            round.add(1.0, started.elapsed());
            if Instant::now() >= until {
                break;
            }
        }
    }
    fs::remove_file(&path).map_err(io_error)?;
    Ok(round)
}

/// The cumulative resource usage of one or more processes.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::bench) struct Usage {
    /// User plus system CPU time.
    pub(in crate::bench) cpu: Duration,
    /// Bytes of the page cache that were made dirty. With large folios, this can be far more than the disk receives.
    pub(in crate::bench) written: u64,
}

impl Usage {
    /// Reads the usage of a process from `/proc`.
    pub(in crate::bench) fn of_process(pid: u32) -> Result<Self, BenchError> {
        let read = |name: &str| {
            let path = format!("/proc/{pid}/{name}");
            fs::read_to_string(&path).map_err(BenchError::io(path))
        };
        let stat = read("stat")?;
        let bytes = read("io")?;
        // Skip the command name, which may contain spaces. utime and stime are fields 14 and 15 of the whole line.
        let fields: Vec<&str> = stat.rsplit_once(')').map_or("", |(_, rest)| rest).split_whitespace().collect();
        let ticks = |at: usize| fields.get(at).and_then(|field| field.parse::<u32>().ok());
        let bytes = bytes.lines().find_map(|line| line.strip_prefix("write_bytes: ")?.trim().parse().ok());
        match (ticks(11), ticks(12), bytes) {
            (Some(user), Some(system), Some(written)) => {
                Ok(Self { cpu: Duration::from_secs(1) * (user + system) / TICKS_PER_SECOND, written })
            }
            _ => {
                let why = io::Error::new(io::ErrorKind::InvalidData, "CPU times or write_bytes are missing");
                Err(BenchError::io(format!("/proc/{pid}"))(why))
            }
        }
    }

    pub(in crate::bench) fn since(self, before: Self) -> Self {
        Self { cpu: self.cpu.saturating_sub(before.cpu), written: self.written.saturating_sub(before.written) }
    }

    pub(in crate::bench) fn plus(self, other: Self) -> Self {
        Self { cpu: self.cpu + other.cpu, written: self.written + other.written }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_busy_process_accumulates_cpu_time() {
        let before = Usage::of_process(std::process::id()).unwrap();
        let mut usage = Duration::ZERO;
        let mut sum = 0_u64;
        let deadline = Instant::now() + Duration::from_secs(20);
        while usage.is_zero() {
            assert!(Instant::now() < deadline, "no time was counted");
            sum = (0..100_000).fold(sum, |sum, number| sum.wrapping_mul(31) ^ number);
            usage = Usage::of_process(std::process::id()).unwrap().since(before).cpu;
        }
        assert_ne!(sum, 0);
    }
}

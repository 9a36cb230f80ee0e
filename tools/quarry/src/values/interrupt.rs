//! Handles termination signals: cleans up, reports progress, and re-raises the signal so that a calling script stops
//! too.

use parking_lot::Mutex;
use signal_hook::low_level::emulate_default_handler;
use std::{fs, io, os::raw::c_int, sync::Arc};
use tokio::signal::unix::{SignalKind, signal};

const TERMINATION_SIGNALS: [SignalKind; 3] = [SignalKind::interrupt(), SignalKind::hangup(), SignalKind::terminate()];

/// Installs handlers that call `cleanup` and terminate the process. A handler keeps `work` locked until the exit.
pub(super) fn on_interrupt<T: Send + 'static>(work: &Arc<Mutex<T>>, cleanup: fn(&mut T)) -> io::Result<()> {
    let ignored = ignored(&fs::read_to_string("/proc/self/status").unwrap_or_default());
    for kind in TERMINATION_SIGNALS {
        let number = kind.as_raw_value();
        // Respect signals that were ignored at startup, as under nohup or in a script's background job.
        if ignored & (1 << (number - 1)) != 0 {
            continue;
        }
        let (work, mut signals) = (Arc::clone(work), signal(kind)?);
        tokio::spawn(async move {
            if signals.recv().await.is_some() {
                let mut work = work.lock();
                cleanup(&mut work);
                end(number);
            }
        });
    }
    Ok(())
}

fn end(signal: c_int) {
    if emulate_default_handler(signal).is_err() {
        std::process::abort();
    }
}

/// Parses the mask of ignored signals from `/proc/self/status`.
fn ignored(status: &str) -> u64 {
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_ignored_signal_mask_is_parsed() {
        let hangup = 1 << (SignalKind::hangup().as_raw_value() - 1);
        assert_eq!(ignored("Name:\tquarry\nSigBlk:\t0000000000000000\nSigIgn:\t0000000000001001\n"), 0x1001);
        assert_eq!(ignored("SigIgn:\t0000000000001001\n") & hangup, hangup);
        assert_eq!(ignored(""), 0);
    }
}

//! Handles termination signals: cleans up, reports progress, and re-raises the signal so that a calling script stops
//! too.

use parking_lot::Mutex;
use signal_hook::low_level::emulate_default_handler;
use std::{
    fs, io,
    os::raw::c_int,
    sync::{Arc, atomic::AtomicBool},
    time::Duration,
};
use tokio::{
    signal::unix::{Signal, SignalKind, signal},
    sync::mpsc,
};

const TERMINATION_SIGNALS: [SignalKind; 3] = [SignalKind::interrupt(), SignalKind::hangup(), SignalKind::terminate()];
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(15);

/// Installs handlers that call `cleanup` and terminate the process. A handler keeps `work` locked until the exit.
pub(crate) fn on_interrupt<T: Send + 'static>(work: &Arc<Mutex<T>>, cleanup: fn(&mut T)) -> io::Result<()> {
    for (number, mut signals) in listen()? {
        let work = Arc::clone(work);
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

/// Installs handlers that set `flag` at once and then pass the signal to the caller, which cleans up and calls [`end`].
/// A second signal, or a cleanup that outlasts [`CLEANUP_TIMEOUT`], terminates the process.
pub(crate) fn interruption(flag: &Arc<AtomicBool>) -> io::Result<mpsc::UnboundedReceiver<c_int>> {
    let (sender, receiver) = mpsc::unbounded_channel();
    for (number, mut signals) in listen()? {
        signal_hook::flag::register(number, Arc::clone(flag))?;
        let sender = sender.clone();
        tokio::spawn(async move {
            if signals.recv().await.is_some() {
                if sender.send(number).is_ok() {
                    let _ = tokio::time::timeout(CLEANUP_TIMEOUT, signals.recv()).await;
                }
                end(number);
            }
        });
    }
    Ok(receiver)
}

/// Listens for the termination signals, except those ignored at startup, as under nohup or in a background job.
fn listen() -> io::Result<Vec<(c_int, Signal)>> {
    let ignored = ignored(&fs::read_to_string("/proc/self/status").unwrap_or_default());
    let kinds = TERMINATION_SIGNALS.into_iter().filter(|kind| ignored & (1 << (kind.as_raw_value() - 1)) == 0);
    kinds.map(|kind| Ok((kind.as_raw_value(), signal(kind)?))).collect()
}

/// Terminates the process with `signal`.
pub(crate) fn end(signal: c_int) {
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

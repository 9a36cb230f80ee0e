//! Limits the bytes that a drain has in flight. That limit is its *window*, which is unrelated to a client's windows.
//!
//! The leader knows neither the speed of the links nor the number of shards that share them. The window therefore grows
//! while jobs are quick and shrinks when they queue, which keeps the links busy and the jobs far from their timeout.

use std::time::Duration;

const BYTES_MIN: u64 = 2 << 20;
const BYTES_MAX: u64 = 64 << 20;
const JOBS_MAX: usize = 16;
/// A job takes at most 1/N of the window, because it fetches only one piece at a time.
const JOB_DIVISOR: u64 = 8;
/// A job that ends sooner adds its size to the limit, so a whole window of such jobs doubles it.
const QUICK: Duration = Duration::from_millis(400);
/// A job that takes longer, or fails, subtracts half its size, so a whole window of such jobs halves the limit.
const SLOW: Duration = Duration::from_secs(1);

/// The running jobs of one drain pass with their bytes, and the current limit on those bytes.
pub(super) struct Window {
    limit: u64,
    bytes: u64,
    jobs: usize,
}

impl Window {
    pub(super) const fn new() -> Self {
        Self { limit: 2 * BYTES_MIN, bytes: 0, jobs: 0 }
    }

    /// Whether a job of any size may start.
    pub(super) const fn is_open(&self) -> bool {
        self.bytes < self.limit && self.jobs < JOBS_MAX
    }

    /// The suggested size of a job.
    pub(super) fn job_bytes(&self) -> u64 {
        (self.limit / JOB_DIVISOR).max(BYTES_MIN / 2)
    }

    pub(super) const fn start(&mut self, bytes: u64) {
        self.bytes += bytes;
        self.jobs += 1;
    }

    /// Ends a job. `took` is `None` if it failed.
    pub(super) fn finish(&mut self, bytes: u64, took: Option<Duration>) {
        match took {
            // A window that is not used says nothing about the links.
            Some(took) if took < QUICK && 2 * self.bytes >= self.limit => self.limit += bytes,
            Some(took) if took <= SLOW => {}
            _ => self.limit = self.limit.saturating_sub(bytes / 2),
        }
        self.limit = self.limit.clamp(BYTES_MIN, BYTES_MAX);
        self.bytes -= bytes;
        self.jobs -= 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::copies::job::JOB_TIMEOUT;

    /// Fills the window and ends its jobs, which share a link. Returns their bytes and their time.
    fn round(window: &mut Window, bytes_per_second: u64) -> (u64, Duration) {
        let (job, mut count) = (window.job_bytes(), 0);
        while window.is_open() {
            window.start(job);
            count += 1;
        }
        let took = Duration::from_micros(count * job * 1_000_000 / bytes_per_second);
        (0..count).for_each(|_| window.finish(job, Some(took)));
        (count * job, took)
    }

    #[test]
    fn the_window_follows_the_speed_of_the_link() {
        let mut window = Window::new();
        let fast: Vec<_> = (0..20).map(|_| round(&mut window, 3 << 30)).collect();
        assert_eq!(fast[19].0, BYTES_MAX);
        let slowed: Vec<_> = (0..20).map(|_| round(&mut window, 12 << 20)).collect();
        assert!((QUICK..=SLOW).contains(&slowed[19].1), "{slowed:?}");
        let mut window = Window::new();
        assert!((0..20).all(|_| round(&mut window, 1 << 20).1 < JOB_TIMEOUT / 2));
    }

    #[test]
    fn small_jobs_do_not_open_the_window_for_large_ones() {
        let mut window = Window::new();
        for _ in 0..10_000 {
            window.start(4_096);
            window.finish(4_096, Some(Duration::ZERO));
        }
        assert_eq!(window.limit, Window::new().limit);
    }
}

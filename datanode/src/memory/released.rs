//! Registrations and endpoints that the node no longer uses, until a blocking thread gives them back to the card.
//!
//! Unpinning a slab or closing a domain takes a card milliseconds, and a region seconds. No fence depends on it: that is
//! the closing of an endpoint, which has happened by then.

use parking_lot::Mutex;

type Release = Box<dyn FnOnce() + Send>;

pub(crate) struct Released {
    /// `None` without a card, where releasing costs less than deferring it.
    waiting: Option<Mutex<Vec<Release>>>,
    running: Mutex<()>,
}

impl Released {
    pub(crate) fn new(has_card: bool) -> Self {
        let waiting = if has_card { Some(Mutex::default()) } else { None };
        Self { waiting, running: Mutex::default() }
    }

    /// Runs `release` now, or on a card at the next [`Self::flush`].
    pub(crate) fn defer(&self, release: impl FnOnce() + Send + 'static) {
        match &self.waiting {
            Some(waiting) => waiting.lock().push(Box::new(release)),
            None => release(),
        }
    }

    /// Blocks until all that was deferred so far is released.
    pub(crate) fn flush(&self) {
        let Some(waiting) = &self.waiting else { return };
        let _running = self.running.lock();
        let releases = std::mem::take(&mut *waiting.lock());
        releases.into_iter().for_each(|release| release());
    }
}

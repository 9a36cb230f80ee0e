//! Lets threads that already run help with work on borrowed data, as [`std::thread::scope`] lets new ones.

use parking_lot::RwLock;
use std::{fmt, mem, sync::Arc};

type Work<'a> = &'a (dyn Fn(&Helper) + Sync);

/// Another thread's access to the work of [`with_helpers`]. It may outlive that call, and then does nothing.
#[derive(Clone)]
pub struct Helper(Arc<RwLock<Option<Work<'static>>>>);

/// Ends the access of all helpers, also after a panic.
struct Scope(Helper);

/// Runs `own`, which may hand the helper to other threads. Until `own` returns, each [`Helper::help`] runs `work`.
///
/// It then blocks until those runs have ended. It does not wait for a helper that has not begun, so busy threads cannot
/// delay it.
pub fn with_helpers(work: &(dyn Fn(&Helper) + Sync), own: impl FnOnce(&Helper)) {
    // SAFETY: helpers use the reference only under the read lock, and `scope` removes it before this function ends.
    let lent = unsafe { mem::transmute::<Work<'_>, Work<'static>>(work) };
    let scope = Scope(Helper(Arc::new(RwLock::new(Some(lent)))));
    own(&scope.0);
}

impl Helper {
    /// Runs the work once, unless its call is ending or has ended.
    pub fn help(&self) {
        if let Some(lent) = self.0.try_read()
            && let Some(work) = *lent
        {
            work(self);
        }
    }
}

impl Drop for Scope {
    fn drop(&mut self) {
        *self.0.0.write() = None;
    }
}

impl fmt::Debug for Helper {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Helper").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{
        sync::{
            Barrier,
            atomic::{AtomicUsize, Ordering},
        },
        thread,
    };

    #[test]
    fn the_call_outlasts_a_helpers_work_and_allows_no_later_one() {
        let (has_begun, runs) = (Barrier::new(2), AtomicUsize::new(0));
        let work = |_: &Helper| {
            if runs.load(Ordering::Relaxed) == 0 {
                has_begun.wait();
                (0..100).for_each(|_| thread::yield_now());
            }
            runs.fetch_add(1, Ordering::Relaxed);
        };
        let mut late = None;
        with_helpers(&work, |helper| {
            late = Some(helper.clone());
            let helper = helper.clone();
            thread::spawn(move || helper.help());
            has_begun.wait();
        });
        assert_eq!(runs.load(Ordering::Relaxed), 1);
        late.unwrap().help();
        assert_eq!(runs.load(Ordering::Relaxed), 1);
    }
}

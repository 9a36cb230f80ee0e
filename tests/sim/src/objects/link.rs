//! The link to the origin. A request can be refused, delayed, cut short, or take effect after its caller gave up.
//! A folder is also unmounted from time to time.

use super::{origin::Origin, pause};
use crate::checks::Checks;
use quarry_raft::sim;
use quarry_wire::object::OriginKind;
use std::{
    cell::{Cell, RefCell, RefMut},
    rc::Rc,
    sync::Arc,
};
use tokio::task::spawn_local;

/// The longest delay of a request whose caller gave up. It exceeds the life of a lease and the clock margin.
const LATE_MS_MAX: u64 = 5_000;
/// A folder is unmounted during the last second of each period.
const MOUNT_PERIOD_SECONDS: u64 = 7;

/// Why a request has no result.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum RequestError {
    /// The origin refused it.
    Denied,
    /// The data node did not find the folder's identity, and did nothing.
    Unmounted,
    /// It may have taken effect, or may still do so.
    Unanswered,
}

#[derive(Clone)]
pub(super) struct Link {
    origin: Rc<RefCell<Origin>>,
    is_faulty: Rc<Cell<bool>>,
    checks: Arc<Checks>,
}

impl Link {
    pub(super) fn new(origin: Origin, checks: Arc<Checks>) -> Self {
        Self { origin: Rc::new(RefCell::new(origin)), is_faulty: Rc::new(Cell::new(true)), checks }
    }

    /// The origin itself, without a request.
    pub(super) fn origin(&self) -> RefMut<'_, Origin> {
        self.origin.borrow_mut()
    }

    pub(super) fn heal(&self) {
        self.is_faulty.set(false);
    }

    /// Draws whether `fault` occurs, and counts it.
    pub(super) fn injects(&self, fault: &str, per_mille: u64) -> bool {
        let occurs = self.is_faulty.get() && sim::chance(per_mille);
        if occurs {
            self.checks.count(fault);
        }
        occurs
    }

    fn is_unmounted(&self) -> bool {
        let is_folder = self.origin().rules.kind == OriginKind::Folder;
        let occurs =
            self.is_faulty.get() && is_folder && (sim::now().as_secs() + 1).is_multiple_of(MOUNT_PERIOD_SECONDS);
        if occurs {
            self.checks.count("unmounted");
        }
        occurs
    }

    /// Sends a request that only reads.
    pub(super) async fn read<R>(&self, request: impl FnOnce(&mut Origin) -> R) -> Result<R, RequestError> {
        self.deliver(request, 30).await
    }

    /// Sends a request that changes the origin, once.
    pub(super) async fn write<R>(&self, request: impl FnOnce(&mut Origin) -> R + 'static) -> Result<R, RequestError> {
        if !self.injects("late request", 150) {
            return self.deliver(request, 80).await;
        }
        let link = self.clone();
        spawn_local(async move {
            pause(200, LATE_MS_MAX).await;
            if !link.is_unmounted() {
                request(&mut link.origin());
            }
        });
        pause(50, 150).await;
        Err(RequestError::Unanswered)
    }

    async fn deliver<R>(&self, request: impl FnOnce(&mut Origin) -> R, lost_per_mille: u64) -> Result<R, RequestError> {
        self.travel().await;
        if self.is_unmounted() {
            return Err(RequestError::Unmounted);
        }
        if self.injects("denied", 15) {
            return Err(RequestError::Denied);
        }
        if self.injects("server error", 40) {
            return Err(RequestError::Unanswered);
        }
        let reply = request(&mut self.origin());
        self.travel().await;
        if self.injects("lost reply", lost_per_mille) { Err(RequestError::Unanswered) } else { Ok(reply) }
    }

    async fn travel(&self) {
        if self.injects("slow", 30) { pause(200, 1_500).await } else { pause(1, 15).await }
    }

    pub(super) async fn wait_for_late_requests(&self) {
        pause(LATE_MS_MAX, LATE_MS_MAX).await;
    }
}

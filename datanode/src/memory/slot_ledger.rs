//! Records which slots of a durable slab were journaled.
//!
//! A slot is journaled at most once. Repeated and concurrent Confirms thus share one append, and a page that was
//! forgotten or dropped never returns. The ledger lives as long as its claim, without which no slot is confirmed.

use quarry_wire::{ids::SlotIndex, units::SlotCount};
use tokio::sync::watch;

#[derive(Clone, Copy, PartialEq, Eq)]
enum SlotState {
    Unused,
    InFlight,
    Journaled,
}

/// The state of each slot of one slab. Clones share it. Slot indices must be within the slab.
#[derive(Clone)]
pub(crate) struct SlotLedger(watch::Sender<Vec<SlotState>>);

impl SlotLedger {
    pub(crate) fn new(slots: SlotCount) -> Self {
        Self(watch::Sender::new(vec![SlotState::Unused; slots.0 as usize]))
    }

    /// Returns whether the caller may journal `slot`. If so, it must call [`SlotLedger::finish`].
    pub(crate) fn begin(&self, slot: SlotIndex) -> bool {
        self.0.send_if_modified(|states| {
            let state = &mut states[slot.0 as usize];
            let is_unused = *state == SlotState::Unused;
            if is_unused {
                *state = SlotState::InFlight;
            }
            is_unused
        })
    }

    /// Ends an attempt. Slots that it did not journal can be attempted again.
    pub(crate) fn finish(&self, attempted: &[SlotIndex], journaled: impl Iterator<Item = SlotIndex>) {
        self.0.send_modify(|states| {
            attempted.iter().for_each(|slot| states[slot.0 as usize] = SlotState::Unused);
            journaled.for_each(|slot| states[slot.0 as usize] = SlotState::Journaled);
        });
    }

    /// Waits until none of `slots` is in flight, and returns for each whether it was journaled.
    pub(crate) async fn settled(&self, slots: &[SlotIndex]) -> Vec<bool> {
        let mut states = self.0.subscribe();
        let states = states.wait_for(|states| slots.iter().all(|slot| states[slot.0 as usize] != SlotState::InFlight));
        let states = states.await.expect("the ledger holds the sender");
        slots.iter().map(|slot| states[slot.0 as usize] == SlotState::Journaled).collect()
    }
}

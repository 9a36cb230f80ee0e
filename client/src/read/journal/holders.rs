//! Remembers where the pages of objects were located, so that a range takes one call instead of two.
//!
//! A page's key names its version, and a page never changes. An outdated entry therefore costs only a failed read, which
//! removes it. Each get still asks the shard which version is current.

use super::locate::Located;
use parking_lot::Mutex;
use quarry_wire::{ids::NamespaceId, key::Key};
use std::{collections::HashMap, time::Duration};
use tokio::time::Instant;

/// After this time, a read learns of nearer copies and of deletes.
const LIFETIME: Duration = Duration::from_secs(5);
const PAGES_MAX: usize = 4096;

#[derive(Debug, Default)]
pub(crate) struct KnownHolders(Mutex<HashMap<(NamespaceId, Key), (Instant, Located)>>);

impl KnownHolders {
    pub(crate) fn get(&self, namespace: NamespaceId, key: Key) -> Option<Located> {
        let pages = self.0.lock();
        pages.get(&(namespace, key)).filter(|(at, _)| at.elapsed() < LIFETIME).map(|(_, located)| located.clone())
    }

    pub(crate) fn insert(&self, namespace: NamespaceId, key: Key, located: Located) {
        let now = Instant::now();
        let mut pages = self.0.lock();
        if pages.len() >= PAGES_MAX {
            pages.clear();
        }
        pages.insert((namespace, key), (now, located));
    }

    pub(crate) fn forget(&self, namespace: NamespaceId, key: Key) {
        self.0.lock().remove(&(namespace, key));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{Availability, Status};
    use quarry_wire::{
        ids::WriterId,
        version::{HybridClock, Version},
    };

    #[tokio::test(start_paused = true)]
    async fn the_holders_of_a_page_are_known_for_a_while_or_until_they_fail() {
        let status = Status {
            availability: Availability::Present,
            version: Version { clock: HybridClock(1), writer: WriterId([1; 16]) },
            payload_bytes: 1,
            payload_crc: 0,
            copies_wanted: 1,
            journaled: Vec::new(),
            resident: Vec::new(),
            hold_left: None,
        };
        let (known, key) = (KnownHolders::default(), Key::new("page").unwrap());
        let insert = || known.insert(NamespaceId(1), key.clone(), Located { status: status.clone(), pages: vec![] });
        let is_known = |namespace| known.get(NamespaceId(namespace), key.clone()).is_some();
        insert();
        assert_eq!([1, 2].map(is_known), [true, false]);
        known.forget(NamespaceId(1), key.clone());
        assert!(!is_known(1));
        insert();
        tokio::time::advance(LIFETIME).await;
        assert!(!is_known(1));
    }
}

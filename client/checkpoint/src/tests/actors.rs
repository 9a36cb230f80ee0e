//! The drivers of a save, a copy and a prune. Each yields before every request, so that others can overtake it.

use super::store::{RUN, Store};
use crate::{
    names::METADATA,
    overwrite::{Retraction, needs_retraction, replaced_files},
    plan::MarkerPlan,
    retention::Retention,
    save::{Action, Found, Save, leftovers},
};
use quarry_wire::object::UploadState::{Manual, Never, Pending};
use std::{
    cell::RefCell,
    collections::BTreeSet,
    future::poll_fn,
    mem,
    task::Poll,
    time::{Duration, SystemTime},
};

/// A rule that the drivers skip.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Flaw {
    NoNotices,
    NoRetraction,
    NoWaitForUpload,
    PartsBeforeMarker,
    NoRetention,
}

pub(super) struct Actor<'a> {
    pub(super) store: &'a RefCell<Store>,
    pub(super) id: u64,
    pub(super) flaw: Option<Flaw>,
}

impl Actor<'_> {
    /// Saves two shards with names of their own.
    pub(super) async fn save(self, step: usize, replaces: bool) {
        let folder = &format!("{RUN}step-{step}/");
        let marker = &format!("{folder}{METADATA}");
        if !self.claim(folder, replaces) {
            return;
        }
        self.store.borrow_mut().saving.insert(self.id, folder.clone());
        let (mut files, old) =
            self.request(|store| (store.found(folder, |_| true), store.cluster.get(marker).cloned())).await;
        if old.is_some() && !replaces {
            return;
        }
        let is_used = |name: &str| old.as_ref().is_some_and(|old| old.named.contains_key(&format!("{folder}{name}")));
        let unused = leftovers(&files, is_used);
        files.retain(|name, _| unused.contains(name));
        let clear = Save::clear(&files, old.and_then(|old| old.seen().version));
        self.drive(clear, folder, &Found::new(), replaces).await;

        let mut parts = Found::new();
        for rank in 0..2 {
            let name = format!("__{rank}_0.save-{:016x}.distcp", self.id);
            let seen =
                self.request(|store| store.put(&format!("{folder}{name}"), self.id, Manual, &Found::new())).await;
            parts.insert(name, seen);
        }
        let commit = Save::commit(METADATA.to_owned(), parts.clone(), replaces);
        if !self.drive(commit, folder, &parts, replaces).await || !replaces {
            return;
        }

        self.store.borrow_mut().saving.remove(&self.id);
        let earlier = self.request(|store| store.files(folder)).await;
        self.wait(|store| store.is_uploaded(marker) || self.flaw == Some(Flaw::NoWaitForUpload)).await;
        let kept = parts.keys().map(|name| format!("{folder}{name}")).collect();
        for file in replaced_files(marker, &earlier, self.request(|store| store.files(folder)).await, &kept) {
            self.request(|store| store.delete(file.key.as_str())).await;
        }
    }

    /// Runs the actions of a save, and returns whether it has succeeded.
    async fn drive(&self, (mut save, mut action): (Save, Action), folder: &str, parts: &Found, replaces: bool) -> bool {
        let key = |name: &str| format!("{folder}{name}");
        let marker = &key(METADATA);
        let mut version = None;
        loop {
            let mut found = Found::new();
            match action {
                Action::PutNotices(_) if self.flaw == Some(Flaw::NoNotices) => {}
                Action::PutNotices(names) => {
                    for name in names {
                        self.request(|store| store.put(&key(&name), self.id, Never, &Found::new())).await;
                    }
                }
                Action::PutMarker => {
                    self.wait(|store| !store.tombstones.contains(marker)).await;
                    let mut store = self.store.borrow_mut();
                    if store.cluster.contains_key(marker) && !replaces {
                        return false;
                    }
                    version = store.put(marker, self.id, Pending, parts).version;
                }
                Action::List(start) => {
                    found = self.request(|it| it.found(folder, |name| name.starts_with(&start))).await
                }
                Action::Stat(names) => {
                    found = self.request(|store| store.found(folder, |name| names.iter().any(|it| it == name))).await;
                }
                Action::WithdrawMarker => self.request(|store| store.delete(marker)).await,
                Action::Succeed(names) => {
                    self.store.borrow_mut().returned.extend(version);
                    for name in names {
                        self.request(|store| store.delete(&key(&name))).await;
                    }
                    return true;
                }
                Action::Fail => return false,
            }
            action = save.step(&found);
        }
    }

    /// Copies a checkpoint whose parts have the same names in every save.
    pub(super) async fn copy(self) {
        let folder = "mirror/step-1/";
        let names = [METADATA, "model.pt", "optimizer.pt"];
        let keys = names.map(|name| format!("{folder}{name}"));
        let marker = &keys[0];
        if !self.claim(folder, true) {
            return;
        }
        if let Some(old) = self.request(|store| store.cluster.get(marker).cloned()).await {
            let named: BTreeSet<String> = old.named.keys().cloned().collect();
            if keys.iter().any(|key| needs_retraction(marker, &named, key)) && self.flaw != Some(Flaw::NoRetraction) {
                if Retraction::of(old.seen(), true) == Retraction::InOrigin {
                    self.wait(|store| !store.is_origin_down).await;
                }
                self.request(|store| store.delete(marker)).await;
            }
        }
        self.wait(|store| !store.tombstones.contains(marker)).await;

        let mut copied = Found::new();
        for file in MarkerPlan::by_names(&keys).copy_order(0..keys.len()) {
            let parts = if file == 0 { copied.clone() } else { Found::new() };
            let seen = self.request(|store| store.put(&keys[file], self.id, Pending, &parts)).await;
            copied.insert(names[file].to_owned(), seen);
        }
    }

    pub(super) async fn prune(self, count: usize) {
        if !self.claim(RUN, true) {
            return;
        }
        let folders = self.request(Store::scan).await;
        let now = SystemTime::UNIX_EPOCH + Duration::from_secs(1 << 20);
        let mut reasons = Retention::last(count).reasons(&folders, now);
        if self.flaw == Some(Flaw::NoRetention) {
            reasons[..folders.len().saturating_sub(count)].fill(None);
        }
        let mut doomed = Vec::new();
        for (folder, reason) in folders.iter().zip(reasons) {
            if reason.is_none() && self.claim(&format!("{}/", folder.checkpoint.key), true) {
                // An interrupted prune may have left the delete of the marker pending.
                let mut keys = BTreeSet::from([format!("{}/{METADATA}", folder.checkpoint.key)]);
                keys.extend(folder.files.iter().map(|file| file.key.to_string()));
                doomed.extend(keys);
            }
        }

        let mut rounds = MarkerPlan::by_names(&doomed).delete_rounds(doomed.len());
        if self.flaw == Some(Flaw::PartsBeforeMarker) {
            rounds.reverse();
        }
        for round in rounds {
            for file in &round {
                self.request(|store| store.delete(&doomed[*file])).await;
            }
            self.wait(|store| round.iter().all(|file| !store.tombstones.contains(&doomed[*file]))).await;
        }
    }

    /// Begins to use a folder, unless another actor's use excludes that.
    fn claim(&self, folder: &str, is_exclusive: bool) -> bool {
        let claims = &mut self.store.borrow_mut().claims;
        let is_taken = claims.iter().any(|(_, other, excludes)| other == folder && (is_exclusive || *excludes));
        !is_taken && claims.insert((self.id, folder.to_owned(), is_exclusive))
    }

    async fn request<T>(&self, request: impl FnOnce(&mut Store) -> T) -> T {
        self.wait(|_| true).await;
        request(&mut self.store.borrow_mut())
    }

    /// Yields at least once.
    async fn wait(&self, is_ready: impl Fn(&Store) -> bool) {
        let mut has_yielded = false;
        poll_fn(|_| {
            let may_go_on = mem::replace(&mut has_yielded, true) && is_ready(&self.store.borrow());
            if may_go_on { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
    }
}

impl Drop for Actor<'_> {
    fn drop(&mut self) {
        let mut store = self.store.borrow_mut();
        store.claims.retain(|(id, ..)| *id != self.id);
        store.saving.remove(&self.id);
    }
}

//! The calls about one model's head and keys, which trainers and readers share.

use super::error::WeightsError;
use crate::{
    boxed,
    copiers::Copiers,
    namespace::Namespace,
    session::{Session, control::DIRECTORY},
    shared::WindowMemory,
    types::{Availability, Listed},
};
use bytes::Bytes;
use parking_lot::Mutex;
use quarry_head::{Head, HeadError, Keys, Reports, Trainer, VersionId, VersionInfo, VersionName};
use quarry_proto::{rpc, v1};
use quarry_wire::{grant::Class, units::millis};
use std::{
    collections::BTreeSet,
    sync::{Arc, OnceLock},
    time::Duration,
};
use tokio::time::Instant;

/// One model in a namespace.
#[derive(Debug)]
pub(super) struct Model {
    pub(super) namespace: Namespace,
    pub(super) name: String,
    pub(super) keys: Keys,
    /// What the handle follows instead of the current version.
    pub(super) follows: Option<VersionName>,
    /// The version that a step in `follows` has first named. A later one may have the same step.
    pub(super) pin: OnceLock<VersionId>,
    pub(super) window: Arc<WindowMemory>,
    /// The servers that reported when the last wait for them succeeded. The next one names those that have fallen silent.
    pub(super) known_servers: Mutex<BTreeSet<String>>,
}

/// A head as it was read.
pub(super) struct Seen {
    pub(super) revision: u64,
    pub(super) head: Head,
}

impl TryFrom<v1::Head> for Seen {
    type Error = WeightsError;

    fn try_from(reply: v1::Head) -> Result<Self, WeightsError> {
        Ok(Self { revision: reply.revision, head: Head::decode(&reply.content)? })
    }
}

impl Model {
    pub(super) fn session(&self) -> &Session {
        &self.namespace.shared().session
    }

    pub(super) fn copiers(&self) -> &Copiers {
        &self.namespace.shared().endpoints.copiers
    }

    /// This client as the model's trainer. All its handles are the same one.
    pub(super) fn trainer(&self) -> Trainer {
        let claimed = self.namespace.shared().claimed_models.lock();
        let has_claimed = claimed.contains(&(self.namespace.info().id, self.name.clone()));
        let (halves, _) = self.session().writer.0.as_chunks();
        let claim = halves.iter().fold(0, |claim, half| claim ^ u64::from_le_bytes(*half));
        Trainer { claim, has_claimed }
    }

    pub(super) fn record_claim(&self) {
        self.namespace.shared().claimed_models.lock().insert((self.namespace.info().id, self.name.clone()));
    }

    pub(super) fn not_found(&self, version: Option<VersionId>) -> WeightsError {
        WeightsError::NotFound { model: self.name.clone(), version }
    }

    pub(super) fn refused(&self, error: HeadError) -> WeightsError {
        WeightsError::of_head(&self.name, error)
    }

    /// What the handle's servers report that they follow.
    pub(super) fn follows_text(&self) -> String {
        self.follows.as_ref().map_or_else(String::new, ToString::to_string)
    }

    /// The version that the handle follows. `None` while it may yet come.
    pub(super) fn followed(&self, head: &Head) -> Result<Option<VersionInfo>, WeightsError> {
        let Some(name) = &self.follows else { return Ok(head.current()) };
        let Some(step) = name.pinned_step() else { return Ok(head.find(name).ok()) };
        match head.find(&self.pin.get().map_or_else(|| name.clone(), |id| VersionName::Id(*id))) {
            Ok(version) => Ok(head.version(*self.pin.get_or_init(|| version.id))),
            Err(HeadError::NotFound(_)) if head.current().is_none_or(|current| current.id.step < step) => Ok(None),
            Err(error) => Err(self.refused(error)),
        }
    }

    /// A user who names one version does not mean to change the whole model.
    pub(super) fn check_changeable(&self) -> Result<(), WeightsError> {
        let Some(follows) = &self.follows else { return Ok(()) };
        Err(WeightsError::invalid(format!(
            "this changes the whole model, so name it {:?}, without @{follows}",
            self.name
        )))
    }

    /// A request that only reads the head.
    pub(super) fn watch_request(&self) -> v1::WatchHeadRequest {
        let owner = self.session().writer_bytes.clone();
        v1::WatchHeadRequest {
            namespace: self.namespace.info().id.0,
            name: self.name.clone(),
            owner,
            ..Default::default()
        }
    }

    pub(super) async fn read(&self) -> Result<Seen, WeightsError> {
        self.watch(0, Instant::now()).await
    }

    /// Reads the head once it is not at the revision `known`, or at `until`. It may return earlier.
    #[boxed]
    pub(super) async fn watch(&self, known: u64, until: Instant) -> Result<Seen, WeightsError> {
        let session = self.session();
        let wait: Duration = until.saturating_duration_since(Instant::now()).min(session.options.attempt_timeout / 2);
        let wait_ms = u32::try_from(millis(wait)).unwrap_or(u32::MAX);
        let call = rpc::watch_head(&v1::WatchHeadRequest { known, wait_ms, ..self.watch_request() });
        // A wait outlasts an outage of the meta nodes that ends in time.
        session.control.call_leader(DIRECTORY, call, until.max(session.deadline()? + wait)).await?.try_into()
    }

    /// Swaps the head until `decide` leaves it as it is.
    #[boxed]
    pub(super) async fn change(
        &self,
        decide: &(dyn Fn(&Head) -> Result<Head, HeadError> + Sync),
    ) -> Result<Seen, WeightsError> {
        let deadline = self.session().deadline()?;
        let mut seen = self.read().await?;
        loop {
            let next = decide(&seen.head).map_err(|error| self.refused(error))?;
            if next == seen.head {
                return Ok(seen);
            }
            let request = v1::SwapHeadRequest {
                namespace: self.namespace.info().id.0,
                name: self.name.clone(),
                expected: seen.revision,
                content: Bytes::from(next.encode()),
                // A removal needs the format of the head that it removes.
                write_format: next.write_format().max(seen.head.write_format()),
            };
            seen =
                self.session().control.call_leader(DIRECTORY, rpc::swap_head(&request), deadline).await?.try_into()?;
        }
    }

    pub(super) async fn readers(&self) -> Result<v1::ListReadersReply, WeightsError> {
        let request = v1::ListReadersRequest { namespace: self.namespace.info().id.0, name: self.name.clone() };
        Ok(self
            .session()
            .control
            .call_leader(DIRECTORY, rpc::list_readers(&request), self.session().deadline()?)
            .await?)
    }

    /// There are none until the cluster's upgrade is finished, because an older client could drop their record.
    pub(super) async fn reports(&self) -> Result<Reports, WeightsError> {
        let known = self.readers().await?;
        if !known.has_write_formats {
            return Ok(Reports::default());
        }
        let servers = known.readers.iter().filter(|it| !it.server.is_empty() && it.follows.is_empty());
        let served = servers.map(|it| VersionId { step: it.step, random: it.version }).collect();
        Ok(Reports { served, unsure_up_to: known.unsure_up_to })
    }

    /// All values whose keys begin with `folder`.
    #[boxed]
    pub(super) async fn values_in(&self, folder: &str) -> Result<Vec<Listed>, WeightsError> {
        let mut values = Vec::new();
        let mut after = None;
        loop {
            let page = self.namespace.list(folder, after.as_ref(), usize::MAX).await?;
            values.extend(page.entries);
            after = page.after;
            if after.is_none() {
                return Ok(values);
            }
        }
    }

    /// Whether each value of `version` has a copy, or is in the journal of a node that may return.
    #[boxed]
    pub(super) async fn is_whole(&self, version: &VersionInfo) -> Result<bool, WeightsError> {
        let values = self.values_in(&self.keys.folder(version.attempt())).await?;
        let keys = Vec::from_iter(values.into_iter().map(|it| it.key));
        // A durable value stays listed when it is lost.
        if self.namespace.info().class == Class::Durable {
            for status in self.namespace.status_many(&keys).await {
                if status?.is_none_or(|status| status.availability == Availability::Lost) {
                    return Ok(false);
                }
            }
        }
        Ok(keys.len() >= version.values)
    }
}

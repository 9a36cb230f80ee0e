//! `Weights`, the handle of one model, with the calls that read or wait. `publish.rs` has those of a trainer.

use super::{
    error::WeightsError,
    head::{VersionId, VersionInfo},
    held::HeldVersion,
    keys::Keys,
    model::Model,
    readers::Reporter,
    window::SpareWindows,
};
use crate::{boxed, client::Client, namespace::Namespace, objects::ObjectError, session::control::DIRECTORY};
use quarry_proto::{rpc, v1};
use quarry_wire::grant::Class;
use std::{sync::Arc, time::Duration};
use tokio::time::{Instant, sleep};

/// A wait for readers asks again after a tenth of its time so far, within these bounds.
const POLL_PAUSE_MIN: Duration = Duration::from_millis(10);
pub(super) const POLL_PAUSE_MAX: Duration = Duration::from_millis(250);
/// How often a wait for servers checks that the version still has all its values.
const LOSS_CHECK_PERIOD: Duration = Duration::from_secs(2);

/// The versions of one model. Cloning is cheap.
#[derive(Clone, Debug)]
pub struct Weights {
    pub(super) model: Arc<Model>,
}

/// A server that follows a model.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct ServerInfo {
    /// The name that it has given itself.
    pub name: String,
    /// The version that it serves, if any.
    pub version: Option<VersionId>,
    /// Why it could not switch to a newer version. Empty if it has not failed.
    pub error: String,
}

impl Client {
    /// Opens a model in a namespace of the class `memory` or `durable`. The model need not have a version yet.
    ///
    /// # Errors
    /// [`WeightsError::Invalid`] for an unusable name or another class; otherwise as for [`namespace`](Self::namespace).
    #[boxed]
    pub async fn weights(&self, namespace: &str, model: &str) -> Result<Weights, WeightsError> {
        let name = model.trim_end_matches('/').to_owned();
        let keys = Keys::new(&name)?;
        let namespace = self.namespace_of_weights(namespace).await?;
        Ok(Weights { model: Arc::new(Model { namespace, name, keys, windows: SpareWindows::default() }) })
    }

    /// The names of the models in a namespace, sorted.
    ///
    /// # Errors
    /// As for [`weights`](Self::weights).
    #[boxed]
    pub async fn models(&self, namespace: &str) -> Result<Vec<String>, WeightsError> {
        let session = &self.shared().session;
        let request = v1::ListHeadsRequest { namespace: self.namespace_of_weights(namespace).await?.info().id.0 };
        let reply = session.control.call_leader(DIRECTORY, rpc::list_heads(&request), session.deadline()?).await?;
        Ok(reply.heads.into_iter().map(|head| head.name).collect())
    }

    async fn holds_objects(&self, name: &str) -> Result<bool, WeightsError> {
        match self.trusting_view().object_policy(name).await {
            Ok(policy) => Ok(policy.is_some()),
            Err(ObjectError::Call(error)) => Err(error.into()),
            Err(ObjectError::Namespace(error)) => Err(error.into()),
            Err(error) => Err(WeightsError::invalid(error.to_string())),
        }
    }

    async fn namespace_of_weights(&self, name: &str) -> Result<Namespace, WeightsError> {
        let namespace = self.namespace(name).await?;
        let fault = match namespace.info().class {
            Class::Cache if !namespace.is_memory() => "is a cache, which would evict weights",
            Class::Durable if self.holds_objects(name).await? => "holds objects",
            Class::Cache | Class::Durable => return Ok(namespace),
        };
        Err(WeightsError::invalid(format!("the namespace {name:?} {fault}: use one of the class memory or durable")))
    }
}

impl Weights {
    /// The model's name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.model.name
    }

    /// The kept versions. The current one is last.
    ///
    /// # Errors
    /// A failed call.
    pub async fn versions(&self) -> Result<Vec<VersionInfo>, WeightsError> {
        Ok(self.model.read().await?.head.versions)
    }

    /// Checks that the cluster still has all values of a kept version.
    ///
    /// # Errors
    /// [`WeightsError::Lost`], or [`WeightsError::NotFound`] if it was retired meanwhile.
    #[boxed]
    pub async fn check_whole(&self, version: &VersionInfo) -> Result<(), WeightsError> {
        if self.model.is_whole(version).await? {
            return Ok(());
        }
        self.model.read().await?.head.version(version.id).ok_or_else(|| self.model.not_found(Some(version.id)))?;
        Err(WeightsError::Lost { version: version.id })
    }

    /// Waits until the model has a current version other than `after`, and returns that.
    ///
    /// # Errors
    /// [`WeightsError::Timeout`], or a failed call.
    #[boxed]
    pub async fn watch(&self, after: Option<VersionId>, timeout: Duration) -> Result<VersionInfo, WeightsError> {
        let until = Instant::now() + timeout;
        // No head has this revision, so the first reply comes at once.
        let mut known = u64::MAX;
        loop {
            let seen = self.model.watch(known, until).await?;
            if let Some(current) = seen.head.current().filter(|current| Some(current.id) != after) {
                return Ok(current);
            }
            if Instant::now() >= until {
                let after = after.map_or_else(String::new, |id| format!(" after {id}"));
                return Err(WeightsError::Timeout {
                    what: format!("the model {:?} got no version{after}", self.name()),
                });
            }
            known = seen.revision;
        }
    }

    /// Like [`watch`](Self::watch), and holds the version.
    ///
    /// # Errors
    /// As for [`watch`](Self::watch), and [`WeightsError::Lost`].
    #[boxed]
    pub async fn wait(&self, after: Option<VersionId>, timeout: Duration) -> Result<HeldVersion, WeightsError> {
        let until = Instant::now() + timeout;
        loop {
            let current = self.watch(after, until.saturating_duration_since(Instant::now())).await?;
            if let Some(held) = HeldVersion::open(&self.model, current.id).await? {
                return Ok(held);
            }
        }
    }

    /// Holds a kept version.
    ///
    /// # Errors
    /// [`WeightsError::NotFound`] if it is retired; [`WeightsError::Lost`].
    pub async fn open(&self, id: VersionId) -> Result<HeldVersion, WeightsError> {
        HeldVersion::open(&self.model, id).await?.ok_or_else(|| self.model.not_found(Some(id)))
    }

    /// Enters a server in the list of [`servers`](Self::servers). The role `reader` is enough.
    ///
    /// # Errors
    /// [`WeightsError::Invalid`] unless the name has 1 to 100 bytes, or a failed call.
    #[boxed]
    pub async fn report(&self, server: &str) -> Result<Reporter, WeightsError> {
        Reporter::open(&self.model, server).await
    }

    /// The servers that have reported within 15 s, sorted by name. After a failover, they reappear within a few seconds.
    ///
    /// # Errors
    /// A failed call.
    #[boxed]
    pub async fn servers(&self) -> Result<Vec<ServerInfo>, WeightsError> {
        let describe = |v1::HeadReader { version: random, server: name, step, error }| ServerInfo {
            name,
            version: (random != 0).then_some(VersionId { step, random }),
            error,
        };
        Ok(self.model.readers().await?.readers.into_iter().filter(|it| !it.server.is_empty()).map(describe).collect())
    }

    /// Waits until `count` servers serve `version` or the current one.
    ///
    /// # Errors
    /// [`WeightsError::Lost`] if the current version is lost first. [`WeightsError::Timeout`] names a server that is behind.
    #[boxed]
    pub async fn wait_until_served(
        &self,
        version: Option<VersionId>,
        count: usize,
        timeout: Duration,
    ) -> Result<(), WeightsError> {
        let began = Instant::now();
        let mut checked = began;
        loop {
            let current = self.model.read().await?.head.current().ok_or_else(|| self.model.not_found(None))?;
            let version = version.unwrap_or(current.id);
            let is_served = |server: &ServerInfo| server.version.is_some_and(|id| id == version || id == current.id);
            let (serving, behind): (Vec<_>, Vec<_>) = self.servers().await?.into_iter().partition(is_served);
            if serving.len() >= count {
                return Ok(());
            }
            let is_late = began.elapsed() >= timeout;
            if is_late || checked.elapsed() >= LOSS_CHECK_PERIOD {
                if let Err(lost @ WeightsError::Lost { .. }) = self.check_whole(&current).await {
                    return Err(lost);
                }
                checked = Instant::now();
            }
            if is_late {
                let what = format!("only {} of {count} servers{} served {version}", serving.len(), example(&behind));
                return Err(WeightsError::Timeout { what });
            }
            sleep((began.elapsed() / 10).clamp(POLL_PAUSE_MIN, POLL_PAUSE_MAX)).await;
        }
    }
}

/// Names one of the servers that are behind, for a message. One with an error says the most.
fn example(behind: &[ServerInfo]) -> String {
    match behind.iter().max_by_key(|server| !server.error.is_empty()) {
        Some(ServerInfo { name, error, .. }) if error.is_empty() => format!(", and not {name:?},"),
        Some(ServerInfo { name, error, .. }) => format!(", and not {name:?} ({error}),"),
        None => String::new(),
    }
}

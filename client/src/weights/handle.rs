//! `Weights`, the handle of one model, with the calls that read or wait. `publish.rs` has those of a trainer.

use super::{
    error::WeightsError,
    fleet::{ServerInfo, ServerState, Tally},
    held::HeldVersion,
    model::Model,
    readers::Reporter,
};
use crate::{boxed, client::Client, namespace::Namespace, objects::ObjectError, session::control::DIRECTORY};
use parking_lot::Mutex;
use quarry_head::{Head, HeadError, Keys, VersionId, VersionInfo, VersionName};
use quarry_proto::{rpc, v1};
use quarry_wire::grant::Class;
use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};
use tokio::time::{Instant, sleep};

/// A wait for readers asks again after a tenth of its time so far, within these bounds.
const POLL_PAUSE_MIN: Duration = Duration::from_millis(10);
pub(super) const POLL_PAUSE_MAX: Duration = Duration::from_millis(250);
/// How often a wait for servers checks that the version still has all its values.
const LOSS_CHECK_PERIOD: Duration = Duration::from_secs(2);
/// A longer wait counts as this one, because its end would overflow the clock.
const WAIT_MAX: Duration = Duration::from_hours(10 * 365 * 24);

/// The versions of one model. Cloning is cheap.
#[derive(Clone, Debug)]
pub struct Weights {
    pub(super) model: Arc<Model>,
}

impl Client {
    /// Opens a model in a namespace of the class `memory` or `durable`. The model need not have a version yet.
    ///
    /// The handle *follows* the current version. With `MODEL@TAG` it follows that tag, and with `MODEL@STEP` or `MODEL@ID`
    /// it stays with one version.
    ///
    /// # Errors
    /// [`WeightsError::Invalid`] for an unusable name or another class; otherwise as for [`namespace`](Self::namespace).
    #[boxed]
    pub async fn weights(&self, namespace: &str, model: &str) -> Result<Weights, WeightsError> {
        let model = model.trim_end_matches('/');
        let (name, follows) = match model.split_once('@') {
            Some((name, follows)) => (name.trim_end_matches('/').to_owned(), Some(follows.parse()?)),
            None => (model.to_owned(), None),
        };
        let keys = Keys::new(&name)?;
        let namespace = self.namespace_of_weights(namespace).await?.patient();
        let window = {
            let mut known = self.shared().weights_window.lock();
            let window = known.upgrade().unwrap_or_default();
            *known = Arc::downgrade(&window);
            window
        };
        let model =
            Model { namespace, name, keys, follows, pin: OnceLock::new(), window, known_servers: Mutex::default() };
        Ok(Weights { model: Arc::new(model) })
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

    /// What the handle follows instead of the current version.
    #[must_use]
    pub fn follows(&self) -> Option<&VersionName> {
        self.model.follows.as_ref()
    }

    /// The kept version with this step, ID or tag.
    ///
    /// # Errors
    /// [`WeightsError::NotFound`], [`WeightsError::UnknownName`]; [`WeightsError::Invalid`] if several have the step.
    pub async fn find(&self, name: &VersionName) -> Result<VersionInfo, WeightsError> {
        let head = self.model.read().await?.head;
        head.current().ok_or_else(|| self.model.not_found(None))?;
        head.find(name).map_err(|error| self.model.refused(error))
    }

    /// Holds the version that the handle follows, without a wait for one.
    ///
    /// # Errors
    /// As for [`find`](Self::find), and [`WeightsError::Lost`].
    #[boxed]
    pub async fn open_followed(&self) -> Result<HeldVersion, WeightsError> {
        loop {
            let version = self.followed(&self.model.read().await?.head)?;
            if let Some(held) = HeldVersion::open(&self.model, version.id).await? {
                return Ok(held);
            }
        }
    }

    fn followed(&self, head: &Head) -> Result<VersionInfo, WeightsError> {
        self.model.followed(head)?.ok_or_else(|| match self.follows() {
            Some(name) => self.model.refused(HeadError::NotFound(name.clone())),
            None => self.model.not_found(None),
        })
    }

    /// The kept versions. The current one is last.
    ///
    /// # Errors
    /// A failed call.
    pub async fn versions(&self) -> Result<Vec<VersionInfo>, WeightsError> {
        Ok(self.model.read().await?.head.versions().to_vec())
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

    /// Waits until the handle follows a version other than `after`, and returns that.
    ///
    /// # Errors
    /// [`WeightsError::Timeout`], or a failed call. As for [`find`](Self::find) if the model is past a pinned version.
    #[boxed]
    pub async fn watch(&self, after: Option<VersionId>, timeout: Duration) -> Result<VersionInfo, WeightsError> {
        let until = Instant::now() + timeout.min(WAIT_MAX);
        // No head has this revision, so the first reply comes at once.
        let mut known = u64::MAX;
        loop {
            let seen = self.model.watch(known, until).await?;
            if let Some(current) = self.model.followed(&seen.head)?.filter(|current| Some(current.id) != after) {
                return Ok(current);
            }
            if Instant::now() >= until {
                let after = after.map_or_else(String::new, |id| format!(" after {id}"));
                let name = self.follows().map_or_else(String::new, |name| format!(" @{name}"));
                return Err(WeightsError::Timeout {
                    what: format!("the model {:?} got no version{name}{after} in time", self.name()),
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
        let until = Instant::now() + timeout.min(WAIT_MAX);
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

    /// The servers that have reported within 15 s, sorted by name. Each name appears once. After a failover, they reappear
    /// within a few seconds.
    ///
    /// # Errors
    /// A failed call.
    #[boxed]
    pub async fn servers(&self) -> Result<Vec<ServerInfo>, WeightsError> {
        Ok(ServerInfo::list(self.model.readers().await?.readers))
    }

    /// The last reports of the servers that have fallen silent within ten minutes, and not returned.
    ///
    /// # Errors
    /// A failed call.
    #[boxed]
    pub async fn silent_servers(&self) -> Result<Vec<ServerInfo>, WeightsError> {
        let mut servers = ServerInfo::list(self.model.readers().await?.silent);
        for server in &mut servers {
            server.state = ServerState::Silent;
        }
        Ok(servers)
    }

    /// Waits until `count` servers with different names serve `version` or a later one. The default is the version that the
    /// handle follows at the call. Only servers that follow the same count.
    ///
    /// # Errors
    /// [`WeightsError::Lost`] if the current version is lost first. [`WeightsError::Refused`] as soon as servers refuse it for
    /// good, and fewer than `count` others report. That error and [`WeightsError::Timeout`] name the missing servers.
    #[boxed]
    pub async fn wait_until_served(
        &self,
        mut version: Option<VersionId>,
        count: usize,
        timeout: Duration,
    ) -> Result<(), WeightsError> {
        let model = &self.model;
        let began = Instant::now();
        let mut checked = began;
        let mut known = model.known_servers.lock().clone();
        loop {
            // The head is read last, so no report is about a version that is newer than it.
            let reports = model.readers().await?;
            let head = model.read().await?.head;
            let current = self.followed(&head)?;
            let version = *version.get_or_insert(current.id);
            let mut servers = ServerInfo::list(reports.readers);
            servers.retain(|server| server.follows == model.follows);
            let names = || servers.iter().map(|server| server.name.clone());
            known.extend(names());
            let silent = ServerInfo::list(reports.silent).into_iter().filter(|server| server.follows == model.follows);
            known.extend(silent.map(|server| server.name));
            let tally = Tally::new(&head, version, count, &servers, &known);
            if tally.is_reached() {
                *model.known_servers.lock() = names().collect();
                return Ok(());
            }

            let is_late = began.elapsed() >= timeout;
            // A new leader may not have heard from all servers yet.
            if tally.is_out_of_reach() && (is_late || reports.unsure_up_to == 0) {
                return Err(WeightsError::Refused { version: current.id, servers: tally.missing() });
            }
            if is_late || checked.elapsed() >= LOSS_CHECK_PERIOD {
                if let Err(lost @ WeightsError::Lost { .. }) = self.check_whole(&current).await {
                    return Err(lost);
                }
                checked = Instant::now();
            }
            if is_late {
                let what = format!("only {} served version {version} in time: {}", tally.share(), tally.missing());
                return Err(WeightsError::Timeout { what });
            }
            sleep((began.elapsed() / 10).clamp(POLL_PAUSE_MIN, POLL_PAUSE_MAX)).await;
        }
    }
}

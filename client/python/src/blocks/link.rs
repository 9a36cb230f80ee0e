//! The connection of a block client. An engine starts even if the cluster is down, and connects in the background.

use super::{guard::Guard, lookup::Finder};
use crate::{
    arguments::Connector,
    connection,
    failure::{Exception, Kind},
};
use parking_lot::Mutex;
use quarry_client::{Class, Client, Namespace};
use std::{sync::Arc, time::Duration};
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;

const RECONNECT_PAUSE: Duration = Duration::from_secs(1);
/// Longer than the cluster needs to declare a stalled node dead, so that loads wait for that node only once.
const AVOID_PERIOD: Duration = Duration::from_secs(30);

pub(super) struct Config {
    pub(super) connector: Connector,
    pub(super) namespace: String,
    pub(super) budget: Duration,
    pub(super) lock_ttl: Duration,
}

pub(super) struct Connected {
    pub(super) client: Client,
    pub(super) namespace: Namespace,
    pub(super) guard: Arc<Guard>,
    pub(super) finder: Finder,
}

/// The connection, or why there is none.
type State = Result<Arc<Connected>, Exception>;

pub(super) struct Link {
    state: Arc<Mutex<State>>,
    _reconnect: AbortOnDropHandle<()>,
}

impl Link {
    /// Fails only for errors that waiting cannot cure.
    pub(super) async fn open(config: Config) -> Result<Self, Exception> {
        let state = match connect(&config).await {
            Err(failure) if !failure.retryable => return Err(failure),
            state => Arc::new(Mutex::new(state)),
        };
        let task = AbortOnDropHandle::new(tokio::spawn(reconnect(config, Arc::clone(&state))));
        Ok(Self { state, _reconnect: task })
    }

    pub(super) fn get(&self) -> State {
        self.state.lock().clone()
    }

    /// Refuses new jobs. Once `jobs_ended` completes, releases all locks and closes the client.
    pub(super) async fn close(&self, jobs_ended: impl Future) {
        let closed = Err(Exception::new(Kind::Closed, "the client is closed"));
        let Ok(connected) = std::mem::replace(&mut *self.state.lock(), closed) else { return };
        jobs_ended.await;
        drop(std::mem::take(&mut *connected.finder.locks.lock()));
        connection::close(connected.client.clone()).await;
    }
}

async fn reconnect(config: Config, state: Arc<Mutex<State>>) {
    let is_waiting = |state: &State| state.as_ref().is_err_and(|failure| failure.kind != Kind::Closed);
    while is_waiting(&state.lock()) {
        sleep(RECONNECT_PAUSE).await;
        let attempt = connect(&config).await;
        let mut state = state.lock();
        if is_waiting(&state) {
            *state = attempt;
        }
    }
}

async fn connect(config: &Config) -> State {
    let client = config.connector.connect().await?;
    client.avoid_failed_nodes_for(AVOID_PERIOD);
    let namespace = client.namespace(&config.namespace).await?;
    if namespace.info().class != Class::Cache {
        let message =
            format!("the namespace {:?} is durable and would never evict blocks: use class cache", config.namespace);
        return Err(Exception::new(Kind::Configuration, message));
    }
    let guard = Arc::new(Guard::new(client.clone(), namespace.clone(), config.budget));
    let finder = Finder::new(namespace.clone(), Arc::clone(&guard), config.budget, config.lock_ttl);
    Ok(Arc::new(Connected { client, namespace, guard, finder }))
}

//! The connection of a block client. An engine starts even if the cluster is down, and connects in the background.
//!
//! The client follows its namespace's name. That mixes no data: a key names the same block in any namespace, and all
//! that the client knows of one namespace is in one [`Connected`], which a job keeps to its end.

use super::{
    BlockError, BlockOptions, budget::guard::Guard, index::find::Index, read::lookup::Finder, uses::tracker::Uses,
};
use crate::{CallError, Class, Client, CloseError, Cluster, Locality, Namespace, Tls, with_deadline};
use parking_lot::Mutex;
use std::{mem, path, sync::Arc, time::Duration};
use tokio::{
    sync::watch,
    time::{Instant, error::Elapsed, sleep, timeout_at},
};
use tokio_util::task::AbortOnDropHandle;

/// Slabs and pins that the client cannot release in this time expire in the cluster.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
const RECONNECT_PAUSE: Duration = Duration::from_secs(1);
/// Longer than the cluster needs to declare a stalled node dead, so that loads wait for that node only once.
const AVOID_PERIOD: Duration = Duration::from_secs(30);

pub(super) struct Connected {
    pub(super) client: Client,
    pub(super) index: Arc<Index>,
    pub(super) guard: Arc<Guard>,
    pub(super) uses: Arc<Uses>,
    pub(super) finder: Finder,
    /// Why the namespace seems to be gone, if it does.
    loss: watch::Sender<Option<BlockError>>,
}

/// The connection, or why there is none.
type State = Result<Arc<Connected>, BlockError>;

pub(super) struct Link {
    state: Arc<Mutex<State>>,
    upkeep: AbortOnDropHandle<()>,
}

impl Link {
    /// Fails only for errors that waiting cannot cure.
    pub(super) async fn open(mut cluster: Cluster, options: BlockOptions) -> Result<Self, BlockError> {
        // Each attempt reads the credentials again, and the process may change its working directory meanwhile.
        if let Tls::Credentials(file) = &mut cluster.tls
            && let Ok(absolute) = path::absolute(&*file)
        {
            *file = absolute;
        }

        let state = match connect(&cluster, &options).await {
            Err(error) if !error.is_outage() => return Err(error),
            state => Arc::new(Mutex::new(state)),
        };
        let upkeep = AbortOnDropHandle::new(tokio::spawn(keep_connected(cluster, options, Arc::clone(&state))));
        Ok(Self { state, upkeep })
    }

    pub(super) fn get(&self) -> State {
        self.state.lock().clone()
    }

    /// Refuses new jobs. Once `jobs_ended` completes, releases all locks and closes the client.
    pub(super) async fn close(&self, jobs_ended: impl Future) {
        self.upkeep.abort();
        let Ok(connected) = mem::replace(&mut *self.state.lock(), Err(CallError::Closed.into())) else { return };
        jobs_ended.await;
        let deadline = Instant::now() + CLOSE_TIMEOUT;
        let _: Result<(), Elapsed> = timeout_at(deadline, connected.finder.unlock_all()).await;
        let close = connected.client.clone().close();
        let _: Result<(), CloseError> = with_deadline(deadline, close).await;
    }
}

async fn keep_connected(cluster: Cluster, options: BlockOptions, state: Arc<Mutex<State>>) {
    loop {
        let current = state.lock().clone();
        let next = if let Ok(connected) = current {
            Ok(connected.successor(&options).await)
        } else {
            sleep(RECONNECT_PAUSE).await;
            connect(&cluster, &options).await
        };
        let mut state = state.lock();
        if matches!(*state, Err(BlockError::Call(CallError::Closed))) {
            return;
        }
        *state = next;
    }
}

async fn connect(cluster: &Cluster, options: &BlockOptions) -> State {
    let locality = options.locality.clone().map_or_else(|| Locality::default().or_environment(), Ok)?;
    let builder = Client::builder(cluster.clone()).options(options.client.clone()).locality(locality);
    let builder = builder.congestion_control(options.congestion_control.clone()).avoid_failed_nodes_for(AVOID_PERIOD);
    let client = builder.connect().await?;
    let namespace = open_cache(&client.trusting_view(), &options.namespace).await?;
    Ok(Connected::new(client, namespace, options))
}

async fn open_cache(client: &Client, name: &str) -> Result<Namespace, BlockError> {
    let namespace = client.namespace(name).await?;
    if namespace.info().class == Class::Cache && !namespace.is_memory() {
        Ok(namespace)
    } else {
        Err(BlockError::NotCache { name: name.to_owned() })
    }
}

impl Connected {
    fn new(client: Client, namespace: Namespace, options: &BlockOptions) -> Arc<Self> {
        let guard = Arc::new(Guard::new(client.clone(), namespace.clone(), options.budget));
        let index = Arc::new(Index::new(namespace));
        let uses = Arc::new(Uses::new(Arc::clone(&guard), Arc::clone(&index)));
        let finder = Finder::new(Arc::clone(&index), Arc::clone(&guard), Arc::clone(&uses), options);
        Arc::new(Self { client, index, guard, uses, finder, loss: watch::Sender::new(None) })
    }

    /// Starts the search for a successor if `error` says that the namespace is gone.
    pub(super) fn record_failure(&self, error: &BlockError) {
        if error.is_namespace_gone() && self.loss().is_none() {
            self.loss.send_replace(Some(error.clone()));
        }
    }

    pub(super) fn loss(&self) -> Option<BlockError> {
        self.loss.borrow().clone()
    }

    /// Waits until the namespace is gone and another cache has its name. The client stays, because the engine's buffers
    /// are registered with it.
    async fn successor(&self, options: &BlockOptions) -> Arc<Self> {
        let mut loss = self.loss.subscribe();
        loop {
            drop(loss.wait_for(Option::is_some).await);
            match open_cache(&self.client, &options.namespace).await {
                Ok(namespace) if namespace.info().id != self.index.namespace.info().id => {
                    tracing::info!(name = options.namespace, "the namespace was created again, using the new one");
                    return Self::new(self.client.clone(), namespace, options);
                }
                // A restore has brought it back, or a shard has lagged.
                Ok(_) => drop(self.loss.send_replace(None)),
                Err(error) => drop(self.loss.send_replace(Some(error))),
            }
            sleep(RECONNECT_PAUSE).await;
        }
    }
}

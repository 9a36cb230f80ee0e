//! The connection of a block client. An engine starts even if the cluster is down, and connects in the background.

use super::{BlockError, BlockOptions, guard::Guard, index::Index, lookup::Finder, uses::Uses};
use crate::{CallError, Class, Client, CloseError, Cluster, Locality, Tls, with_deadline};
use parking_lot::Mutex;
use std::{mem, path, sync::Arc, time::Duration};
use tokio::time::{Instant, error::Elapsed, sleep, timeout_at};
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
}

/// The connection, or why there is none.
type State = Result<Arc<Connected>, BlockError>;

pub(super) struct Link {
    state: Arc<Mutex<State>>,
    _reconnect: AbortOnDropHandle<()>,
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
        let task = AbortOnDropHandle::new(tokio::spawn(reconnect(cluster, options, Arc::clone(&state))));
        Ok(Self { state, _reconnect: task })
    }

    pub(super) fn get(&self) -> State {
        self.state.lock().clone()
    }

    /// Refuses new jobs. Once `jobs_ended` completes, releases all locks and closes the client.
    pub(super) async fn close(&self, jobs_ended: impl Future) {
        let Ok(connected) = mem::replace(&mut *self.state.lock(), Err(CallError::Closed.into())) else { return };
        jobs_ended.await;
        let deadline = Instant::now() + CLOSE_TIMEOUT;
        let _: Result<(), Elapsed> = timeout_at(deadline, connected.finder.unlock_all()).await;
        let close = connected.client.clone().close();
        let _: Result<(), CloseError> = with_deadline(deadline, close).await;
    }
}

async fn reconnect(cluster: Cluster, options: BlockOptions, state: Arc<Mutex<State>>) {
    let is_waiting = |state: &State| !matches!(state, Ok(_) | Err(BlockError::Call(CallError::Closed)));
    while is_waiting(&state.lock()) {
        sleep(RECONNECT_PAUSE).await;
        let attempt = connect(&cluster, &options).await;
        let mut state = state.lock();
        if is_waiting(&state) {
            *state = attempt;
        }
    }
}

async fn connect(cluster: &Cluster, options: &BlockOptions) -> State {
    let locality = options.locality.clone().map_or_else(|| Locality::default().or_environment(), Ok)?;
    let builder = Client::builder(cluster.clone()).options(options.client.clone()).locality(locality);
    let builder = builder.congestion_control(options.congestion_control.clone()).avoid_failed_nodes_for(AVOID_PERIOD);
    let client = builder.connect().await?;
    let namespace = client.namespace(&options.namespace).await?;
    if namespace.info().class != Class::Cache {
        return Err(BlockError::NotCache { name: options.namespace.clone() });
    }
    let guard = Arc::new(Guard::new(client.clone(), namespace.clone(), options.budget));
    let index = Arc::new(Index::new(namespace));
    let uses = Arc::new(Uses::new(Arc::clone(&guard), Arc::clone(&index)));
    let finder = Finder::new(Arc::clone(&index), Arc::clone(&guard), Arc::clone(&uses), options);
    Ok(Arc::new(Connected { client, index, guard, uses, finder }))
}

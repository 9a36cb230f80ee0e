//! Builds the client's components and shuts them down.
//!
//! Only public handles (`Client`, `Namespace`, `Objects` and the like) and tasks that end with them hold [`Shared`].
//! Background tasks hold the components that they use, so dropping the last handle starts the shutdown even while
//! tasks are running.

use crate::{
    config::local_path::LocalPath,
    copiers::Copiers,
    endpoints::{
        Endpoints,
        buffers::Buffers,
        monitor,
        provider::LazyProvider,
        rails::{self, Rails, host::LocalRails},
        upkeep,
    },
    limits::resources::Resources,
    read::{Reader, resolve::cache::Cache},
    session::{Session, reports},
    write::Writer,
};
use parking_lot::Mutex;
use quarry_fabric::{FabricError, Pool};
use quarry_wire::ids::NamespaceId;
use std::{
    collections::HashSet,
    sync::{Arc, Weak},
    time::Duration,
};
use tokio::{runtime::Handle, time::Instant};

/// Grace period for background tasks when the client is dropped, or is closed after its overall deadline.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(2);

/// The memory of a client's transfers of weights. It stays while the client has a model open, because new memory is slow
/// to touch and to register.
#[derive(Default, Debug)]
pub(crate) struct WindowMemory(pub(crate) Mutex<Option<Arc<Buffers>>>);

#[derive(Debug)]
pub(crate) struct Shared {
    pub(crate) session: Arc<Session>,
    pub(crate) endpoints: Arc<Endpoints>,
    /// Leased descriptors. Gets fill the cache; puts and deletes invalidate it.
    pub(crate) cache: Arc<Mutex<Cache>>,
    pub(crate) reader: Reader,
    pub(crate) writer: Arc<Writer>,
    pub(crate) objects: Resources,
    /// The models whose trainer this client is or was.
    pub(crate) claimed_models: Mutex<HashSet<(NamespaceId, String)>>,
    /// Owned by the handles of the models.
    pub(crate) weights_window: Mutex<Weak<WindowMemory>>,
    /// Runs the cleanup of handles that are dropped outside a runtime.
    pub(crate) runtime: Handle,
}

impl Shared {
    pub(crate) fn new(
        session: Session,
        local: LocalRails,
        local_path: LocalPath,
        copiers: Copiers,
    ) -> Result<Self, FabricError> {
        let session = Arc::new(session);
        let options = &session.options;
        let pool = || Pool::new(options.window_bytes);
        let write_window = pool()?;
        let read_window = pool()?;
        let values = pool()?;
        let (rails, rail_jobs) = Rails::new(Arc::clone(&session), local);
        let endpoints = Arc::new(Endpoints::new(
            LazyProvider::new(options.provider.clone()),
            rails,
            local_path,
            copiers,
            Arc::clone(&write_window),
            [&read_window, &values].map(Arc::clone),
            &session,
        ));
        tokio::spawn(reports::run(Arc::clone(&session)));
        tokio::spawn(monitor::run(Arc::clone(&session), Arc::clone(&endpoints)));
        tokio::spawn(rails::monitor::run(Arc::clone(&session), Arc::clone(&endpoints), rail_jobs));
        tokio::spawn(upkeep::close_idle(Arc::clone(&session), Arc::clone(&endpoints)));
        let cache = Arc::new(Mutex::new(Cache::new(options.cache_entries)));
        let reader = Reader::new(&session, &endpoints, &cache, read_window, values);
        let writer = Arc::new(Writer::new(&session, &endpoints, &cache, write_window));
        let objects = Resources::new(options.window_bytes);
        let (claimed_models, weights_window) = Default::default();
        Ok(Self {
            session,
            endpoints,
            cache,
            reader,
            writer,
            objects,
            claimed_models,
            weights_window,
            runtime: Handle::current(),
        })
    }

    /// Shuts the client down. Returns how many background tasks did not finish in time.
    pub(crate) async fn close(&self) -> usize {
        let options = &self.session.options;
        let deadline = options.deadline().max(Instant::now() + SHUTDOWN_GRACE.min(options.timeout));
        shut_down(&self.session, &self.endpoints, &self.writer, deadline).await
    }
}

impl Drop for Shared {
    fn drop(&mut self) {
        if self.session.is_closing() {
            return;
        }
        let session = Arc::clone(&self.session);
        let endpoints = Arc::clone(&self.endpoints);
        let writer = Arc::clone(&self.writer);
        self.runtime
            .spawn(async move { shut_down(&session, &endpoints, &writer, Instant::now() + SHUTDOWN_GRACE).await });
    }
}

async fn shut_down(session: &Session, endpoints: &Endpoints, writer: &Writer, deadline: Instant) -> usize {
    // The session closes first: sealing a slab waits for its in-flight writes, which need the endpoints.
    let unfinished = session.close(deadline).await;
    endpoints.close();
    writer.clear_slab_pools();
    unfinished
}

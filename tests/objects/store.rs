//! The origins as a stranger sees them, without Quarry's code.

use crate::{
    proxy::{self, Injection, Proxy, Step, Trap},
    site::PATIENCE,
};
use bytes::Bytes;
use http::Request;
use quarry_client::OriginUrl;
use quarry_origin_emulators::{AZURE_ACCOUNT, AZURE_SAS, Emulator, Environment, Kind};
use quarry_tests::{cluster::fresh_name, eventually};
use std::{
    collections::BTreeSet,
    fs, io,
    path::{Path, PathBuf},
    sync::{Arc, RwLock, Weak},
    time::Duration,
};
use tokio::{sync::Mutex, task::spawn_blocking};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Backend {
    Azure,
    S3,
    Folder,
}

impl Backend {
    pub(crate) const ALL: [Self; 3] = [Self::Folder, Self::Azure, Self::S3];
    pub(crate) const CLOUDS: [Self; 2] = [Self::Azure, Self::S3];
}

/// An emulator with a proxy in front of it.
pub(crate) struct Cloud {
    pub(crate) backend: Backend,
    /// What a data node needs to reach the emulator.
    pub(crate) environment: Environment,
    proxy: Proxy,
    emulator: RwLock<Emulator>,
}

impl Cloud {
    /// The emulator that the running tests share. Each has its own containers.
    pub(crate) async fn shared(backend: Backend) -> Arc<Self> {
        static SHARED: [Mutex<Weak<Cloud>>; 2] = [const { Mutex::const_new(Weak::new()) }; 2];
        let mut shared = SHARED[backend as usize].lock().await;
        if let Some(cloud) = shared.upgrade() {
            return cloud;
        }
        let cloud = Arc::new(Self::start(backend).await);
        *shared = Arc::downgrade(&cloud);
        cloud
    }

    pub(crate) async fn start(backend: Backend) -> Self {
        let kind = if backend == Backend::Azure { Kind::Azurite } else { Kind::Moto };
        let emulator = spawn_blocking(move || Emulator::start(kind)).await.unwrap();
        let proxy = Proxy::start(emulator.address());
        Self { backend, environment: emulator.environment_via(proxy.address()), proxy, emulator: RwLock::new(emulator) }
    }

    /// Starts an emulator that refuses the credentials in its `environment`.
    pub(crate) async fn refusing(backend: Backend) -> Arc<Self> {
        let mut cloud = Self::start(backend).await;
        cloud.environment = cloud.emulator.get_mut().unwrap().refuse_credentials();
        Arc::new(cloud)
    }

    pub(crate) fn url(&self, container: &str) -> OriginUrl {
        self.emulator.read().unwrap().url(container).parse().unwrap()
    }

    /// Kills the emulator with SIGKILL, and starts it again.
    pub(crate) async fn crash(self: &Arc<Self>) {
        let cloud = Arc::clone(self);
        spawn_blocking(move || cloud.emulator.write().unwrap().restart()).await.unwrap();
    }
}

/// One container.
#[derive(Clone)]
pub(crate) struct Store {
    pub(crate) backend: Backend,
    container: String,
    place: Place,
}

#[derive(Clone)]
enum Place {
    Folder(PathBuf),
    Cloud(Arc<Cloud>),
}

impl Store {
    pub(crate) fn in_folder(root: &Path) -> Self {
        let container = fresh_name("test");
        Self { backend: Backend::Folder, place: Place::Folder(root.join(&container)), container }
    }

    pub(crate) async fn in_cloud(cloud: &Arc<Cloud>) -> Self {
        let (container, place) = (fresh_name("test"), Place::Cloud(Arc::clone(cloud)));
        let store = Self { backend: cloud.backend, container, place };
        store.create_container().await;
        store
    }

    pub(crate) fn url(&self) -> OriginUrl {
        match &self.place {
            Place::Folder(_) => format!("folder://{}", self.container).parse().unwrap(),
            Place::Cloud(cloud) => cloud.url(&self.container),
        }
    }

    /// Creates or replaces a foreign object.
    pub(crate) async fn put(&self, key: &str, bytes: impl Into<Bytes>) {
        let bytes = bytes.into();
        let Place::Folder(folder) = &self.place else {
            return self.call(key, move |emulator, container, key| emulator.put(container, key, &bytes)).await;
        };
        let (path, temporary) = (folder.join(key), folder.with_extension("new"));
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&temporary, bytes).unwrap();
        fs::rename(temporary, path).unwrap();
    }

    pub(crate) async fn get(&self, key: &str) -> Option<Bytes> {
        let Place::Folder(folder) = &self.place else {
            return self.call(key, Emulator::get).await.map(Bytes::from);
        };
        match fs::read(folder.join(key)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            read => Some(read.unwrap().into()),
        }
    }

    pub(crate) async fn remove(&self, key: &str) {
        match &self.place {
            Place::Folder(folder) => fs::remove_file(folder.join(key)).unwrap(),
            Place::Cloud(_) => self.call(key, Emulator::delete).await,
        }
    }

    pub(crate) async fn create_container(&self) {
        self.send_to_container("PUT").await;
    }

    /// On S3 the bucket must be empty.
    pub(crate) async fn remove_container(&self) {
        self.send_to_container("DELETE").await;
    }

    /// Makes the proxy answer every request for this container with a 503, or stop doing so.
    pub(crate) fn set_down(&self, is_down: bool) {
        self.cloud().proxy.set_down(&self.container, is_down);
    }

    pub(crate) fn inject(&self, injection: Injection) {
        self.cloud().proxy.inject(&self.container, injection);
    }

    /// Returns the kinds of request that have failed.
    pub(crate) fn end_injection(&self) -> BTreeSet<Step> {
        self.cloud().proxy.end_injection(&self.container)
    }

    /// Delays every request, like a distant cloud.
    pub(crate) fn add_latency(&self, latency: Duration) {
        self.cloud().proxy.add_latency(&self.container, latency);
    }

    /// Makes every later commit replace an existing object.
    pub(crate) fn ignore_conditions(&self) {
        self.cloud().proxy.ignore_conditions(&self.container);
    }

    /// Holds the next request of this kind for `key`.
    pub(crate) fn trap(&self, step: Step, key: &str) -> Trap {
        self.cloud().proxy.trap(step, format!("/{}/{key}", self.container))
    }

    /// The number of the data nodes' requests of this kind for `key`.
    pub(crate) fn count(&self, step: Step, key: &str) -> usize {
        self.cloud().proxy.count(step, &format!("/{}/{key}", self.container))
    }

    /// The names with this `prefix` that have had a request of this kind.
    pub(crate) fn names(&self, step: Step, prefix: &str) -> Vec<String> {
        let (container, paths) = (format!("/{}/", self.container), self.cloud().proxy.paths(step));
        let names = paths.iter().filter_map(|path| Some(path.split_once(&container)?.1));
        names.filter(|name| name.starts_with(prefix)).map(str::to_owned).collect()
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        let Place::Folder(folder) = &self.place else { panic!("a cloud has no files") };
        folder.join(name)
    }

    fn cloud(&self) -> &Arc<Cloud> {
        let Place::Cloud(cloud) = &self.place else { panic!("a folder has no emulator") };
        cloud
    }

    async fn call<T: Send + 'static>(
        &self,
        key: &str,
        call: impl FnOnce(&Emulator, &str, &str) -> T + Send + 'static,
    ) -> T {
        let (cloud, container, key) = (Arc::clone(self.cloud()), self.container.clone(), key.to_owned());
        spawn_blocking(move || call(&cloud.emulator.read().unwrap(), &container, &key)).await.unwrap()
    }

    async fn send_to_container(&self, method: &str) {
        let (address, container) = (self.cloud().emulator.read().unwrap().address(), &self.container);
        let target = match self.backend {
            Backend::Azure => format!("/{AZURE_ACCOUNT}/{container}?restype=container&{AZURE_SAS}"),
            _ => format!("/{container}"),
        };
        let request = Request::builder().method(method).uri(target).header("host", address.to_string());
        let request = request.header("content-length", 0).body(Bytes::new()).unwrap();
        // A bucket is not empty while the check of its conditional writes runs.
        let send =
            async || Some(proxy::forward(address, request.clone()).await.unwrap()).filter(|it| it.status() != 409);
        let response = eventually(PATIENCE, "the container is not in use", send).await;
        assert!(response.status().is_success() || method == "DELETE" && response.status() == 404, "{response:?}");
    }
}

//! The switch `QUARRY_TEST_LIMITED`, under which the suites' clients are writers that are limited to namespaces.
//!
//! A client often connects before its test names a namespace. Under the switch, the fresh names of a thread therefore
//! count up, and a client's credentials list those around the current one. A limited client cannot be an administrator,
//! so the functions here manage its namespaces through another client.

use crate::{
    seed,
    wait::{TIMEOUT, patiently},
};
use quarry_client::{
    Client, Clock as _, Cluster, Namespace, NamespaceError, NamespaceSpec, ObjectError, Objects, ObjectsSpec, Options,
    SystemClock,
};
use quarry_keys::{
    credentials::{self, Validity},
    identity::Root,
};
use quarry_local::LocalCluster;
use quarry_trust::{Identity, identity::NAMESPACES_MAX};
use quarry_wire::{certificate::Role, ids::WriterId};
use std::{cell::Cell, collections::BTreeMap, path::PathBuf, sync::Mutex, time::Duration};

/// How many of a client's names may have been given out before it connects.
const EARLIER_NAMES: usize = 12;
const VALID_FOR: Duration = Duration::from_secs(24 * 60 * 60);

thread_local! {
    static NAME_PREFIX: u64 = seed::random();
    static NEXT_NAME: Cell<usize> = const { Cell::new(0) };
}
/// The cluster file of each limited client. It names an administrator's credentials.
static CLUSTER_FILES: Mutex<BTreeMap<WriterId, PathBuf>> = Mutex::new(BTreeMap::new());

/// Whether the switch is on.
#[must_use]
pub fn is_on() -> bool {
    std::env::var_os("QUARRY_TEST_LIMITED").is_some()
}

pub(crate) fn next_name() -> String {
    name(NEXT_NAME.replace(NEXT_NAME.get() + 1))
}

fn name(number: usize) -> String {
    NAME_PREFIX.with(|prefix| format!("test-{prefix:016x}-{number}"))
}

/// Like [`cluster_for`], for the recent and the next fresh names of this thread.
pub(crate) fn cluster_of(local: &LocalCluster) -> Cluster {
    let names: Vec<String> = (NEXT_NAME.get().saturating_sub(EARLIER_NAMES)..).take(NAMESPACES_MAX).map(name).collect();
    cluster_for(local, &names)
}

/// The cluster file of `local`. Under the switch, it names credentials that are limited to `names`, unless the cluster
/// has no TLS.
///
/// # Panics
/// If a file of the cluster cannot be read, or the credentials cannot be written.
#[must_use]
pub fn cluster_for(local: &LocalCluster, names: &[impl AsRef<str>]) -> Cluster {
    if applies_to(local) {
        return limited_to(local, names);
    }
    Cluster::from_file(local.cluster_file()).expect("the cluster file is valid")
}

/// Like [`cluster_for`] under the switch.
///
/// # Panics
/// As for [`cluster_for`].
#[must_use]
pub fn limited_to(local: &LocalCluster, names: &[impl AsRef<str>]) -> Cluster {
    with_identity(local, Role::Writer, |identity| identity.limited_to(names).expect("the names are valid"))
}

/// The cluster file of `local`, with credentials that have only `role`.
///
/// # Panics
/// As for [`cluster_for`].
#[must_use]
pub fn with_role(local: &LocalCluster, role: Role) -> Cluster {
    with_identity(local, role, |identity| identity)
}

fn with_identity(local: &LocalCluster, role: Role, limit: impl FnOnce(Identity) -> Identity) -> Cluster {
    let cluster = Cluster::from_file(local.cluster_file()).expect("the cluster file is valid");
    let root = Root::read(&local.dir().join("root.key")).expect("a local cluster keeps its root key");
    let identity = limit(Identity::client(root.cluster, &[role], "limited").expect("a client may have the role"));
    let path = local.dir().join(format!("limited-{:016x}.pem", seed::random()));
    let validity = Validity::lasting(SystemClock.wall_ms(), VALID_FOR);
    credentials::write(&path, &root, &identity, &[], validity).expect("the cluster's folder is writable");
    cluster.with_credentials(path)
}

fn applies_to(local: &LocalCluster) -> bool {
    is_on() && local.trust().identity().is_some()
}

/// Lets [`admin`] find the cluster of a client that has connected to [`cluster_of`].
pub(crate) fn register(client: &Client, local: &LocalCluster) {
    if applies_to(local) {
        CLUSTER_FILES.lock().expect("no holder panics").insert(client.writer(), local.cluster_file());
    }
}

/// An administrator of the cluster of `client`: the client itself, unless it is limited.
///
/// # Panics
/// If it cannot connect.
pub async fn admin(client: &Client) -> Client {
    let file = CLUSTER_FILES.lock().expect("no holder panics").get(&client.writer()).cloned();
    let Some(file) = file else { return client.clone() };
    let cluster = Cluster::from_file(file).expect("the cluster file is valid");
    let options = Options { timeout: TIMEOUT, ..Options::default() };
    Box::pin(patiently(Client::connect(cluster, options))).await.expect("the cluster is reachable")
}

/// Like [`Client::create_namespace`], also for a limited client.
///
/// # Errors
/// Those of the creation.
pub async fn create_namespace(client: &Client, spec: NamespaceSpec) -> Result<Namespace, NamespaceError> {
    let created = admin(client).await.create_namespace(spec).await?;
    if is_on() { Box::pin(patiently(client.namespace(&created.info().name))).await } else { Ok(created) }
}

/// Like [`Client::create_objects`], also for a limited client.
///
/// # Errors
/// Those of the creation.
pub async fn create_objects(client: &Client, spec: ObjectsSpec) -> Result<Objects, ObjectError> {
    let created = admin(client).await.create_objects(spec).await?;
    if is_on() { Box::pin(patiently(client.objects(&created.info().name))).await } else { Ok(created) }
}

//! The gateway of `quarry up --gateway`. It runs in that command's process, with the cluster's admin credentials.

use super::access_keys;
use quarry_client::{Client, Cluster, Options};
use quarry_daemon::descriptors;
use quarry_gateway::{Gateway, Rights, Role, Settings, SocketSettings};
use quarry_local::LocalCluster;
use quarry_tools_common::{exit::Failure, output::shell_word};
use serde_json::{Value, json};
use std::{net::Ipv4Addr, path::PathBuf, time::Duration};
use tokio::{sync::oneshot, task::JoinHandle};

const KEY_NAME: &str = "up";
const STEP_TIMEOUT: Duration = Duration::from_secs(30);
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) struct LocalGateway {
    endpoint: String,
    socket: PathBuf,
    access_key: String,
    secret_key: String,
    stop: oneshot::Sender<()>,
    task: JoinHandle<()>,
}

impl LocalGateway {
    /// The access key stays the same across restarts.
    pub(super) async fn start(cluster: &LocalCluster, port: u16) -> Result<Self, Failure> {
        descriptors::raise();
        let keys = cluster.dir().join("access-keys.toml");
        let socket = cluster.dir().join("gateway.sock");
        let (access_key, key) =
            match access_keys::read_or_empty(&keys)?.keys.into_iter().find(|(_, key)| key.name == KEY_NAME) {
                Some(found) => found,
                None => access_keys::create(&keys, KEY_NAME.to_owned(), Role::Admin, Vec::new())?,
            };
        let rights = Rights { role: Role::Admin, namespaces: None };
        let settings = Settings {
            keys: Some(keys),
            socket: Some(SocketSettings { path: socket.clone(), mode: 0o600, rights }),
            bucket_origin: Some("folder://".to_owned()),
            bucket_copies: if cluster.data_nodes().len() > 1 { 2 } else { 1 },
            ..Settings::new((Ipv4Addr::LOCALHOST, port).into())
        };
        let options = Options { timeout: STEP_TIMEOUT, ..Options::default() };
        let client = Client::connect(Cluster::from_file(cluster.cluster_file())?, options).await?;
        let gateway = Gateway::bind(client.clone(), &settings).await.map_err(Failure::error)?;
        let endpoint = gateway.endpoint();
        let (stop, stopped) = oneshot::channel();
        let task = tokio::spawn(async move {
            gateway.serve(async { stopped.await.unwrap_or(()) }, STOP_TIMEOUT).await;
            // The cluster stops next, so it does not matter what the client leaves open.
            drop(tokio::time::timeout(STOP_TIMEOUT, client.close()).await);
        });
        Ok(Self { endpoint, socket, access_key, secret_key: key.secret, stop, task })
    }

    pub(super) fn text(&self) -> String {
        let Self { endpoint, socket, access_key, secret_key, .. } = self;
        format!(
            "For S3 clients:\n\n  export AWS_ENDPOINT_URL={endpoint} AWS_DEFAULT_REGION=us-east-1\n  \
             export AWS_ACCESS_KEY_ID={access_key} AWS_SECRET_ACCESS_KEY={secret_key}\n  \
             export QUARRY_GATEWAY_SOCKET={}\n",
            shell_word(socket)
        )
    }

    pub(super) fn json(&self) -> Value {
        let Self { endpoint, socket, access_key, secret_key, .. } = self;
        json!({ "endpoint": endpoint, "socket": socket, "access_key": access_key, "secret_key": secret_key })
    }

    pub(super) async fn stop(self) {
        drop(self.stop);
        drop(self.task.await);
    }
}

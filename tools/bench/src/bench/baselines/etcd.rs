//! A local three-member etcd cluster for comparison, on the same disk as Quarry's meta nodes.
//!
//! The members use etcd's defaults with Quarry's heartbeat and election timeouts. Each caller has its own gRPC
//! connection to the leader. TLS is off, which favours etcd.

mod messages;

use crate::bench::{
    baselines::child::{ServerProcess, free_ports},
    error::BenchError,
    suites::meta::{HarnessError, probe::Usage},
};
use bytes::Bytes;
use messages::{Operation, Put, PutReply, Status, StatusReply, Txn, TxnReply};
use std::{
    fs::{self, File},
    io,
    path::Path,
    process::Stdio,
    sync::atomic::{AtomicU32, Ordering},
    time::Duration,
};
use tokio::time::Instant;
use tonic::{
    Request,
    client::Grpc,
    codegen::http::uri::PathAndQuery,
    transport::{Channel, Endpoint},
};
use tonic_prost::ProstCodec;

/// Timeout for the first leader election.
const READY_TIMEOUT: Duration = Duration::from_secs(30);
const CALL_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const MEMBERS: usize = 3;

/// A running etcd cluster, killed on drop.
#[derive(Debug)]
pub(in crate::bench) struct Etcd {
    members: Vec<ServerProcess>,
    /// The leader's client URL.
    leader: String,
    version: String,
    /// The number of callers created so far.
    callers: AtomicU32,
}

impl Etcd {
    /// Starts the members with their data under `dir`.
    ///
    /// # Errors
    /// [`BenchError::Etcd`] if etcd is not installed or elects no leader.
    pub(in crate::bench) async fn start(dir: &Path) -> Result<Self, BenchError> {
        let dir = dir.join("etcd");
        fs::create_dir_all(&dir).map_err(|source| BenchError::Folder { path: dir.clone(), source })?;
        let ports = free_ports(2 * MEMBERS).map_err(BenchError::io("ports for etcd"))?;
        let (clients, peers) = ports.split_at(MEMBERS);
        let url = |address| format!("http://{address}");
        let names: Vec<String> = (1..=MEMBERS).map(|number| format!("member-{number}")).collect();
        let initial_cluster: Vec<String> =
            names.iter().zip(peers).map(|(name, peer)| format!("{name}={}", url(peer))).collect();
        let initial_cluster = initial_cluster.join(",");
        let mut members = Vec::with_capacity(MEMBERS);
        for (name, (client, peer)) in names.iter().zip(clients.iter().zip(peers)) {
            let client = url(client);
            let peer = url(peer);
            let data = dir.join(name);
            let log = dir.join(format!("{name}.log"));
            let output = File::create(&log).map_err(|source| BenchError::Folder { path: log, source })?;
            let data = data.to_string_lossy();
            let options = [
                ("--name", name.as_str()),
                ("--data-dir", &*data),
                ("--listen-client-urls", &*client),
                ("--advertise-client-urls", &*client),
                ("--listen-peer-urls", &*peer),
                ("--initial-advertise-peer-urls", &*peer),
                ("--initial-cluster", &*initial_cluster),
                ("--initial-cluster-state", "new"),
                ("--heartbeat-interval", "200"),
                ("--election-timeout", "1200"),
                ("--logger", "zap"),
                ("--log-outputs", "stdout"),
            ];
            let arguments = options.into_iter().flat_map(|(option, value)| [option, value]);
            members.push(
                ServerProcess::start("etcd", arguments, Stdio::from(output)).map_err(BenchError::io("setpriv etcd"))?,
            );
        }
        let mut etcd = Self { members, leader: String::new(), version: String::new(), callers: AtomicU32::new(0) };
        let until = Instant::now() + READY_TIMEOUT;
        loop {
            for client in clients {
                let address = url(client);
                let Ok(reply) = status(&address).await else { continue };
                if reply.header.is_some_and(|it| it.member_id == reply.leader) {
                    (etcd.leader, etcd.version) = (address, reply.version);
                    return Ok(etcd);
                }
            }
            etcd.check_running()?;
            if Instant::now() >= until {
                return Err(unexpected("a leader of three members", format!("none within {READY_TIMEOUT:?}")));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    fn check_running(&mut self) -> Result<(), BenchError> {
        for member in &mut self.members {
            if let Some(status) = member.exit_status().map_err(BenchError::io("etcd"))? {
                let found = format!("an exited member ({status}); `apt install etcd-server` installs it");
                return Err(unexpected("three running members", found));
            }
        }
        Ok(())
    }

    pub(in crate::bench) fn version(&self) -> &str {
        &self.version
    }

    /// Connects a new caller that writes keys and values of the given sizes.
    pub(in crate::bench) async fn caller(&self, key_bytes: usize, value_bytes: usize) -> Result<Client, HarnessError> {
        let channel = connect(&self.leader).await?;
        let number = self.callers.fetch_add(1, Ordering::Relaxed);
        Ok(Client { grpc: Grpc::new(channel), number, count: 0, key_bytes, value: vec![7; value_bytes].into() })
    }

    /// The total resource usage of all members so far.
    pub(in crate::bench) fn usage(&self) -> Result<Usage, BenchError> {
        self.members.iter().try_fold(Usage::default(), |sum, member| Ok(sum.plus(Usage::of_process(member.pid())?)))
    }
}

fn unexpected(expected: impl Into<String>, found: impl Into<String>) -> BenchError {
    BenchError::Etcd { expected: expected.into(), found: found.into() }
}

async fn connect(address: &str) -> Result<Channel, HarnessError> {
    let connect_error = |source| HarnessError::Connect { address: address.to_owned(), source };
    let endpoint = Endpoint::from_shared(address.to_owned()).map_err(connect_error)?;
    endpoint.connect_timeout(CALL_TIMEOUT).timeout(CALL_TIMEOUT).connect().await.map_err(connect_error)
}

async fn status(address: &str) -> Result<StatusReply, HarnessError> {
    let mut grpc = Grpc::new(connect(address).await?);
    call(&mut grpc, "/etcdserverpb.Maintenance/Status", Status {}).await
}

async fn call<M, R>(grpc: &mut Grpc<Channel>, path: &'static str, message: M) -> Result<R, HarnessError>
where
    M: prost::Message + Send + Sync + 'static,
    R: prost::Message + Default + Send + Sync + 'static,
{
    let connect_error = |source| HarnessError::Connect { address: "etcd".to_owned(), source };
    grpc.ready().await.map_err(connect_error)?;
    let codec = ProstCodec::<M, R>::default();
    let reply = grpc.unary(Request::new(message), PathAndQuery::from_static(path), codec).await;
    Ok(reply.map_err(HarnessError::call(path))?.into_inner())
}

/// A sequential caller. Every put uses a new key.
pub(in crate::bench) struct Client {
    grpc: Grpc<Channel>,
    number: u32,
    /// The number of keys generated so far.
    count: u64,
    key_bytes: usize,
    value: Bytes,
}

impl Client {
    fn next(&mut self) -> Put {
        self.count += 1;
        // The caller's number and the hyphen take nine bytes.
        let width = self.key_bytes - 9;
        let key = format!("{:08x}-{:0width$x}", self.number, self.count);
        Put { key: key.into(), value: self.value.clone() }
    }

    pub(in crate::bench) async fn put(&mut self) -> Result<(), HarnessError> {
        let put = self.next();
        let reply: PutReply = call(&mut self.grpc, "/etcdserverpb.KV/Put", put).await?;
        let revision = reply.header.map_or(0, |header| header.revision);
        if revision > 0 { Ok(()) } else { Err(HarnessError::unexpected("revision of a put", "above 0", revision)) }
    }

    /// Writes `count` keys in one transaction.
    pub(in crate::bench) async fn put_many(&mut self, count: usize) -> Result<(), HarnessError> {
        let success = (0..count).map(|_| Operation { put: Some(self.next()) }).collect();
        let reply: TxnReply = call(&mut self.grpc, "/etcdserverpb.KV/Txn", Txn { success }).await?;
        let done = reply.responses.iter().filter(|it| it.put.is_some()).count();
        if reply.succeeded && done == count {
            return Ok(());
        }
        Err(HarnessError::unexpected("puts of a transaction", count, done))
    }
}

/// Fails if etcd is not installed.
pub(in crate::bench) fn check_installed() -> Result<(), BenchError> {
    match std::process::Command::new("etcd").arg("--version").output() {
        Ok(_) => Ok(()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            Err(unexpected("etcd to compare with", "none: `apt install etcd-server` installs it"))
        }
        Err(error) => Err(BenchError::io("etcd")(error)),
    }
}

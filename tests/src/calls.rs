//! Direct gRPC calls that bypass the client library. Each call opens a connection and returns refusals as values.

use crate::wait::TIMEOUT;
use bytes::Bytes;
use quarry_proto::{protocol::Announce, refusal::Refusal, v1};
use quarry_trust::{Expect, Trust};
use quarry_wire::limits::MESSAGE_BYTES_MAX;
use std::{collections::BTreeMap, future::Future, sync::Mutex, time::Duration};
use tokio::time::{Instant, sleep};
use tonic::{
    Response, Status,
    service::interceptor::InterceptedService,
    transport::{Channel, Endpoint},
};

/// Timeout of one call.
pub const CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// Why a call failed.
#[derive(Clone, Debug)]
pub enum CallFailure {
    /// The server refused.
    Refused(Refusal),
    /// The network or the process failed.
    Fault(Status),
}

/// The result of a call.
pub type CallResult<T> = Result<T, CallFailure>;
/// A connection that announces its protocol version.
pub type Connection = InterceptedService<Channel, Announce>;

impl From<Status> for CallFailure {
    fn from(status: Status) -> Self {
        Refusal::from_status(&status).map_or(Self::Fault(status), Self::Refused)
    }
}

/// Unwraps the refusal of a call.
///
/// # Panics
/// If the call succeeded or failed in another way.
#[track_caller]
pub fn refusal<T: std::fmt::Debug>(result: CallResult<T>) -> Refusal {
    match result {
        Err(CallFailure::Refused(refusal)) => refusal,
        other => panic!("a refusal was expected, found {other:?}"),
    }
}

/// Registers the credentials that this module uses for `addresses`.
///
/// # Panics
/// If the lock is poisoned.
pub fn register_trust<A: Into<String>>(addresses: impl IntoIterator<Item = A>, trust: &Trust) {
    let mut known = TRUST_BY_ADDRESS.lock().expect("the lock is not poisoned");
    known.extend(addresses.into_iter().map(|address| (address.into(), trust.clone())));
}
static TRUST_BY_ADDRESS: Mutex<BTreeMap<String, Trust>> = Mutex::new(BTreeMap::new());

/// Opens a channel that sends no protocol version. It uses the registered credentials, or plaintext if there are none.
///
/// # Errors
/// If the connection fails.
///
/// # Panics
/// If the lock is poisoned.
pub async fn channel(address: &str) -> CallResult<Channel> {
    channel_within(address, CALL_TIMEOUT).await
}

/// Like [`channel`], with another `timeout` for each call. The server does not learn it.
///
/// # Errors
/// If the connection fails.
///
/// # Panics
/// If the lock is poisoned.
pub async fn channel_within(address: &str, timeout: Duration) -> CallResult<Channel> {
    let known = TRUST_BY_ADDRESS.lock().expect("the lock is not poisoned").get(address).cloned();
    open_channel(&known.unwrap_or_else(Trust::off), address, timeout).await
}

/// Like [`channel`], with the credentials in `trust`.
///
/// # Errors
/// If the connection or the TLS handshake fails.
///
/// # Panics
/// If `address` is not host:port.
pub async fn channel_as(trust: &Trust, address: &str) -> CallResult<Channel> {
    open_channel(trust, address, CALL_TIMEOUT).await
}

async fn open_channel(trust: &Trust, address: &str, timeout: Duration) -> CallResult<Channel> {
    let endpoint = Endpoint::from_shared(format!("http://{address}")).expect("addresses of a cluster are host:port");
    let endpoint = endpoint.connect_timeout(timeout).timeout(timeout);
    let connected = endpoint.connect_with_connector(trust.connector(Expect::ANY)).await;
    connected.map_err(|error| {
        let mut deepest: &dyn std::error::Error = &error;
        while let Some(source) = deepest.source() {
            deepest = source;
        }
        trust.explain(address, Status::unavailable(deepest.to_string())).into()
    })
}

/// Connects to `address` with the credentials in `trust`.
///
/// # Errors
/// As [`channel_as`].
pub async fn connect_as(trust: &Trust, address: &str) -> CallResult<Connection> {
    Ok(InterceptedService::new(channel_as(trust, address).await?, Announce))
}

/// Connects to `address` with the registered credentials.
///
/// # Errors
/// If the connection fails.
pub async fn connect(address: &str) -> CallResult<Connection> {
    Ok(InterceptedService::new(channel(address).await?, Announce))
}

/// The Control service at `address`.
///
/// # Errors
/// If the connection fails.
pub async fn control(address: &str) -> CallResult<v1::control_client::ControlClient<Connection>> {
    Ok(control_client(connect(address).await?))
}

fn control_client(connection: Connection) -> v1::control_client::ControlClient<Connection> {
    v1::control_client::ControlClient::new(connection).max_decoding_message_size(MESSAGE_BYTES_MAX)
}

/// Requests a slab without options from a meta node.
///
/// # Errors
/// If the call fails.
pub async fn grant(connection: Connection, request: v1::GrantRequest) -> CallResult<v1::GrantReply> {
    let request = v1::GrantWithRequest { grant: Some(request), ..Default::default() };
    reply(v1::durability_client::DurabilityClient::new(connection).grant_with(request)).await
}

/// The DataNode service at `address`.
///
/// # Errors
/// If the connection fails.
pub async fn data_node(address: &str) -> CallResult<v1::data_node_client::DataNodeClient<Connection>> {
    let client = v1::data_node_client::DataNodeClient::new(connect(address).await?);
    Ok(client.max_decoding_message_size(MESSAGE_BYTES_MAX))
}

/// Returns the status of the meta node at `address`.
///
/// # Errors
/// If the call fails.
pub async fn status(address: &str) -> CallResult<v1::StatusReply> {
    let mut admin = v1::admin_client::AdminClient::new(connect(address).await?);
    reply(admin.status(v1::StatusRequest {})).await
}

/// Returns the state hashes of the meta node at `address`.
///
/// # Errors
/// If the call fails.
pub async fn state_hash(address: &str) -> CallResult<v1::StateHashReply> {
    let mut admin = v1::admin_client::AdminClient::new(connect(address).await?);
    reply(admin.state_hash(v1::StateHashRequest::default())).await
}

/// Returns the status of the data node at `address`.
///
/// # Errors
/// If the call fails.
pub async fn node_status(address: &str) -> CallResult<v1::NodeStatusReply> {
    reply(data_node(address).await?.node_status(v1::NodeStatusRequest {})).await
}

/// Returns the cluster description from the meta node at `address`.
///
/// # Errors
/// If the call fails.
pub async fn describe(address: &str) -> CallResult<v1::DescribeReply> {
    reply(control(address).await?.describe(v1::DescribeRequest { seen: None })).await
}

/// Waits for a reply.
///
/// # Errors
/// If the server refuses the call or the transport fails.
pub async fn reply<T>(call: impl Future<Output = Result<Response<T>, Status>>) -> CallResult<T> {
    Ok(call.await?.into_inner())
}

/// Tries the meta nodes in turn, retrying on transport errors, `NotLeader`, `NotReady` and `Indeterminate`.
///
/// # Errors
/// Any other refusal, or the last error at the deadline.
pub async fn at_leader<T, F: Future<Output = CallResult<T>>>(
    metas: &[String],
    mut call: impl FnMut(v1::control_client::ControlClient<Connection>) -> F,
) -> CallResult<T> {
    try_in_turn(metas, |connection| call(control_client(connection))).await
}

/// Like [`at_leader`], for a [`grant`].
///
/// # Errors
/// As [`at_leader`].
pub async fn grant_at_leader(metas: &[String], request: &v1::GrantRequest) -> CallResult<v1::GrantReply> {
    try_in_turn(metas, |connection| grant(connection, request.clone())).await
}

/// Like [`grant_at_leader`], for a writer that can wait in the shard's queue.
///
/// # Errors
/// As [`at_leader`].
pub async fn grant_in_queue(metas: &[String], request: v1::GrantRequest) -> CallResult<v1::GrantReply> {
    let request = &v1::GrantWithRequest { grant: Some(request), waited_ms: Some(0), ..Default::default() };
    let call = async |connection| {
        reply(v1::durability_client::DurabilityClient::new(connection).grant_with(request.clone())).await
    };
    try_in_turn(metas, call).await
}

async fn try_in_turn<T, F: Future<Output = CallResult<T>>>(
    metas: &[String],
    mut call: impl FnMut(Connection) -> F,
) -> CallResult<T> {
    let until = Instant::now() + TIMEOUT;
    loop {
        let mut last = None;
        for meta in metas {
            let result = match connect(meta).await {
                Ok(connection) => call(connection).await,
                Err(failure) => Err(failure),
            };
            match result {
                Err(
                    failure @ (CallFailure::Fault(_)
                    | CallFailure::Refused(
                        Refusal::NotLeader(_) | Refusal::NotReady(_) | Refusal::Indeterminate(_),
                    )),
                ) => {
                    last = Some(failure);
                }
                other => return other,
            }
        }
        if Instant::now() >= until {
            return Err(last.expect("a cluster has meta nodes"));
        }
        sleep(Duration::from_millis(50)).await;
    }
}

/// Converts an id to its protobuf representation.
#[must_use]
pub fn id_bytes(id: [u8; 16]) -> Bytes {
    Bytes::copy_from_slice(&id)
}

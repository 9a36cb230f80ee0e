//! Answers `NewBackupKey`, and refuses to save an encrypted cluster's state into a plain backup.
//!
//! A backup must be encrypted if any meta node is, so `raft-admin` asks them all for a key and then states the kind of
//! its file. An older `raft-admin` does neither. A node without encryption then asks its peers itself.

use crate::{config::MetaConfig, groups::Groups, members::peers::peer_deadline};
use futures::future::join_all;
use quarry_encryption::DataKey;
use quarry_proto::{
    refusal::Refusal,
    rpc,
    v1::{self, save_group_request::Destination},
};
use quarry_raft::Host;
use quarry_trust::{Dialer, Expect};
use quarry_wire::ids::NodeId;
use tokio::time::{Instant, timeout_at};

/// A data key for one backup, which this node does not keep. Empty without encryption.
pub(crate) fn new_key(host: &Host) -> v1::NewBackupKeyReply {
    let Some(keys) = host.keys() else { return v1::NewBackupKeyReply::default() };
    let key = DataKey::generate();
    v1::NewBackupKeyReply { key: key.to_bytes().into(), wrapped: keys.wrap(&key).to_vec().into() }
}

/// Refuses to fill a plain file if this node is encrypted, or a peer that the caller has not asked.
pub(crate) async fn check_destination(
    config: &MetaConfig,
    host: &Host,
    groups: &Groups,
    request: v1::SaveGroupRequest,
    deadline: Instant,
) -> Result<(), Refusal> {
    let encrypted = match request.destination() {
        Destination::Encrypted => None,
        _ if host.keys().is_some() => Some(config.node),
        // Every backup begins with group 1, so the peers are asked once.
        Destination::Unspecified if request.group == 1 => encrypted_peer(config, groups, deadline).await,
        Destination::Unspecified | Destination::Plain => None,
    };
    let Some(node) = encrypted else { return Ok(()) };
    let found = "a plain one: save it with a raft-admin of that node's release";
    Err(Refusal::malformed("the backup", format_args!("encrypted, as {node} is"), found))
}

async fn encrypted_peer(config: &MetaConfig, groups: &Groups, deadline: Instant) -> Option<NodeId> {
    let peers: Vec<(NodeId, String)> = groups.directory.read(|directory| {
        directory.metas().filter(|meta| meta.id != config.node).map(|meta| (meta.id, meta.address.clone())).collect()
    });
    let deadline = peer_deadline(deadline);
    let calls = peers.iter().map(|(node, address)| is_encrypted(config, *node, address, deadline));
    let replies = join_all(calls).await;
    peers.iter().zip(replies).find(|(_, reply)| *reply == Some(true)).map(|((node, _), _)| *node)
}

/// Whether `node` reports a master key; `None` if it does not answer.
pub(super) async fn is_encrypted(config: &MetaConfig, node: NodeId, address: &str, deadline: Instant) -> Option<bool> {
    let dialer = Dialer::new(&config.trust, Expect::meta(node), address).ok()?;
    let channel = timeout_at(deadline, dialer.connect()).await.ok()?.ok()?;
    let request = v1::EncryptionStatusRequest {};
    let status = timeout_at(deadline, rpc::encryption_status(&request).send(channel, None)).await.ok()?.ok()?;
    Some(!status.master_key.is_empty())
}

//! Saves a backup of a running cluster into one file: first the shards, then the directory (`quarry_meta::backup`
//! explains the order).
//!
//! Each group's state comes from its leader and includes all acknowledged writes; with `stale`, any node will do. If a
//! transfer fails, its partial data is discarded and another node is tried until the deadline.
//!
//! The backup is encrypted if any meta node is. That node supplies the key, so this process needs no master key.
//! A plain backup reveals the keys of all values, so its result lists the nodes that are encrypted or may be, for the
//! warnings of `raft-admin snapshot save`.
//!
//! `Origin` here is the cluster and generation from which a backup comes, not the origin of a namespace.

use crate::{
    CallError, PROBE_TIMEOUT, call,
    encryption::{Node, Report, State},
    silent, status_all, with_channel,
};
use futures::future::join_all;
use quarry_encryption::{DataKey, WrappedKey};
use quarry_meta::backup::{BackupError, BackupWriter, Manifest, Origin, PartHead};
use quarry_proto::{
    convert::required,
    protocol::Announce,
    refusal::Refusal,
    rpc,
    v1::{self, save_group_request::Destination},
};
use quarry_tools_common::member::Member;
use quarry_trust::{Expect, Trust};
use quarry_wire::{ids::ClusterUuid, signed::PublicKey};
use std::{collections::BTreeSet, path::Path, time::Duration};
use tokio::time::{Instant, sleep, timeout};
use tonic::Streaming;

/// Timeout for each part of a state, including the first.
const PART_DEADLINE: Duration = Duration::from_secs(60);
/// Timeout of the request for a key to a node that has just replied.
const KEY_DEADLINE: Duration = Duration::from_secs(10);
/// Timeout of the requests that find encrypted data nodes.
const STATUS_DEADLINE: Duration = Duration::from_secs(5);
/// Pause between rounds over all nodes.
const PAUSE: Duration = Duration::from_millis(200);

/// The error of a failed backup.
#[derive(Debug, thiserror::Error)]
pub enum SaveError {
    /// No node sent the state of a group before the deadline.
    #[error("group {group} was not saved within {}: {last}", quarry_tools_common::span::rounded(*after))]
    Deadline {
        /// The group.
        group: u32,
        /// The timeout.
        after: Duration,
        /// The last error.
        last: String,
    },
    /// A node refused.
    #[error(transparent)]
    Call(#[from] CallError),
    /// The nodes belong to different clusters or generations.
    #[error("{address} sent the state of {found}, the others are of {expected}: name the meta nodes of one cluster")]
    Mixed {
        /// The node.
        address: String,
        /// Cluster and generation of the first state.
        expected: String,
        /// Cluster and generation of this one.
        found: String,
    },
    /// The backup file cannot be written.
    #[error(transparent)]
    Backup(#[from] BackupError),
}

impl SaveError {
    /// Whether a retry may succeed.
    #[must_use]
    pub fn is_transient(&self) -> bool {
        match self {
            Self::Deadline { .. } => true,
            Self::Call(error) => error.is_transient(),
            Self::Mixed { .. } | Self::Backup(_) => false,
        }
    }
}

/// A finished backup.
#[derive(Debug)]
#[non_exhaustive]
pub struct Saved {
    /// Its contents.
    pub manifest: Manifest,
    /// For a plain backup, the addresses of the meta nodes and live data nodes that did not say whether they are
    /// encrypted.
    pub unasked: Vec<String>,
    /// For a plain backup, the data nodes that are encrypted.
    pub encrypted: Vec<Node>,
}

/// Saves all groups of the cluster behind `metas` into a new file.
///
/// # Errors
/// [`SaveError`]. A failed backup leaves no file.
pub async fn save(
    trust: &Trust,
    metas: &[String],
    path: &Path,
    stale: bool,
    deadline: Duration,
) -> Result<Saved, SaveError> {
    let mut writer = BackupWriter::create(path)?;
    let silent = silent(trust, metas, deadline).await;
    let until = Instant::now() + deadline;
    let (destination, mut unasked) = loop {
        match ask_for_key(trust, metas, &silent, deadline.min(KEY_DEADLINE)).await {
            Ok((key, wrapped)) => {
                writer.encrypt(key, &wrapped)?;
                break (Destination::Encrypted, Vec::new());
            }
            Err(failed) => {
                // The request is repeated only if it has failed transiently on every node.
                let transient = failed.iter().filter(|(_, error)| error.is_transient()).count();
                if transient < metas.len() || Instant::now() >= until {
                    break (Destination::Plain, failed.into_iter().map(|(address, _)| address).collect());
                }
                sleep(PAUSE).await;
            }
        }
    };
    let mut session = BackupSession { trust, stale, destination, writer, origin: None, first: 0, silent };
    // The first reply carries the shard count.
    let mut shards = 1;
    let mut group = 1;
    while group <= shards {
        shards = session.save_group(metas, group, until, deadline).await?.shards;
        group += 1;
    }
    let origin = session.save_group(metas, 0, until, deadline).await?;
    let manifest = session.writer.finish(origin)?;
    let mut encrypted = Vec::new();
    if destination == Destination::Plain {
        let answering: Vec<String> = metas.iter().filter(|it| !unasked.contains(it)).cloned().collect();
        for report in ask_data_nodes(trust, &answering, deadline.min(STATUS_DEADLINE)).await {
            if report.keys().is_some() {
                encrypted.push(report.node);
            } else if report.state() == State::Unknown && report.node.is_alive {
                unasked.push(report.node.address);
            }
        }
    }
    Ok(Saved { manifest, unasked, encrypted })
}

async fn ask_data_nodes(trust: &Trust, metas: &[String], limit: Duration) -> Vec<Report> {
    let mut nodes = Node::all(metas, &status_all(trust, metas, limit).await);
    nodes.retain(|node| matches!(node.member, Member::Data(_)));
    Report::of_all(trust, nodes, limit).await
}

/// A key from the first encrypted node, or else the nodes whose call failed.
async fn ask_for_key(
    trust: &Trust,
    metas: &[String],
    silent: &BTreeSet<String>,
    limit: Duration,
) -> Result<(DataKey, WrappedKey), Vec<(String, CallError)>> {
    let calls = metas.iter().map(|address| {
        let limit = if silent.contains(address) { limit.min(PROBE_TIMEOUT) } else { limit };
        call(trust, Expect::META, address, rpc::new_backup_key(&v1::NewBackupKeyRequest {}), limit)
    });
    let mut unasked = Vec::new();
    for (address, reply) in metas.iter().zip(join_all(calls).await) {
        match reply {
            Ok(reply) => {
                if let Some(key) = DataKey::from_bytes(&reply.key).zip(WrappedKey::try_from(&reply.wrapped[..]).ok()) {
                    return Ok(key);
                }
            }
            Err(error) => unasked.push((address.clone(), error)),
        }
    }
    Err(unasked)
}

struct BackupSession<'a> {
    trust: &'a Trust,
    stale: bool,
    destination: Destination,
    writer: BackupWriter,
    origin: Option<Origin>,
    /// Index of the node that last succeeded, which is tried first.
    first: usize,
    /// Nodes that did not reply to their last call. They are tried last, with a short timeout.
    silent: BTreeSet<String>,
}

/// The error of fetching a state from one node.
enum FetchError {
    /// A retry on this or another node may succeed.
    Transient(String),
    Final(SaveError),
}

impl BackupSession<'_> {
    /// Saves `group` from the first node that sends it, and retries until `until`. `after` is the timeout that the
    /// error names.
    async fn save_group(
        &mut self,
        metas: &[String],
        group: u32,
        until: Instant,
        after: Duration,
    ) -> Result<Origin, SaveError> {
        let mut last = "no meta node is named".to_owned();
        loop {
            let mut order: Vec<usize> = (0..metas.len()).map(|offset| (self.first + offset) % metas.len()).collect();
            order.sort_by_key(|index| self.silent.contains(&metas[*index]));
            for index in order {
                match self.save_from(&metas[index], group).await {
                    Ok(origin) => {
                        self.first = index;
                        return Ok(origin);
                    }
                    Err(FetchError::Final(error)) => return Err(error),
                    Err(FetchError::Transient(why)) => last = why,
                }
                self.writer.abort_part()?;
            }
            if Instant::now() >= until {
                return Err(SaveError::Deadline { group, after, last });
            }
            sleep(PAUSE).await;
        }
    }

    /// Streams the state of `group` from one node into the backup, and verifies it.
    async fn save_from(&mut self, address: &str, group: u32) -> Result<Origin, FetchError> {
        let request = v1::SaveGroupRequest { group, stale: self.stale, destination: self.destination.into() };
        let limit = if self.silent.contains(address) { PROBE_TIMEOUT } else { PART_DEADLINE };
        let parts = with_channel(self.trust, Expect::META, address, limit, |channel| async {
            let mut admin = v1::admin_client::AdminClient::with_interceptor(channel, Announce);
            Ok(admin.save_group(request).await?.into_inner())
        });
        let parts = parts.await;
        if matches!(parts, Err(CallError::Unreachable { .. } | CallError::Deadline { .. })) {
            self.silent.insert(address.to_owned());
        } else {
            self.silent.remove(address);
        }
        let mut parts = parts.map_err(|error| {
            if error.is_transient() {
                FetchError::Transient(error.to_string())
            } else {
                FetchError::Final(error.into())
            }
        })?;
        let transient = |why: String| FetchError::Transient(format!("{address}: {why}"));
        let first = next(&mut parts).await.map_err(transient)?;
        let head =
            first.head.clone().ok_or_else(|| transient("the first part of the state has no header".to_owned()))?;
        let origin = origin_of(&head).map_err(|refusal| transient(refusal.to_string()))?;
        let name = |it: &Origin| format!("generation {} of {}", it.generation, it.cluster);
        match &self.origin {
            Some(before) if (name(before), before.shards) != (name(&origin), origin.shards) => {
                let expected = name(before);
                let found = name(&origin);
                return Err(FetchError::Final(SaveError::Mixed { address: address.to_owned(), expected, found }));
            }
            Some(_) => {}
            None => self.origin = Some(origin.clone()),
        }
        let broken = |error: BackupError| FetchError::Final(error.into());
        self.writer.begin(PartHead {
            group,
            term: head.term,
            applied: head.applied,
            log_time_ms: head.log_time_ms,
            feed: required("feed", head.feed).map_err(|refusal| transient(refusal.to_string()))?.into(),
        });
        let mut part = first;
        let mut bytes = 0;
        // Only the last part has a digest.
        while part.digest.is_empty() {
            if crc32c::crc32c(&part.chunk) != part.crc {
                return Err(transient(format!("checksum mismatch at offset {bytes}")));
            }
            bytes += part.chunk.len() as u64;
            self.writer.write(&part.chunk).map_err(broken)?;
            part = next(&mut parts).await.map_err(transient)?;
        }
        if bytes != head.length {
            return Err(transient(format!("expected {} bytes, found {bytes}", head.length)));
        }
        let found = self.writer.end().map_err(broken)?;
        if found != hex::encode(&part.digest) {
            // A digest mismatch after a complete transfer is not transient.
            let why = format!("{address}: the state of group {group} does not match its digest");
            return Err(FetchError::Final(BackupError::Mixed { why }.into()));
        }
        Ok(origin)
    }
}

async fn next(parts: &mut Streaming<v1::SavedPart>) -> Result<v1::SavedPart, String> {
    match timeout(PART_DEADLINE, parts.message()).await {
        Ok(Ok(Some(part))) => Ok(part),
        Ok(Ok(None)) => Err("the state ended too early".to_owned()),
        Ok(Err(status)) => Err(status.to_string()),
        Err(_) => Err(format!("no data received for {PART_DEADLINE:?}")),
    }
}

fn origin_of(head: &v1::SavedHead) -> Result<Origin, Refusal> {
    Ok(Origin {
        cluster: ClusterUuid(quarry_proto::convert::array("cluster", &head.cluster)?).to_string(),
        root: PublicKey(quarry_proto::convert::array("root", &head.root)?).to_string(),
        generation: head.generation,
        shards: head.shards,
        build: head.build.clone(),
    })
}

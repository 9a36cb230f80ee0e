//! Encryption at rest on one node of three: turning it on, backups, rotations, missing keys and a recovery.

use crate::{
    cluster::{Cluster, Node, config, refusal, until},
    recovery::{plan, save_into, with_a_value},
};
use quarry_encryption::{DataKey, MasterKey, MasterKeySource, MasterKeys};
use quarry_meta::{
    MetaConfig, MetaNode,
    backup::{Backup, BackupWriter},
    recovery::{self, DataNodes, Survivor},
};
use quarry_proto::v1::{self, save_group_request::Destination};
use quarry_wire::ids::NodeId;
use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
    sync::Arc,
};

const THIRD: NodeId = NodeId(3);

#[derive(Debug)]
struct MasterFile(PathBuf);

impl MasterKeySource for MasterFile {
    fn read(&self) -> Result<MasterKeys, String> {
        MasterKeys::parse(&fs::read(&self.0).map_err(|error| error.to_string())?)
    }
}

/// A node is encrypted if its folder has the file `master`.
fn tune(config: &mut MetaConfig) {
    let file = config.data_dir.join("master");
    config.master_keys = if file.exists() { Some(Arc::new(MasterFile(file))) } else { None };
    config.snapshot_after_entries = 4;
}

fn set_master(dir: &Path, key: &MasterKey) {
    fs::write(dir.join("master"), key.to_hex().as_bytes()).unwrap();
}

fn source(key: &MasterKey) -> Arc<dyn MasterKeySource> {
    Arc::new(MasterKeys::new(key.clone(), []))
}

/// Whether a file at or below `path` holds the key of the cluster's value.
fn reveals(path: &Path) -> bool {
    Command::new("grep").args(["-rqsaF", "before{"]).arg(path).status().unwrap().success()
}

async fn status_when(node: &Node, holds: impl Fn(&v1::EncryptionStatusReply) -> bool) -> v1::EncryptionStatusReply {
    until("the status of the encryption", async || {
        let status = node.encryption().encryption_status(v1::EncryptionStatusRequest {}).await.ok()?;
        Some(status.into_inner()).filter(&holds)
    })
    .await
}

fn is_rewritten(status: &v1::EncryptionStatusReply) -> bool {
    matches!(status.data_keys[..], [key] if key.bytes > 0) && status.plain_bytes == 0 && status.stalled.is_empty()
}

async fn rotate_data_key(node: &Node) {
    let replaces = status_when(node, is_rewritten).await.data_keys[0].id;
    let rotated = node.encryption().rotate_data_key(v1::RotateDataKeyRequest { replaces }).await.unwrap();
    assert_ne!(rotated.get_ref().data_keys.last().unwrap().id, replaces);
}

#[tokio::test(flavor = "multi_thread")]
async fn one_encrypted_node_hides_keys_in_its_folder_and_in_backups_through_rotations_and_a_recovery() {
    let (mut cluster, _, _nodes, _) = with_a_value(tune).await;
    let (old, new, files) = (MasterKey::generate(), MasterKey::generate(), tempfile::tempdir().unwrap());
    let dir = cluster.node(THIRD).dir.path().to_owned();
    cluster.assert_equal_hashes(1).await;
    cluster.node(THIRD).shut_down().await;
    assert!(reveals(&dir));
    set_master(&dir, &old);
    cluster.restart(THIRD).await;
    status_when(&cluster.nodes[2], is_rewritten).await;
    assert!(!reveals(&dir));

    let path = files.path().join("backup");
    Box::pin(save_encrypted_only(&cluster, &path)).await;
    assert!(!reveals(&path));

    let third = &cluster.nodes[2];
    rotate_data_key(third).await;
    set_master(&dir, &new);
    third.encryption().rotate_master_key(v1::RotateMasterKeyRequest {}).await.unwrap();
    assert_eq!(status_when(third, is_rewritten).await.master_key, new.id().to_string());

    let mut backup = Backup::open(&path).unwrap();
    backup.unlock(&MasterKeys::new(new.clone(), [old.clone()])).unwrap();
    for (name, masters) in [("encrypted", Some(source(&new))), ("plain", None)] {
        let restored = files.path().join(name);
        let report = recovery::restore(&backup, &plan(&cluster, &[3]), &restored, THIRD, masters.as_ref()).unwrap();
        assert_eq!((report.namespaces, restored.join("keys").exists()), (1, masters.is_some()));
        assert_eq!(recovery::groups(&restored, masters.as_ref()).unwrap(), [0, 1, 2]);
    }

    cluster.nodes.drain(..2);
    cluster.node(THIRD).shut_down().await;
    Box::pin(assert_no_start_without_its_keys(&cluster.nodes[0], &old, &new)).await;

    let kept = Survivor::open(&dir, THIRD, Some(&source(&new)))
        .unwrap()
        .recover(None, DataNodes::Return)
        .unwrap()
        .kept
        .unwrap();
    assert!(!reveals(&dir));
    cluster.restart(THIRD).await;
    let third = &cluster.nodes[0];
    rotate_data_key(third).await;
    let current = status_when(third, |it| it.stalled.contains("raft.generation-1 was kept")).await.data_keys[1].id;
    until("the node's own folder needs only the new key", async || {
        let needed = quarry_raft::needed_keys(&dir.join("raft")).unwrap();
        needed.iter().map(|id| id.get()).eq([current]).then_some(())
    })
    .await;
    assert_eq!(recovery::damage(&kept, Some(&source(&new))).unwrap(), [] as [String; 0]);
    fs::remove_dir_all(kept).unwrap();
    status_when(third, is_rewritten).await;
}

async fn save_encrypted_only(cluster: &Cluster, path: &Path) {
    let [first, _, third] = &cluster.nodes[..] else { panic!("three nodes") };
    let request =
        |destination: Destination| v1::SaveGroupRequest { group: 1, stale: true, destination: destination.into() };
    // A released tool names no destination. On a loaded machine, the plain node may miss its peer's reply.
    let refused = until("the plain node refuses", async || {
        first
            .admin()
            .save_group(request(Destination::Unspecified))
            .await
            .err()
            .filter(|it| it.message().contains("plain"))
    });
    assert!(refused.await.message().contains("as node-3 is"));
    for destination in [Destination::Unspecified, Destination::Plain] {
        let refused = refusal(third.admin().save_group(request(destination)).await).to_string();
        assert!(refused.starts_with("the backup must be encrypted, as node-3 is"), "{refused}");
    }
    let new_key =
        async |node: &Node| node.admin().new_backup_key(v1::NewBackupKeyRequest {}).await.unwrap().into_inner();
    assert!(new_key(first).await.key.is_empty());
    let (reply, mut writer) = (new_key(third).await, BackupWriter::create(path).unwrap());
    writer.encrypt(DataKey::from_bytes(&reply.key).unwrap(), reply.wrapped[..].try_into().unwrap()).unwrap();
    save_into(cluster, writer, Destination::Encrypted).await;
}

async fn assert_no_start_without_its_keys(node: &Node, wrong: &MasterKey, right: &MasterKey) {
    let dir = node.dir.path();
    let digests = || Command::new("find").arg(dir).args(["-type", "f", "-exec", "cksum", "{}", "+"]).output().unwrap();
    let refused = async |master: Option<&MasterKey>, expected: &str| {
        let (before, master_keys) = (digests(), master.map(source));
        let offline = Survivor::open(dir, node.id, master_keys.as_ref()).unwrap_err().to_string();
        let config = MetaConfig { master_keys, ..config(node.id, &node.dir, node.address, 2) };
        let online = MetaNode::start(config).await.unwrap_err().to_string();
        assert!(online.contains(expected) && offline == online, "{online}; {offline}");
        assert_eq!(digests(), before, "{online}");
    };
    refused(None, &format!("needs master key {}", right.id())).await;
    refused(Some(wrong), &format!("master key {} is needed", right.id())).await;
    let (file, keys) = (dir.join("keys"), fs::read(dir.join("keys")).unwrap());
    fs::remove_file(&file).unwrap();
    refused(Some(right), "keys is missing").await;
    quarry_encryption::KeyStore::open(Box::new(quarry_encryption::KeyStoreFile(file.clone())), source(right)).unwrap();
    refused(Some(right), "put back the file that belongs to this folder").await;
    fs::write(file, keys).unwrap();
}

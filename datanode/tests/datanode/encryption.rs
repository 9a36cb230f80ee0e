//! A real folder: turning encryption on, rotating a data key, and starts with the wrong keys.
#![expect(clippy::disallowed_methods, reason = "the test reads and replaces files")]

use crate::{
    durable::{page, put, read},
    support::{FakeMeta, JOURNAL_BYTES, TestNode, client, config, node, test_deadline, until},
};
use quarry_datanode::{DataNode, DataNodeError, JournalConfig, OriginConfig};
use quarry_encryption::{KeyStore, KeyStoreFile, MasterKey, MasterKeySource, MasterKeys};
use quarry_proto::{
    protocol::Announce,
    v1::{self, encryption_client::EncryptionClient},
};
use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    sync::Arc,
};
use tonic::transport::Channel;

fn files(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let paths = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    paths
        .flat_map(|path| if path.is_dir() { files(&path) } else { [(path.clone(), fs::read(path).unwrap())].into() })
        .collect()
}

fn holds(dir: &Path, plain: &[u8]) -> bool {
    files(dir).values().any(|bytes| bytes.windows(plain.len()).any(|it| it[0] == plain[0] && it == plain))
}

fn source(master: &MasterKey) -> Arc<dyn MasterKeySource> {
    Arc::new(MasterKeys::new(master.clone(), []))
}

#[tokio::test]
async fn a_plain_folder_is_encrypted_and_rotated_and_then_needs_its_own_keys() {
    let meta = FakeMeta::start().await;
    let a = node(&meta, 10).await;
    let (grant, frame) = put(&meta, &a).await;
    let (page, plain) = (page(grant.id, &frame), &frame.payload[..32]);
    let TestNode { id, node, folder, .. } = a;
    node.shutdown().await;
    let dir = folder.path().to_owned();
    assert!(holds(&dir, plain));

    let master = MasterKey::generate();
    let start = async |master: Option<&MasterKey>| -> Result<DataNode, DataNodeError> {
        let mut journal = JournalConfig::default();
        journal.capacity_bytes = JOURNAL_BYTES;
        let config = config(&meta, id, &dir);
        DataNode::start_with(config, journal, OriginConfig::default(), master.map(source)).await
    };
    let node = start(Some(&master)).await.unwrap();
    node.ready(test_deadline()).await.unwrap();
    let channel = Channel::from_shared(format!("http://{}", node.address())).unwrap().connect_lazy();
    let mut service = EncryptionClient::with_interceptor(channel, Announce);
    let first = service.encryption_status(v1::EncryptionStatusRequest {}).await.unwrap().into_inner().data_keys[0].id;
    let rotated = service.rotate_data_key(v1::RotateDataKeyRequest { replaces: first }).await.unwrap().into_inner();
    let second = rotated.data_keys.last().unwrap().id;
    service.rotate_data_key(v1::RotateDataKeyRequest { replaces: first }).await.unwrap();
    until("all files are under the second key", async || {
        let status = service.encryption_status(v1::EncryptionStatusRequest {}).await.unwrap().into_inner();
        status.plain_bytes == 0 && matches!(&status.data_keys[..], [only] if only.id == second)
    })
    .await;
    let a = TestNode { id, client: client(node.address()).await, node, folder };
    assert!(first != second && read(&a, &page).await.as_ref() == Some(&frame.payload));
    a.node.shutdown().await;
    assert!(!holds(&dir, plain));

    let assert_refused = async |master: Option<&MasterKey>, expected: &str| {
        let before = files(&dir);
        let message = start(master).await.err().unwrap().to_string();
        assert!(message.contains(expected) && files(&dir) == before, "{message}");
    };
    assert_refused(None, "encryption.master_key_file").await;
    assert_refused(Some(&MasterKey::generate()), &master.id().to_string()).await;
    let (keys, aside) = (dir.join("keys"), dir.join("aside"));
    fs::rename(&keys, &aside).unwrap();
    assert_refused(Some(&master), "`keys` is missing").await;
    KeyStore::open(Box::new(KeyStoreFile(keys.clone())), source(&master)).unwrap();
    assert_refused(Some(&master), &format!("data key {second:08x}")).await;
    fs::rename(&aside, &keys).unwrap();
    let node = start(Some(&master)).await.unwrap();
    assert_eq!(node.probe().status().journal.map(|it| (it.pages, it.damaged)), Some((1, 0)));
}

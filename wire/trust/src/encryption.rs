//! The `Encryption` service, which meta nodes and data nodes both serve for their own folder.

use quarry_encryption::{DataKeyId, KeyError, KeyStore, Usage};
use quarry_proto::{cause::Cause, refusal::Refusal, services::Encryption, v1};
use std::{fmt, sync::Arc};
use tokio::sync::Mutex;
use tonic::{Request, Response, Status};

/// A node's folder, which may be plain. Methods run on a blocking thread.
pub trait EncryptedFolder: Send + Sync {
    /// The data keys; `None` without encryption.
    fn keys(&self) -> Option<&KeyStore>;

    /// How many bytes are under which key now.
    fn usage(&self) -> Usage;

    /// Called after a new data key has become current, so that the rewriting can start at once.
    fn data_key_rotated(&self) {}
}

/// Serves one rotation and one status at a time. A slow master key command then occupies one thread, and delays no
/// status.
pub struct EncryptionService {
    folder: Arc<dyn EncryptedFolder>,
    rotating: Arc<Mutex<()>>,
    reporting: Arc<Mutex<()>>,
}

type Reply = Result<Response<v1::EncryptionStatusReply>, Status>;

impl EncryptionService {
    /// The service of `folder`.
    #[must_use]
    pub fn new(folder: Arc<dyn EncryptedFolder>) -> Self {
        Self { folder, rotating: Arc::default(), reporting: Arc::default() }
    }

    /// Runs `step` on a blocking thread with `mutex` locked, and replies with the status after it.
    async fn status_after(
        &self,
        mutex: &Arc<Mutex<()>>,
        step: impl FnOnce(&dyn EncryptedFolder) -> Result<(), Refusal> + Send + 'static,
    ) -> Reply {
        let guard = Arc::clone(mutex).lock_owned().await;
        let folder = Arc::clone(&self.folder);
        let task = tokio::task::spawn_blocking(move || {
            let _guard = guard;
            step(&*folder).map(|()| status(&*folder))
        });
        let reply = task.await.map_err(|_| Status::unavailable("the node is stopping"))?;
        Ok(Response::new(reply?))
    }
}

impl fmt::Debug for EncryptionService {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("EncryptionService").finish_non_exhaustive()
    }
}

impl Encryption for EncryptionService {
    async fn encryption_status(&self, _: Request<v1::EncryptionStatusRequest>) -> Reply {
        self.status_after(&self.reporting, |_| Ok(())).await
    }

    async fn rotate_master_key(&self, _: Request<v1::RotateMasterKeyRequest>) -> Reply {
        self.status_after(&self.rotating, |folder| {
            let master_key = keys_of(folder)?.rewrap().map_err(|error| unchanged(Cause::MasterKey, &error))?;
            tracing::info!(%master_key, "wrapped the data keys in the master key");
            Ok(())
        })
        .await
    }

    async fn rotate_data_key(&self, request: Request<v1::RotateDataKeyRequest>) -> Reply {
        let replaces = DataKeyId::new(request.get_ref().replaces);
        self.status_after(&self.rotating, move |folder| {
            let keys = keys_of(folder)?;
            // The request names the key that it replaces, so a repeated request does not rotate twice.
            if keys.ids().last().copied() == replaces {
                let data_key = keys.rotate().map_err(|error| unchanged(Cause::DataKey, &error))?;
                tracing::info!(%data_key, "a new data key is current");
                folder.data_key_rotated();
            }
            Ok(())
        })
        .await
    }
}

fn status(folder: &dyn EncryptedFolder) -> v1::EncryptionStatusReply {
    let Some(keys) = folder.keys() else { return v1::EncryptionStatusReply::default() };
    let usage = folder.usage();
    let describe = |id: DataKeyId| v1::DataKeyUsage { id: id.get(), bytes: usage.bytes_under(id) };
    v1::EncryptionStatusReply {
        master_key: keys.master_id().to_string(),
        data_keys: keys.ids().into_iter().map(describe).collect(),
        plain_bytes: usage.plain_bytes,
        stalled: usage.stalled.unwrap_or_default(),
    }
}

fn keys_of(folder: &dyn EncryptedFolder) -> Result<&KeyStore, Refusal> {
    folder.keys().ok_or_else(|| Refusal::malformed("encryption", "a node with the setting [encryption]", "none"))
}

/// A rotation failed, and the node continues with its keys.
fn unchanged(key: Cause, error: &KeyError) -> Refusal {
    tracing::warn!(%error, ?key, "the key was not rotated");
    key.refusal("usable", error)
}

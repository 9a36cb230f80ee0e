//! The record of a model's last import. It outlives the imported version, so a repeat is known after any training.

use quarry_client::{Namespace, PutMode, weights::VersionId};
use quarry_tools_common::exit::Failure;
use serde::{Deserialize, Serialize};

/// Stored as JSON in one value.
#[derive(Serialize, Deserialize)]
pub(crate) struct Receipt {
    /// Of the tensors' names, types, shapes and elements. An equal one skips an import, so a CRC would not do.
    pub(super) sha256: Vec<u8>,
    /// Of the small files. An import of release 0.5.0 took none, and recorded none.
    pub(super) files_sha256: Option<Vec<u8>>,
    pub(super) version: VersionId,
}

impl Receipt {
    pub(super) async fn read(namespace: &Namespace, model: &str) -> Result<Option<Self>, Failure> {
        Ok(namespace.get(key(model)).await?.and_then(|value| serde_json::from_slice(&value.bytes).ok()))
    }

    pub(super) async fn write(&self, namespace: &Namespace, model: &str) -> Result<(), Failure> {
        let json = serde_json::to_vec(self).expect("a receipt has only numbers");
        namespace.put_with(key(model), json, PutMode::Replace).await?;
        Ok(())
    }

    pub(crate) async fn delete(namespace: &Namespace, model: &str) -> Result<(), Failure> {
        namespace.delete(key(model)).await?;
        Ok(())
    }
}

/// No model's name has a `#`, so the key is in no version's folder.
fn key(model: &str) -> String {
    format!(".weights/{model}#import")
}

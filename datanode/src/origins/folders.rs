//! Inspects folder origins for the meta nodes, and applies what they expect of each.
//!
//! All data nodes must see the same folder, so it carries an *identity*, which tells it from a wrong or missing mount.
//! The meta nodes send the identity to expect, or a *doubt*: a reason why the folder must not be used. With neither,
//! any folder will do.

use super::failure;
use crate::calls::refusals;
use quarry_origin::{Expected, Settings};
use quarry_proto::{
    objects,
    refusal::Refusal,
    v1::{self, inspect_folders_reply::Report},
};
use std::sync::Arc;
use tokio::{
    sync::Mutex,
    task::spawn_blocking,
    time::{Instant, timeout_at},
};

/// Answers `InspectFolders`.
pub(crate) struct Inspector {
    settings: Arc<Settings>,
    /// Held by the thread that reads the folders, so that a mount that hangs takes only one thread.
    inspection_lock: Arc<Mutex<()>>,
}

impl Inspector {
    pub(crate) fn new(settings: Arc<Settings>) -> Self {
        Self { settings, inspection_lock: Arc::default() }
    }

    pub(crate) async fn inspect(
        &self,
        v1::InspectFoldersRequest { folders, create }: v1::InspectFoldersRequest,
        deadline: Instant,
    ) -> Result<v1::InspectFoldersReply, Refusal> {
        expect(&self.settings, &folders)?;
        let settings = Arc::clone(&self.settings);
        let report = move |folder: v1::ExpectedFolder| match settings.inspect_folder(&folder.name, create) {
            Ok(it) => Report { failure: None, identity: it.identity.unwrap_or_default(), has_uploads: it.has_uploads },
            Err(error) => Report { failure: Some(failure::message(error)), ..Default::default() },
        };
        let inspect = async {
            let guard = Arc::clone(&self.inspection_lock).lock_owned().await;
            let task = spawn_blocking(move || {
                let _guard = guard;
                folders.into_iter().map(report).collect()
            });
            task.await.ok()
        };
        let reports = timeout_at(deadline, inspect).await.ok().flatten();
        let late = || refusals::not_ready("origin.folder was not read before the deadline", 100);
        Ok(v1::InspectFoldersReply { reports: reports.ok_or_else(late)? })
    }
}

/// Validates and applies the expectations of a meta node.
pub(crate) fn expect(settings: &Settings, folders: &[v1::ExpectedFolder]) -> Result<(), Refusal> {
    for v1::ExpectedFolder { name, identity, doubt } in folders {
        if objects::origin(&format!("folder://{name}"))?.container() != name {
            return Err(Refusal::malformed("name", "the name of a folder", "a path"));
        }
        let expected = match (identity.as_str(), doubt.as_str()) {
            ("", "") => Expected::Any,
            ("", _) => Expected::Nothing(doubt.clone()),
            _ => Expected::Identity(identity.clone()),
        };
        settings.expect_folder(name, expected);
    }
    Ok(())
}

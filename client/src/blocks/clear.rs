//! Clears a group of blocks, by deleting all keys that begin with its tag.

use super::{BlockError, Group};
use crate::{Key, Namespace};

const PAGE_KEYS: usize = 1024;

/// Clears the blocks that were stored before this call. Each step has the client's timeout.
pub(super) async fn clear(namespace: &Namespace, group: Group) -> Result<(), BlockError> {
    let mut after = None;
    loop {
        let page = namespace.list(group.prefix(), after.as_ref(), PAGE_KEYS).await?;
        let keys: Vec<Key> = page.entries.into_iter().map(|entry| entry.key).collect();
        namespace.delete_many(&keys).await.into_iter().try_for_each(|it| it.map(drop))?;
        after = page.after;
        if after.is_none() {
            return Ok(());
        }
    }
}

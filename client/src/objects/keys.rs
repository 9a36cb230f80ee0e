//! Checks the keys that `Objects` accepts, and handles the empty objects by which S3 tools mark a folder.

use super::{Objects, error::ObjectError, options::ObjectOptions};
use quarry_wire::object::{ObjectKey, ObjectKeyError};

impl Objects {
    /// Returns a handle that accepts and lists keys that end with a slash, or one that does not.
    ///
    /// S3 tools mark a folder by an empty object of such a name. It stays in the cluster, whatever the options of its
    /// put, and other handles do not see it.
    #[must_use]
    pub fn with_folders(&self, has_folders: bool) -> Self {
        Self { has_folders, ..self.clone() }
    }

    /// Deletes the [folders](Self::with_folders) whose keys start with `prefix`, but no object in them. Returns their
    /// number. A recursive delete ends with this call, so that S3 tools no longer list what it has emptied.
    ///
    /// # Errors
    /// [`ObjectError::Call`] if a shard does not answer.
    pub async fn delete_folders(&self, prefix: impl AsRef<[u8]>) -> Result<usize, ObjectError> {
        self.delete_folders_except(prefix.as_ref(), |_| false).await
    }

    pub(super) async fn delete_folders_except(
        &self,
        prefix: &[u8],
        stays: impl Fn(&ObjectKey) -> bool,
    ) -> Result<usize, ObjectError> {
        let options = ObjectOptions::new().cluster_only(true);
        let objects = self.with_folders(true).with_options(ObjectOptions { timeout: self.options.timeout, ..options });
        let mut deleted = 0;
        let mut after = None;
        loop {
            let page = objects.list(prefix, after.as_ref(), usize::MAX).await?;
            let folders: Vec<_> =
                page.entries.into_iter().map(|stat| stat.key).filter(|key| key.is_folder() && !stays(key)).collect();
            for result in objects.delete_many(folders).await {
                result?;
                deleted += 1;
            }
            after = page.after;
            if after.is_none() {
                return Ok(deleted);
            }
        }
    }

    pub(super) fn key(&self, bytes: impl AsRef<[u8]>) -> Result<ObjectKey, ObjectKeyError> {
        if self.has_folders { ObjectKey::or_folder(bytes) } else { ObjectKey::new(bytes) }
    }

    pub(super) fn may_be_in_origin(&self, key: &ObjectKey) -> bool {
        self.policy().origin.is_some() && !key.is_folder()
    }

    /// Checks that the origin can hold the key of a put, or that a folder is empty.
    pub(super) fn check_put(&self, key: &ObjectKey, length: Option<u64>) -> Result<(), ObjectKeyError> {
        if key.is_folder() {
            return if length.unwrap_or(0) == 0 { Ok(()) } else { Err(ObjectKeyError::Segment) };
        }
        self.policy().origin.as_ref().map_or(Ok(()), |origin| key.check_for(origin.kind()))
    }
}

//! Lists the objects under a prefix for `ls`, `cp`, `rm` and `sync`, one reply at a time. If the origin fails, the
//! listing goes on with the objects that the cluster knows, and keeps the failure for the caller.

use crate::commands::objects::{LIST_PAGE, printable};
use quarry_client::{FolderPage, LeftOut, ObjectError, ObjectKey, ObjectOptions, Objects, OriginFailureKind};
use quarry_tools_common::{
    exit::{Code, Failure, Format},
    stderr,
};
use std::{pin::pin, sync::Once, time::Duration};
use tokio::time::timeout;

const NOTICE_AFTER: Duration = Duration::from_secs(2);
const NOTICE: &str = "quarry: still waiting; the origin may be slow or down, and --cluster-only does not ask it";
const OUTAGE_HINT: &str = "--cluster-only does without the origin; quarry origin check tries it from every data node";

pub(super) struct Listing<'a> {
    /// The handle in use, which ignores the origin after its failure.
    pub(super) objects: Objects,
    /// Why the origin's objects are missing.
    pub(super) origin_failure: Option<Failure>,
    /// Whether a page names each subfolder once, instead of listing the objects in it.
    pub(super) is_by_folder: bool,
    prefix: &'a [u8],
    after: Option<ObjectKey>,
    is_finished: bool,
}

impl<'a> Listing<'a> {
    pub(super) fn new(objects: &Objects, prefix: &'a [u8], after: Option<ObjectKey>, cluster_only: bool) -> Self {
        let objects = objects.with_options(ObjectOptions::new().cluster_only(cluster_only));
        Self { objects, origin_failure: None, is_by_folder: false, prefix, after, is_finished: false }
    }

    /// The next page of at most `limit` objects; `None` at the end.
    pub(super) async fn next(&mut self, limit: usize) -> Result<Option<FolderPage>, Failure> {
        if self.is_finished || limit == 0 {
            return Ok(None);
        }
        let limit = limit.min(LIST_PAGE);
        let page = match self.page(limit).await {
            Err(ObjectError::Origin(failure)) => {
                // `Code::Unavailable` says that a later try may succeed. That includes a missing bucket or folder
                // (`NoContainer`), since a folder may just not be mounted. A refusal, such as denied access, would
                // recur.
                let is_outage = matches!(failure.kind, OriginFailureKind::Unavailable | OriginFailureKind::NoContainer);
                let code = if is_outage { Code::Unavailable } else { Code::Error };
                let message = format!("the objects that only the origin has are missing: {failure}");
                self.origin_failure = Some(Failure::new(code, printable(&message)).hint(OUTAGE_HINT));
                self.objects = self.objects.with_options(ObjectOptions::new().cluster_only(true));
                self.page(limit).await?
            }
            page => page?,
        };
        self.after.clone_from(&page.after);
        self.is_finished = page.after.is_none();
        Ok(Some(page))
    }

    async fn page(&self, limit: usize) -> Result<FolderPage, ObjectError> {
        if self.is_by_folder {
            return self.objects.list_folder(self.prefix, self.after.as_ref(), limit).await;
        }
        let page = self.objects.list(self.prefix, self.after.as_ref(), limit).await?;
        let mut flat = FolderPage::default();
        (flat.entries, flat.after, flat.left_out) = (page.entries, page.after, page.left_out);
        Ok(flat)
    }
}

/// Whether a person waits for a command that asks the origin.
pub(super) fn wants_notice(objects: &Objects, cluster_only: bool, format: Format) -> bool {
    format == Format::Text && !cluster_only && objects.policy().origin.is_some()
}

/// Runs `call`. If it is slow and the notice `is_wanted`, says so once, because an outage shows only at the timeout.
pub(super) async fn with_notice<T>(is_wanted: bool, call: impl Future<Output = T>) -> T {
    static PRINTED: Once = Once::new();
    let mut call = pin!(call);
    if let Ok(output) = timeout(NOTICE_AFTER, &mut call).await {
        return output;
    }
    if is_wanted {
        PRINTED.call_once(|| stderr::line(NOTICE));
    }
    call.await
}

/// The failure for an object of the origin that a listing has left out, usually because its name is no valid key.
pub(super) fn left_out_failure(left_out: &LeftOut) -> Failure {
    Failure::error(printable(&format!("left out: {}", left_out.why)))
        .hint("use the origin's own tools to copy or rename it")
}

//! Tries each kind of request once against an origin, for `quarry origin check`.
//!
//! The *probe* is the small object that the check writes. An upload *stages* its bytes, and then *commits* them, which
//! creates the object. *Create-once* means that the origin refuses a commit to a key that is taken.

mod create_once;

pub(crate) use create_once::creates_once;

use crate::{
    Change, FailureKind, HeadReply, ListRequest, Origin, OriginError, OriginTime, Part, Upload, common::random,
};
use bytes::Bytes;
use futures::{StreamExt as _, stream};
use quarry_wire::{
    ids::WriterId,
    object::{Checksum, Layout, ObjectKey},
    version::{HybridClock, Version},
};
use std::time::Duration;
use tokio::time::{Instant, timeout};

const STEP_TIMEOUT: Duration = Duration::from_secs(15);
const REQUEST_TTL_MS: u64 = 60_000;
/// The names per request in the search for an object.
const SEARCH_PAGE: u32 = 100;
const PROBE: &[u8] = b"Quarry wrote this object to check its origin. It can be deleted.\n";

/// The outcome of one step of [`check`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Step {
    /// `list`, `upload`, `commit`, `create-once`, `read` or `delete`.
    pub name: &'static str,
    /// Why it failed, if it did.
    pub result: Result<(), OriginError>,
    /// Its duration.
    pub took: Duration,
}

/// Lists the origin. Unless `read_only`, it then creates a small object with a random name, tries to create it again,
/// reads it and deletes it. After a failure it only cleans up. Each step has a deadline.
pub async fn check(origin: &dyn Origin, read_only: bool) -> Vec<Step> {
    let mut steps = Steps(Vec::new());
    let list = async { origin.list(ListRequest { prefix: "", after: "", resume: None, limit: 1 }).await.map(drop) };
    if steps.run("list", list).await.is_none() || read_only {
        return steps.0;
    }
    let key = random_key();
    let mut first = probe(&key, PROBE);
    let mut second = probe(&key, PROBE);
    let upload = async {
        origin.check_writable().await?;
        first.id = origin.begin(&first).await?;
        stage(origin, &first).await
    };
    if let Some(receipt) = steps.run("upload", upload).await {
        let create = async { done(commit(origin, &first, &receipt).await?, "an object has the probe's name") };
        let create_again = async {
            second.id = origin.begin(&second).await?;
            let receipt = stage(origin, &second).await?;
            if is_refused(origin, &second, &receipt).await? {
                Ok(())
            } else {
                Err(refused("the origin replaced an object: it does not support conditional writes"))
            }
        };
        if steps.run("commit", create).await.is_some() && steps.run("create-once", create_again).await.is_some() {
            steps.run("read", read(origin, &first)).await;
        }
        steps.run("delete", delete(origin, &key)).await;
    }
    for upload in [&first, &second].into_iter().filter(|upload| !upload.id.is_empty()) {
        // A failure leaves only a small staged part.
        let _ = timeout(STEP_TIMEOUT, origin.abort(upload)).await;
    }
    steps.0
}

/// Whether the origin has an object that Quarry can read. Its own files and the stubs of folders do not count.
///
/// # Errors
/// The failure of a listing.
pub async fn has_objects(origin: &dyn Origin) -> Result<bool, OriginError> {
    let mut resume = None;
    loop {
        let request = ListRequest { prefix: "", after: "", resume: resume.as_deref(), limit: SEARCH_PAGE };
        let page = origin.list(request).await?;
        // A page may be empty although keys follow.
        if !page.entries.is_empty() || page.resume.is_none() {
            return Ok(!page.entries.is_empty());
        }
        resume = page.resume;
    }
}

async fn within_timeout<T>(work: impl Future<Output = Result<T, OriginError>>) -> Result<T, OriginError> {
    let silent = |_| Err(FailureKind::Unavailable.because(format!("no reply within {STEP_TIMEOUT:?}")));
    timeout(STEP_TIMEOUT, work).await.unwrap_or_else(silent)
}

struct Steps(Vec<Step>);

impl Steps {
    async fn run<T>(&mut self, name: &'static str, work: impl Future<Output = Result<T, OriginError>>) -> Option<T> {
        let start = Instant::now();
        let result = within_timeout(work).await;
        self.0.push(Step { name, result: result.as_ref().map(drop).map_err(Clone::clone), took: start.elapsed() });
        result.ok()
    }
}

fn random_key() -> ObjectKey {
    ObjectKey::new(format!("quarry-check-{}", hex::encode(random::<16>()))).expect("the name is valid")
}

fn probe(key: &ObjectKey, bytes: &[u8]) -> Upload {
    Upload {
        key: key.clone(),
        version: Version { clock: HybridClock::at(OriginTime::local().0), writer: WriterId(random()) },
        layout: Layout::new(bytes.len() as u64).expect("the probe is small"),
        checksum: Checksum(crc_fast::crc32_iscsi(bytes)),
        md5: None,
        content_type: "text/plain".to_owned(),
        metadata: quarry_wire::object::Metadata::default(),
        id: String::new(),
        replaces: None,
    }
}

async fn stage(origin: &dyn Origin, upload: &Upload) -> Result<String, OriginError> {
    let bytes = if upload.layout.length() == 0 { &[] } else { PROBE };
    let body = stream::iter([Ok(Bytes::from_static(bytes))]).boxed();
    origin.stage(upload, Part { number: 0, crc: upload.checksum.0, body }).await
}

async fn commit(origin: &dyn Origin, upload: &Upload, receipt: &str) -> Result<Change, OriginError> {
    let head = origin.head(&upload.key).await?;
    Ok(origin.commit(upload, &[receipt.to_owned()], not_after(&head)).await)
}

/// Commits an upload whose key is taken.
async fn is_refused(origin: &dyn Origin, upload: &Upload, receipt: &str) -> Result<bool, OriginError> {
    match commit(origin, upload, receipt).await? {
        Change::ConditionFailed => Ok(true),
        Change::Done => Ok(false),
        Change::Failed(error) | Change::Unanswered(error) => Err(error),
    }
}

async fn read(origin: &dyn Origin, upload: &Upload) -> Result<(), OriginError> {
    let found = origin.head(&upload.key).await?.object;
    let ours = found.filter(|found| found.uploaded_as == Some((upload.version, upload.checksum)));
    let ours = ours.ok_or_else(|| refused("the origin did not keep the object or its metadata"))?;
    let bytes = origin.read(&upload.key, &ours.etag, 1..upload.layout.length()).await?;
    if bytes == PROBE[1..] { Ok(()) } else { Err(refused("the origin returned other bytes")) }
}

async fn delete(origin: &dyn Origin, key: &ObjectKey) -> Result<(), OriginError> {
    let head = origin.head(key).await?;
    let Some(found) = &head.object else { return Ok(()) };
    done(origin.delete(key, &found.etag, not_after(&head)).await, "the probe changed")
        .map_err(|error| error.kind.because(format!("{error}; the object {key} may remain")))
}

const fn not_after(head: &HeadReply) -> OriginTime {
    OriginTime(head.at.0.saturating_add(REQUEST_TTL_MS))
}

fn done(change: Change, condition: &str) -> Result<(), OriginError> {
    match change {
        Change::Done => Ok(()),
        Change::ConditionFailed => Err(refused(condition)),
        Change::Failed(error) | Change::Unanswered(error) => Err(error),
    }
}

fn refused(why: &str) -> OriginError {
    FailureKind::Refused.because(why)
}

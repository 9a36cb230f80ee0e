//! Computes the MD5 of objects whose writers have stated none, and stores it in their manifests.
//!
//! A background task does this after the put, so that the put gets no slower. A head of rclone that comes earlier waits
//! for the sum. `rules::rclone` says why rclone needs it.

use super::Store;
use crate::rules::{
    digests::encode,
    errors::{failed, refuse},
    etag::{self, Md5},
    headers::set,
    rclone::{self, Md5Source},
};
use futures::TryStreamExt as _;
use http::HeaderMap;
use parking_lot::Mutex;
use quarry_client::{ObjectError, ObjectKey, ObjectOptions, ObjectStat, Objects, Version};
use rand::seq::SliceRandom as _;
use s3s::{
    S3Result,
    crypto::{self, Checksum as _},
};
use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, SystemTime},
};
use tokio::{
    sync::oneshot,
    time::{Instant, sleep},
};
use tracing::debug;

/// The shortest pause between two searches for objects without an MD5.
const PAUSE_MIN: Duration = Duration::from_secs(10);
/// The pause is at least this multiple of the time for the listings, which bounds their load on the meta nodes.
const PAUSE_FACTOR: u32 = 50;
const ENTRIES_PER_PAGE: usize = 1000;
const SUMS_MAX: usize = 16_384;

/// The ID of a namespace, and an object's key and version.
type SumKey = (u32, ObjectKey, Option<Version>);
/// Locked while the object is read.
type Sum = Arc<tokio::sync::Mutex<Option<Md5>>>;

/// The running and recent sums, so that the gateway reads an object once even if the cluster cannot store the result.
#[derive(Clone, Default)]
pub(super) struct Sums(Arc<Mutex<BTreeMap<SumKey, Sum>>>);

impl Sums {
    /// The MD5 of an object with pages. `None` if its bytes are gone.
    async fn get(&self, objects: &Objects, stat: &ObjectStat) -> S3Result<Option<Md5>> {
        let sum = self.entry((objects.info().id.0, stat.key.clone(), stat.version));
        let mut md5 = sum.lock().await;
        if md5.is_none() {
            *md5 = compute(objects, stat).await?;
        }
        Ok(*md5)
    }

    fn entry(&self, key: SumKey) -> Sum {
        let mut sums = self.0.lock();
        if sums.len() >= SUMS_MAX {
            sums.retain(|_, sum| Arc::strong_count(sum) > 1);
        }
        Arc::clone(sums.entry(key).or_default())
    }
}

impl Store {
    /// Stores the missing MD5s of all buckets, one object at a time.
    pub(crate) async fn store_md5s_forever(self) {
        loop {
            let mut listing_time = Duration::ZERO;
            for info in self.client.list_namespaces().await.unwrap_or_default() {
                // A namespace of values does not open.
                let Ok(objects) = self.client.trusting_view().objects(&info.name).await else { continue };
                if let Err(error) = self.store_md5s(&objects, &mut listing_time).await {
                    debug!(bucket = info.name, %error, "failed to store the missing MD5s");
                }
            }
            sleep(PAUSE_MIN.max(PAUSE_FACTOR * listing_time)).await;
        }
    }

    /// Ends early if the cluster does not store a sum, as with a reader's credentials.
    async fn store_md5s(&self, objects: &Objects, listing_time: &mut Duration) -> Result<(), ObjectError> {
        let objects = objects.with_options(ObjectOptions::new().cluster_only(true));
        let mut after = None;
        loop {
            let started = Instant::now();
            let mut page = objects.list("", after.as_ref(), ENTRIES_PER_PAGE).await?;
            *listing_time += started.elapsed();

            page.entries.retain(rclone::needs_md5);
            #[expect(clippy::disallowed_methods, reason = "the order only lets several gateways share the work")]
            page.entries.shuffle(&mut rand::rng());
            for listed in page.entries {
                // Another gateway may have stored the sum since the listing.
                let Some(stat) = objects.stat(&listed.key).await?.filter(rclone::needs_md5) else { continue };
                if stat.lost_page.is_none()
                    && let Ok(Some(md5)) = self.sums.get(&objects, &stat).await
                {
                    objects.store_md5(&stat, md5).await?;
                }
            }

            after = page.after;
            if after.is_none() {
                return Ok(());
            }
        }
    }

    /// Waits for the MD5 of an object with pages. The work outlasts a request that times out, so a retry finds it.
    async fn await_md5(&self, objects: &Objects, stat: &ObjectStat) -> S3Result<Option<Md5>> {
        let buffers = self.budget.reserve(stat.length).await?;
        let (sums, objects, stat) = (self.sums.clone(), objects.clone(), stat.clone());
        let (sender, receiver) = oneshot::channel();
        tokio::spawn(async move {
            let result = sums.get(&objects, &stat).await;
            drop(buffers);
            let md5 = result.as_ref().ok().copied().flatten();
            sender.send(result).ok();
            if let Some(md5) = md5
                && let Err(error) = objects.store_md5(&stat, md5).await
            {
                debug!(key = %stat.key, %error, "failed to store an MD5");
            }
        });
        receiver.await.map_err(|_| refuse(503, "ServiceUnavailable", "the gateway is stopping"))?
    }

    #[expect(clippy::disallowed_methods, reason = "an object's time is that of its writer's wall clock")]
    fn md5_source(&self, bucket: &str, stat: &ObjectStat) -> Md5Source {
        rclone::md5_source(SystemTime::now(), bucket, stat, self.rclone_md5_bytes)
    }
}

/// Adds the MD5 to the `reply` to a head of rclone.
pub(super) async fn offer(
    store: &Store,
    objects: &Objects,
    stat: &ObjectStat,
    sent: &HeaderMap,
    reply: &mut HeaderMap,
) -> S3Result {
    if !rclone::is_caller(sent) {
        return Ok(());
    }
    let bucket = &objects.info().name;
    let md5 = match store.md5_source(bucket, stat) {
        Md5Source::Reply => return Ok(()),
        Md5Source::Known(md5) | Md5Source::StandIn(md5) => Some(md5),
        Md5Source::Pages => store.await_md5(objects, stat).await?,
        Md5Source::Origin => {
            let _buffers = store.budget.reserve_briefly(stat.length).await?;
            compute(objects, stat).await?
        }
    };
    set(reply, rclone::MD5_HEADER, encode(&md5.unwrap_or_else(|| rclone::invent(bucket, stat))));
    Ok(())
}

/// The stand-in that a head shows to the sender of a copy for its source.
pub(super) fn stand_in(store: &Store, bucket: &str, source: &ObjectStat, sent: &HeaderMap) -> Option<Md5> {
    match store.md5_source(bucket, source) {
        Md5Source::StandIn(md5) if rclone::is_caller(sent) => Some(md5),
        _ => None,
    }
}

/// Reads the object that `stat` describes. `None` if its bytes are gone.
pub(super) async fn compute(objects: &Objects, stat: &ObjectStat) -> S3Result<Option<Md5>> {
    let objects = objects.with_options(ObjectOptions::new().read_once(true));
    let read = async {
        let object = objects.open(&stat.key).await?.filter(|it| etag::of(it.stat()) == etag::of(stat));
        let object = object.ok_or_else(|| ObjectError::Deleted { key: stat.key.clone() })?;
        let mut hasher = crypto::Md5::new();
        let mut chunks = object.stream(0..stat.length);
        while let Some(bytes) = chunks.try_next().await? {
            hasher.update(&bytes);
        }
        Ok(hasher.finalize())
    };
    match read.await {
        Ok(md5) => Ok(Some(md5)),
        Err(ObjectError::Expired { .. } | ObjectError::Lost { .. }) => Ok(None),
        Err(error @ (ObjectError::Changed { .. } | ObjectError::Deleted { .. })) => {
            Err(refuse(503, "ServiceUnavailable", error))
        }
        Err(error) => Err(failed(error)),
    }
}

//! The state and helpers that all S3 operations share: the cluster's client, the memory budget and the open buckets.

use super::md5::Sums;
use crate::{
    budget::Budget,
    front::Exchange,
    keys::Role,
    rules::{
        errors::{denied, failed},
        operations::OWNER,
    },
    settings::Settings,
};
use parking_lot::Mutex;
use quarry_client::{Client, Objects, OriginUrl};
use s3s::{S3Request, S3Response, S3Result, dto};
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::time::Instant;

/// An unused handle is kept for at least this long. Another client may have deleted its bucket.
const HANDLE_TTL: Duration = Duration::from_secs(600);
/// One request per period asks the meta nodes whether another client has changed or replaced its bucket.
const CHECK_PERIOD: Duration = Duration::from_secs(1);

pub(super) type Reply<T> = S3Result<S3Response<T>>;

#[derive(Clone)]
pub(crate) struct Store {
    pub(super) client: Client,
    pub(super) budget: Budget,
    pub(super) bucket_origin: Option<String>,
    pub(super) bucket_copies: u8,
    pub(super) rclone_md5_bytes: u64,
    pub(super) sums: Sums,
    pub(super) handles: Arc<Mutex<BTreeMap<String, Handle>>>,
}

/// An open bucket.
pub(super) struct Handle {
    objects: Objects,
    checked_at: Instant,
}

impl Store {
    pub(crate) fn new(client: Client, settings: &Settings, budget: Budget) -> Result<Self, String> {
        let bucket_origin = settings.bucket_origin.clone();
        let Settings { bucket_copies, rclone_md5_bytes, .. } = *settings;
        let store = Self {
            client,
            budget,
            bucket_origin,
            bucket_copies,
            rclone_md5_bytes,
            sums: Sums::default(),
            handles: Arc::default(),
        };
        // An invalid `bucket_origin` fails the start, and not the first new bucket.
        store.origin_of("name")?;
        Ok(store)
    }

    pub(super) fn origin_of(&self, bucket: &str) -> Result<Option<OriginUrl>, String> {
        let Some(start) = &self.bucket_origin else { return Ok(None) };
        let url = format!("{start}{}{bucket}", if start.ends_with('/') { "" } else { "/" });
        url.parse().map(Some).map_err(|error| format!("invalid origin of new buckets: {error}"))
    }

    /// Opens a bucket, usually from the client's cache. Reuses the previous handle if the settings are unchanged,
    /// because it remembers the origin's outages and the tokens of its listings.
    pub(super) async fn bucket(&self, name: &str) -> S3Result<Objects> {
        let is_checked = self.handles.lock().get_mut(name).is_some_and(|handle| !handle.begin_check());
        let client = if is_checked { self.client.trusting_view() } else { self.client.clone() };
        let opened = client.objects(name).await;
        let mut handles = self.handles.lock();
        // A failed open also drops the previous handle.
        let kept = handles.remove(name);
        let fresh = opened.map_err(failed)?.with_folders(true);
        if kept.is_none() {
            handles.retain(|_, it| it.checked_at.elapsed() < HANDLE_TTL);
        }
        let is_current = |it: &Objects| {
            it.info() == fresh.info() && it.policy() == fresh.policy() && it.overwrites() == fresh.overwrites()
        };
        let checked_at = kept.as_ref().map_or_else(Instant::now, |it| it.checked_at);
        let objects = kept.map(|it| it.objects).filter(is_current).unwrap_or(fresh);
        handles.insert(name.to_owned(), Handle { objects: objects.clone(), checked_at });
        Ok(objects)
    }
}

impl Handle {
    /// Returns whether the caller is to check the bucket. Other requests do not wait for that.
    fn begin_check(&mut self) -> bool {
        let is_due = self.checked_at.elapsed() >= CHECK_PERIOD;
        if is_due {
            self.checked_at = Instant::now();
        }
        is_due
    }
}

/// Checks a right beyond the one that the operation always needs.
pub(super) fn require<T>(request: &S3Request<T>, role: Role, bucket: &str) -> S3Result {
    let is_allowed = Exchange::of(&request.extensions).rights.allow(role, bucket);
    if is_allowed { Ok(()) } else { Err(denied(role, bucket)) }
}

pub(super) fn owner() -> dto::Owner {
    dto::Owner { display_name: Some(OWNER.into()), id: Some(OWNER.into()) }
}

/// A length or count in the signed type of S3's messages.
pub(super) fn s3_number<T: TryFrom<u64> + Default>(number: u64) -> Option<T> {
    Some(T::try_from(number).unwrap_or_default())
}

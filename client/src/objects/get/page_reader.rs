//! Reads the pages of one version of an object: from the cluster while it has them, and then from the origin.
//!
//! A page key names the version, and an origin read names one ETag, so a read never mixes two objects.
//!
//! `Object` and its streams share one reader. A stat is `cached` while the journals hold the object's pages. A `Tally`
//! sums the CRCs of pages into the object's checksum.

use super::{
    plan::{LOCATED_PAGES, PageRequest},
    recent::SeenPages,
    table,
    tally::Tally,
};
use crate::{
    boxed,
    endpoints::buffers::Buffer,
    error::{CallError, GetError},
    limits::{TimeLimit, deadline::Deadline},
    metrics,
    objects::{
        Objects,
        error::ObjectError,
        requests::{pages::PageLocation, shards::Lookup},
        types::{ObjectStat, Record},
    },
    read::{Access, Located, PageBytes, PageGet},
};
use parking_lot::Mutex;
use quarry_proto::v1;
use quarry_wire::{
    key::Key,
    object::{Checksum, Layout, OBJECT_BYTES_MAX, PageMap, UploadState},
};
use std::sync::{
    Arc, OnceLock,
    atomic::{AtomicBool, Ordering},
};
use tokio::time::Instant;

#[derive(Debug)]
pub(crate) struct PageReader {
    pub(crate) objects: Objects,
    /// The object when it was opened.
    pub(crate) stat: ObjectStat,
    pub(crate) layout: PageMap,
    /// Where the stat has found the page of a small object.
    pub(crate) only_page: Option<PageLocation>,
    /// The pages that ranged reads have returned.
    pub(crate) tally: Mutex<Tally>,
    /// The pages that this and other readers have got from the origin.
    seen: Option<Arc<Mutex<SeenPages>>>,
    /// The shard's count of deletes at the open. Data nodes use no origin metadata that they cached under a lower one.
    mark: Option<v1::MissMark>,
    /// Set once the cluster has no pages.
    origin_etag: OnceLock<String>,
    has_read_range: AtomicBool,
}

impl PageReader {
    #[boxed]
    pub(crate) async fn open(
        objects: &Objects,
        stat: ObjectStat,
        mark: Option<v1::MissMark>,
        limit: TimeLimit,
    ) -> Result<Self, ObjectError> {
        let layout = Layout::new(stat.length);
        let layout = layout.ok_or(ObjectError::TooLarge { limit: OBJECT_BYTES_MAX, found: stat.length })?;
        let layout = Box::pin(table::page_map(objects, &stat, layout, limit.step())).await?;
        let origin_etag =
            if stat.cached { OnceLock::new() } else { etag_of(objects, &stat, mark, limit).await?.into() };
        let seen = objects.namespace.recent_reads.of(&stat, &layout);
        Ok(Self {
            objects: objects.clone(),
            stat,
            layout,
            only_page: None,
            tally: Mutex::default(),
            seen,
            mark,
            has_read_range: AtomicBool::new(false),
            origin_etag,
        })
    }

    /// Reads and verifies at least the wanted bytes of a page. If `into` has a buffer, which takes exactly the whole
    /// page, they may go there instead.
    #[boxed]
    pub(crate) async fn read(
        &self,
        page: &PageRequest,
        into: &mut Option<Buffer>,
        limit: TimeLimit,
    ) -> Result<PageBytes, ObjectError> {
        let result = self.attempt(page, into, limit).await;
        let is_unanswered = matches!(
            result,
            Err(ObjectError::Get(GetError::Unreachable { .. }) | ObjectError::Call(CallError::Unreachable { .. }))
        );

        // On full links, single connections stall for seconds. If that hits all that a page has tried, the nodes'
        // notices are stuck too, so their silence does not show that they are down.
        let has_time = limit.step() < limit.end();
        if is_unanswered && has_time && self.objects.shared.reader.staged.is_congested() {
            tracing::debug!(key = %self.stat.key, page = page.number, "no answer under load, reading the page again");
            return self.attempt(page, into, limit).await;
        }
        result
    }

    /// Tries all sources of a page, until it has not advanced for one timeout.
    async fn attempt(
        &self,
        page: &PageRequest,
        into: &mut Option<Buffer>,
        limit: TimeLimit,
    ) -> Result<PageBytes, ObjectError> {
        if let Some(etag) = self.origin_etag.get() {
            return self.read_origin(etag, page, limit).await;
        }
        // The first pass waits for no holder, because the origin may have the object by now.
        let deadline = Deadline::moving(limit);
        let mut first_error = None;
        loop {
            let waits_for_holders = first_error.is_some();
            // A success, a failed call and a fabric error end the read. After any other error, the shard tells whether
            // the object was deleted, or can be read from the origin.
            let error = match self.read_cluster(page, into, waits_for_holders, &deadline).await {
                // The second pass may be left too little time for a call to the shard, which is then not to blame.
                Err(late @ ObjectError::Call(CallError::Unreachable { .. })) => return Err(first_error.unwrap_or(late)),
                Err(error) if !matches!(error, ObjectError::Call(_) | ObjectError::Get(GetError::Fabric(_))) => error,
                result => return result,
            };
            let (current, mark) = match self.stat_again(limit).await {
                Ok(found) => found,
                // The stat failed, so return the read's error, unless that is `Lost`: only the shard can tell a lost
                // page from a deleted or evicted one.
                Err(ObjectError::Call(_)) if !matches!(error, ObjectError::Lost { .. }) => return Err(error),
                Err(other) => return Err(other),
            };
            if !current.cached || current.state == Some(UploadState::Uploaded) {
                let etag = etag_of(&self.objects, &current, mark, limit).await?;
                // While the cluster still has pages, only this one comes from the origin. Otherwise all later ones do
                // too.
                let etag = if current.cached { &etag } else { self.origin_etag.get_or_init(|| etag) };
                return self.read_origin(etag, page, limit).await;
            }
            if waits_for_holders || !error.is_retryable() || deadline.left().is_zero() {
                return Err(error);
            }
            first_error = Some(error);
        }
    }

    /// Adds the CRC of a page to `tally`, or else to the shared one. Compares the checksum once all pages are known.
    pub(crate) fn verify(&self, tally: Option<&mut Tally>, number: u32, crc: u32) -> Result<(), ObjectError> {
        let Some(expected) = self.stat.checksum else { return Ok(()) };
        let of_all_readers = self.seen.as_ref().and_then(|seen| seen.lock().add(&self.layout, number, crc));
        let found = match tally {
            Some(tally) => tally.add(&self.layout, number, crc),
            None => self.tally.lock().add(&self.layout, number, crc).or(of_all_readers),
        };
        match found {
            Some(Checksum(found)) if found != expected => {
                let what = format!("its bytes have the checksum {found:08x}, not {expected:08x}");
                Err(ObjectError::Corrupt { key: self.stat.key.clone(), what })
            }
            _ => Ok(()),
        }
    }

    async fn read_cluster(
        &self,
        page: &PageRequest,
        into: &mut Option<Buffer>,
        waits_for_holders: bool,
        deadline: &Deadline,
    ) -> Result<PageBytes, ObjectError> {
        let key = &self.stat.key;
        let number = page.number;
        let mut get = PageGet {
            namespace: self.objects.info().id,
            key: self.page_key(number),
            access: if self.objects.options.read_once { Access::Scan } else { page.access },
            range: if page.is_ranged { Some(page.wanted.clone()) } else { None },
            located: if waits_for_holders { None } else { Box::pin(self.located(page, deadline.at())).await },
            resident: None,
            waits_for_holders,
        };
        match if waits_for_holders { None } else { self.only_page.clone() } {
            Some(PageLocation::Resident(found)) => get.resident = Some(found),
            Some(PageLocation::Journaled(located)) => (get.access, get.located) = (Access::Scan, Some(located)),
            None => {}
        }
        match Box::pin(self.objects.shared.reader.get_page(get, into, deadline)).await {
            Ok(Some(found)) => self.check_length(number, found),
            Ok(None) | Err(GetError::Lost { .. }) => Err(ObjectError::Lost { key: key.clone(), page: number }),
            Err(GetError::Waiting { holders }) => Err(ObjectError::Waiting { key: key.clone(), page: number, holders }),
            Err(error) => Err(error.into()),
        }
    }

    /// The holders of a page when its group was located. A holder that has lost it since only costs a retry.
    async fn located(&self, page: &PageRequest, deadline: Instant) -> Option<Located> {
        if page.is_ranged {
            return self.located_for_range(page.number, deadline).await;
        }
        let group = page.group.as_ref()?;
        let locate = || async {
            let keys: Vec<Key> = group.pages.clone().map(|number| self.page_key(number)).collect();
            self.objects.shared.reader.locate_pages(self.objects.info().id, &keys, deadline).await
        };
        group.located.get_or_init(locate).await[(page.number - group.pages.start) as usize].clone()
    }

    /// A reader that takes a second range will probably take more, so it locates the neighbouring pages too.
    async fn located_for_range(&self, number: u32, deadline: Instant) -> Option<Located> {
        let pages = if self.has_read_range.swap(true, Ordering::Relaxed) { LOCATED_PAGES } else { 1 };
        let first = number - number % pages;
        let around = (first..self.layout.pages().min(first + pages)).map(|number| self.page_key(number));
        self.objects.shared.reader.holders_of(self.objects.info().id, self.page_key(number), around, deadline).await
    }

    fn page_key(&self, index: u32) -> Key {
        let number = self.layout.number(index);
        self.stat.key.page(self.stat.version.expect("an object with pages has a version"), number).to_key()
    }

    async fn read_origin(&self, etag: &str, page: &PageRequest, limit: TimeLimit) -> Result<PageBytes, ObjectError> {
        let range = if page.is_ranged { Some(&page.wanted) } else { None };
        let layout = self.layout.layout();
        let result = if self.layout.table().is_some() {
            let bytes = self.layout.page(page.number);
            Box::pin(table::read_from_origin(&self.objects, (&self.stat, etag), layout, bytes, limit)).await
        } else {
            self.objects.origin().read(&self.stat, etag, layout, page.number, range, limit).await
        };
        match &result {
            Ok(found) => metrics::record_page_read("origin", found.bytes.len() as u64),
            Err(ObjectError::Changed { .. }) => {
                // A delete through Quarry also removes the origin's object.
                if self.stat.state.is_some()
                    && let Err(deleted @ ObjectError::Deleted { .. }) = self.stat_again(limit).await
                {
                    return Err(deleted);
                }
                // Refresh the metadata that a data node caches, or the next open would get the old ETag again.
                drop(self.objects.origin().stat_fresh(&self.stat.key, self.mark, limit.step()).await);
            }
            Err(_) => {}
        }
        result
    }

    /// The current manifest of this version.
    async fn stat_again(&self, limit: TimeLimit) -> Result<(ObjectStat, Option<v1::MissMark>), ObjectError> {
        match self.objects.shards().stat(&self.stat.key, limit.step()).await? {
            Lookup { record: Some(Record::Object(current)), mark, .. } if current.version == self.stat.version => {
                Ok((current, mark))
            }
            _ => Err(ObjectError::Deleted { key: self.stat.key.clone() }),
        }
    }

    fn check_length(&self, number: u32, page: PageBytes) -> Result<PageBytes, ObjectError> {
        let range = self.layout.page(number);
        let expected = range.end - range.start;
        let found = page.page_bytes;
        if found != expected {
            let what = format!("page {number} has {found} bytes, not {expected}");
            return Err(ObjectError::Corrupt { key: self.stat.key.clone(), what });
        }
        metrics::record_page_read("cluster", if page.bytes.is_empty() { found } else { page.bytes.len() as u64 });
        Ok(page)
    }
}

/// The ETag under which the origin has this version of the object.
async fn etag_of(
    objects: &Objects,
    stat: &ObjectStat,
    mark: Option<v1::MissMark>,
    limit: TimeLimit,
) -> Result<String, ObjectError> {
    let key = &stat.key;
    let state = stat.state.unwrap_or(UploadState::Uploaded);
    let recorded = if state == UploadState::Uploaded { stat.etag.clone() } else { None };
    if !stat.cached
        && let Some(etag) = recorded
    {
        return Ok(etag);
    }
    // The origin may have the object although the shard does not know it, if the reply to a commit was lost. The
    // shard also keeps the ETag from before a move of the origin.
    let found = objects.stat_origin(key, mark, limit.step()).await?;
    let ours = found.filter(|it| it.is_same_object(stat));
    ours.and_then(|it| it.etag).or(recorded).ok_or_else(|| ObjectError::Expired { key: key.clone(), state })
}

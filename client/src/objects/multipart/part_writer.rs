//! One attempt at a part. It writes pages like a put, under page numbers that no other attempt has.
//!
//! A *twin* is a recorded attempt at the same part with the same length and checksum. Equal checksums do not prove
//! equal bytes, so the shard asks the writer to compare them. If they are equal, the part keeps the twin's attempt
//! number, and a completion that names the twin stays valid.

use super::{Multipart, Part, check_number};
use crate::{
    boxed,
    error::{CallError, untrusted},
    limits::deadline::Deadline,
    objects::{
        error::{ObjectError, is_transient},
        put::{ledger::check_length, page_writer::PageWriter, read_back, session::PutSession, writer::ObjectWriter},
    },
    session::calls::Scope,
};
use bytes::Bytes;
use futures::future::try_join;
use quarry_proto::{
    objects::named_digests,
    rpc,
    v1::{self, end_part_reply::Outcome, end_part_request::Comparison},
};
use quarry_wire::{
    ids::ShardId,
    object::{Digests, PAGE_PAYLOAD_BYTES},
};
use std::{sync::Arc, time::Duration};
use tokio::time::Instant;

/// The page numbers that an attempt takes at least. The numbers of one upload suffice for a million such attempts.
const PAGES_MIN: u32 = 4096;
/// Timeout of the request that abandons a dropped attempt.
const ABANDON_TIMEOUT: Duration = Duration::from_secs(3);
/// Each comparison after the first means that yet another attempt was recorded meanwhile.
const COMPARISONS_MAX: usize = 8;

/// An attempt at a part; see [`Multipart::create_part`]. The part counts only after [`finish`](Self::finish).
///
/// Dropping the writer abandons the attempt and frees its pages. An earlier part of this number then stays.
#[derive(Debug)]
pub struct PartWriter {
    upload: Multipart,
    writer: ObjectWriter,
    number: u32,
    first_page: u32,
    /// The bytes that its page numbers hold.
    bytes_max: u64,
    bytes: u64,
    is_open: bool,
}

impl PartWriter {
    #[boxed]
    pub(super) async fn open(upload: &Multipart, number: u32, length: Option<u64>) -> Result<Self, ObjectError> {
        check_number(number)?;
        length.map(check_length).transpose()?;
        let pages = u32::try_from(length.unwrap_or(0).div_ceil(PAGE_PAYLOAD_BYTES)).expect("the length is limited");
        let pages = pages.max(PAGES_MIN);
        let Multipart { objects, session } = upload;
        let deadline = Deadline::moving(objects.limit()?);
        let permit = session.shards.queues.opens.take(&deadline).await?;
        let deadline = deadline.at();
        let call = |shard: ShardId| async move {
            let request = v1::BeginPartRequest { session: Some(session.message(shard)), pages };
            session.shards.control().call_leader(shard.0, rpc::begin_part(&request), deadline).await
        };
        let reply = permit.end(session.shards.routed(&session.key, call).await)?;
        let first_page = reply.first_page.ok_or_else(|| upload.ended())?;
        first_page.checked_add(pages).ok_or_else(|| untrusted("the part's page numbers are out of range"))?;
        let mut options = (*objects.options).clone();
        options.copies = u8::try_from(reply.copies).ok();
        let writer = PageWriter::new(Arc::clone(&objects.shared), session.clone(), &options).starting_at(first_page);
        Ok(Self {
            upload: upload.clone(),
            writer: ObjectWriter::of_part(objects, writer),
            number,
            first_page,
            bytes_max: u64::from(pages) * PAGE_PAYLOAD_BYTES,
            bytes: 0,
            is_open: true,
        })
    }

    /// Appends `bytes`, like [`ObjectWriter::write`].
    ///
    /// # Errors
    /// [`ObjectError::InvalidPart`] if the part outgrows both 15 GiB and its expected length, or the error of an earlier
    /// page.
    pub async fn write(&mut self, bytes: &[u8]) -> Result<(), ObjectError> {
        self.bytes += bytes.len() as u64;
        self.check_room()?;
        self.writer.write(bytes).await.map_err(|error| self.upload.as_upload_error(error))
    }

    /// Waits for all pages and records the part. It replaces an earlier attempt at this part.
    ///
    /// # Errors
    /// [`ObjectError::InvalidPart`] if an attempt that began later has recorded other bytes;
    /// [`ObjectError::Indeterminate`] if the shard's reply was lost: put the part again. Otherwise see [`ObjectError`].
    pub async fn finish(self) -> Result<Part, ObjectError> {
        self.finish_with(Digests::new()).await
    }

    /// Like [`finish`](Self::finish), and states the part's digests, as [`ObjectWriter::finish_with`] does. The cluster
    /// has kept them if the result has an [`attempt`](Part::attempt).
    ///
    /// # Errors
    /// As for [`finish`](Self::finish).
    pub async fn finish_with(self, digests: Digests) -> Result<Part, ObjectError> {
        let objects = self.upload.objects.clone();
        objects.call("finish_part", self.record(digests)).await
    }

    /// Abandons the attempt and frees its pages.
    ///
    /// # Errors
    /// [`ObjectError::Call`] if the shard did not reply. The pages may then stay until the upload ends.
    pub async fn abort(mut self) -> Result<(), ObjectError> {
        let deadline = self.upload.objects.limit()?.step();
        self.is_open = false;
        send_end(&self.upload.session, self.first_page, None, deadline).await?;
        Ok(())
    }

    pub(super) async fn put(mut self, bytes: Bytes) -> Result<Part, ObjectError> {
        self.writer.append_bytes(bytes).await.map_err(|error| self.upload.as_upload_error(error))?;
        self.record(Digests::new()).await
    }

    async fn record(mut self, digests: Digests) -> Result<Part, ObjectError> {
        self.check_room()?;
        let (length, checksum) = self.writer.drain().await.map_err(|error| self.upload.as_upload_error(error))?;
        let digests = named_digests(&digests);
        let part = v1::PartInfo { number: self.number, length, checksum: checksum.0, digests, ..Default::default() };
        let mut outcome = self.send_record(&part, Some(Comparison::Compares(true))).await?;
        for round in 1..=COMPARISONS_MAX {
            let Outcome::Twin(twin) = outcome else { break };
            let is_equal = self.has_bytes_of(twin, length).await?;
            let comparison = if is_equal { Comparison::Equals(twin) } else { Comparison::DiffersFrom(twin) };
            // The last request offers no comparison, so that the shard takes any twin for different.
            let comparison = if round < COMPARISONS_MAX { Some(comparison) } else { None };
            outcome = self.send_record(&part, comparison).await?;
        }
        match outcome {
            Outcome::Recorded(part) => {
                self.is_open = false;
                Ok(Part::decode(&part))
            }
            Outcome::Ended(_) => Err(self.upload.ended()),
            Outcome::Dropped(_) => {
                let why = "lost its pages before it was recorded, or has a later attempt: put it again".to_owned();
                Err(ObjectError::InvalidPart { number: self.number, why })
            }
            Outcome::Twin(_) => Err(untrusted("the shard demands a comparison that was not offered").into()),
        }
    }

    async fn send_record(&self, part: &v1::PartInfo, comparison: Option<Comparison>) -> Result<Outcome, ObjectError> {
        let Multipart { objects, session } = &self.upload;
        let deadline = Deadline::moving(objects.limit()?);
        let permit = session.shards.queues.changes.take(&deadline).await?;
        let deadline = deadline.at();
        match permit.end(send_end(session, self.first_page, Some((part, comparison)), deadline).await) {
            Err(error) if is_transient(&error) => {
                Err(ObjectError::Indeterminate { key: session.key.clone(), why: error.to_string() })
            }
            outcome => Ok(outcome?),
        }
    }

    /// Whether this attempt has the same `length` bytes as the one whose first page is `twin`. A page that cannot be
    /// read counts as different, so that this attempt replaces the twin.
    async fn has_bytes_of(&self, twin: u32, length: u64) -> Result<bool, ObjectError> {
        let Multipart { objects, session } = &self.upload;
        for index in 0..u32::try_from(length.div_ceil(PAGE_PAYLOAD_BYTES)).expect("the length is limited") {
            let deadline = objects.limit()?.step();
            let read = |first: u32| read_back::page(&objects.shared, session, first.saturating_add(index), deadline);
            if !matches!(try_join(read(self.first_page), read(twin)).await, Ok((Some(own), Some(other))) if own == other)
            {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn check_room(&self) -> Result<(), ObjectError> {
        if self.bytes <= self.bytes_max {
            return Ok(());
        }
        let why = format!("has more than {} bytes: announce its length with expected_length", self.bytes_max);
        Err(ObjectError::InvalidPart { number: self.number, why })
    }
}

impl Drop for PartWriter {
    /// The shard ignores the request if it has recorded the attempt.
    fn drop(&mut self) {
        if !self.is_open {
            return;
        }
        let session = self.upload.session.clone();
        let first_page = self.first_page;
        let abandon = Scope::current().run(async move {
            if let Err(error) = send_end(&session, first_page, None, Instant::now() + ABANDON_TIMEOUT).await {
                tracing::debug!(key = %session.key, %error, "attempt at a part not abandoned");
            }
        });
        let shared = &self.upload.objects.shared;
        shared.session.tasks.spawn_on(abandon, &shared.runtime);
    }
}

/// Records an attempt as a part, or abandons it.
async fn send_end(
    session: &PutSession,
    first_page: u32,
    record: Option<(&v1::PartInfo, Option<Comparison>)>,
    deadline: Instant,
) -> Result<Outcome, CallError> {
    let call = |shard: ShardId| async move {
        let (part, comparison) = record.map_or((None, None), |(part, comparison)| (Some(part.clone()), comparison));
        let request = v1::EndPartRequest { session: Some(session.message(shard)), first_page, part, comparison };
        session.shards.control().call_leader(shard.0, rpc::end_part(&request), deadline).await
    };
    session.shards.routed(&session.key, call).await?.outcome.ok_or_else(|| untrusted("the reply has no outcome"))
}

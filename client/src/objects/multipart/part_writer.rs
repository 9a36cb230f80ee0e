//! One attempt at a part. It writes pages like a put, under page numbers that no other attempt has.

use super::{Multipart, Part, check_number};
use crate::{
    error::{CallError, untrusted},
    objects::{
        error::{ObjectError, is_transient},
        put::{ledger::check_length, page_writer::PageWriter, session::PutSession, writer::ObjectWriter},
    },
    session::{calls::Scope, control},
};
use bytes::Bytes;
use quarry_proto::v1::{self, end_part_reply::Outcome};
use quarry_wire::{ids::ShardId, object::PAGE_PAYLOAD_BYTES};
use std::{sync::Arc, time::Duration};
use tokio::time::Instant;

/// The page numbers that an attempt takes at least. The numbers of one upload suffice for a million such attempts.
const PAGES_MIN: u32 = 4096;
/// Timeout of the request that abandons a dropped attempt.
const ABANDON_TIMEOUT: Duration = Duration::from_secs(3);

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
    pub(super) async fn open(upload: &Multipart, number: u32, length: Option<u64>) -> Result<Self, ObjectError> {
        check_number(number)?;
        length.map(check_length).transpose()?;
        let pages = u32::try_from(length.unwrap_or(0).div_ceil(PAGE_PAYLOAD_BYTES)).expect("the length is limited");
        let pages = pages.max(PAGES_MIN);
        let Multipart { objects, session } = upload;
        let limit = objects.limit()?;
        let mut deadline = limit.step();
        let turn = session.shards.queues.opens.take(limit, &mut deadline).await?;
        let call = |shard: ShardId| async move {
            let request = v1::BeginPartRequest { session: Some(session.message(shard)), pages };
            let send = |link, request| async move { control::objects(link).begin_part(request).await };
            session.shards.control().call_leader_over(shard.0, "BeginPart", &request, deadline, send).await
        };
        let reply = turn.end(session.shards.routed(&session.key, call).await)?;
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
        self.writer.write(bytes).await.map_err(|error| self.upload.rename(error))
    }

    /// Waits for all pages and records the part. It replaces an earlier part of this number.
    ///
    /// # Errors
    /// [`ObjectError::Indeterminate`] if the shard's reply was lost: put the part again. Otherwise see [`ObjectError`].
    pub async fn finish(self) -> Result<Part, ObjectError> {
        let objects = self.upload.objects.clone();
        objects.call("finish_part", self.record()).await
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
        self.writer.append_bytes(bytes).await.map_err(|error| self.upload.rename(error))?;
        self.record().await
    }

    async fn record(mut self) -> Result<Part, ObjectError> {
        self.check_room()?;
        let (length, checksum) = self.writer.drain().await.map_err(|error| self.upload.rename(error))?;
        let part = v1::PartInfo { number: self.number, length, checksum: checksum.0, recorded_ms: 0 };
        let limit = self.upload.objects.limit()?;
        let mut deadline = limit.step();
        let turn = self.upload.session.shards.queues.changes.take(limit, &mut deadline).await?;
        let outcome = turn.end(send_end(&self.upload.session, self.first_page, Some(part), deadline).await);
        match outcome {
            Ok(Outcome::Recorded(part)) => {
                self.is_open = false;
                Ok(Part::decode(part))
            }
            Ok(Outcome::Ended(_)) => Err(self.upload.ended()),
            Ok(Outcome::Dropped(_)) => {
                let why = "lost its pages before it was recorded, or was replaced since: put it again".to_owned();
                Err(ObjectError::InvalidPart { number: self.number, why })
            }
            Err(error) if is_transient(&error) => {
                Err(ObjectError::Indeterminate { key: self.upload.key().clone(), why: error.to_string() })
            }
            Err(error) => Err(error.into()),
        }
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

/// Records an attempt as `part`, or abandons it.
async fn send_end(
    session: &PutSession,
    first_page: u32,
    part: Option<v1::PartInfo>,
    deadline: Instant,
) -> Result<Outcome, CallError> {
    let call = |shard: ShardId| async move {
        let request = v1::EndPartRequest { session: Some(session.message(shard)), first_page, part };
        let send = |link, request| async move { control::objects(link).end_part(request).await };
        session.shards.control().call_leader_over(shard.0, "EndPart", &request, deadline, send).await
    };
    session.shards.routed(&session.key, call).await?.outcome.ok_or_else(|| untrusted("the reply has no outcome"))
}

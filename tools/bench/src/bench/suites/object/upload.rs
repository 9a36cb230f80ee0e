//! Compares uploads from the journals with a plain client that sends the same parts from memory. The two alternate.

use super::{Bench, COPIES, UPLOAD_TIMEOUT, key, rate, rate_row};
use crate::bench::{Session, error::BenchError, measure::Measured, report::Aim};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use quarry_origin::{Change, Origin, OriginTime, Part, Settings, Upload};
use quarry_wire::{
    object::{Checksum, Layout, ObjectKey},
    version::Version,
};

pub(super) const ROW: &str = "object/upload";
/// How long the origin accepts a commit or delete, in milliseconds.
const REQUEST_TTL_MS: u64 = 60_000;

pub(super) async fn run(session: &mut Session, bench: &Bench) -> Result<(), BenchError> {
    let folder = bench.store.cluster.handle().dir().join("origin");
    let origin = quarry_origin::open(&bench.origin, &Settings::new(Some(folder)))?;
    // As many parts at once as all holders together.
    let at_once = bench.objects.policy().upload_parts as usize * usize::from(COPIES);
    let plain = PlainClient::new(&*origin, &bench.data, at_once);
    let mut ours = Measured::default();
    let mut theirs = Measured::default();
    for round in 0..bench.rounds {
        let stored = bench.put(ROW, round).await?;
        ours.add(bench.timed(bench.upload(&stored)).await?);
        bench.delete(&[stored]).await?;

        let key = key("plain", round);
        let round = async {
            theirs.add(bench.timed(plain.upload(key.clone())).await?);
            plain.delete(&key).await
        };
        let late = |_| BenchError::Timeout { what: "the plain client's upload", waited: UPLOAD_TIMEOUT };
        tokio::time::timeout(UPLOAD_TIMEOUT, round).await.map_err(late)??;
    }
    let label = format!("plain {:?} client, from memory, {at_once} parts at once", bench.origin.kind());
    session.push(rate_row(ROW, &ours).against(label, rate(&theirs)).aiming(Aim::RatioAtLeast(0.9)));
    Ok(())
}

/// Uploads one object without a cluster. Its checksums are computed in advance, as those of stored pages are.
struct PlainClient<'a> {
    origin: &'a dyn Origin,
    layout: Layout,
    checksum: Checksum,
    /// The bytes of each part, and their CRC.
    parts: Vec<(Bytes, u32)>,
    at_once: usize,
}

impl<'a> PlainClient<'a> {
    fn new(origin: &'a dyn Origin, data: &Bytes, at_once: usize) -> Self {
        let layout = Layout::new(data.len() as u64).expect("the size is limited");
        let offset = |at| usize::try_from(at).expect("the data is in memory");
        let part = |number| {
            let range = layout.bytes_of(layout.part(number));
            let bytes = data.slice(offset(range.start)..offset(range.end));
            (bytes.clone(), crc32c::crc32c(&bytes))
        };
        let checksum = Checksum(crc32c::crc32c(data));
        let parts = (0..layout.parts()).map(part).collect();
        Self { origin, layout, checksum, parts, at_once }
    }

    async fn upload(&self, key: ObjectKey) -> Result<(), BenchError> {
        let Self { origin, layout, checksum, .. } = *self;
        let version = Version::default();
        let content_type = String::new();
        let mut upload = Upload {
            key,
            version,
            layout,
            checksum,
            md5: None,
            content_type,
            metadata: quarry_client::Metadata::default(),
            id: String::new(),
            replaces: None,
        };
        upload.id = origin.begin(&upload).await?;
        let stages = (0..).zip(self.parts.clone()).map(|(number, (bytes, crc))| {
            origin.stage(&upload, Part { number, crc, body: stream::iter([Ok(bytes)]).boxed() })
        });
        let receipts: Vec<String> = stream::iter(stages).buffered(self.at_once).try_collect().await?;
        // The request lease is measured on the origin's clock, which a HEAD reports.
        let now = origin.head(&upload.key).await?.at;
        done(origin.commit(&upload, &receipts, OriginTime(now.0 + REQUEST_TTL_MS)).await, &upload.key)
    }

    async fn delete(&self, key: &ObjectKey) -> Result<(), BenchError> {
        let head = self.origin.head(key).await?;
        let stored = head.object.ok_or_else(|| BenchError::Lost { case: ROW.to_owned(), key: key.to_string() })?;
        done(self.origin.delete(key, &stored.etag, OriginTime(head.at.0 + REQUEST_TTL_MS)).await, key)
    }
}

fn done(change: Change, key: &ObjectKey) -> Result<(), BenchError> {
    match change {
        Change::Done => Ok(()),
        Change::ConditionFailed => Err(BenchError::Different { case: ROW.to_owned(), key: key.to_string() }),
        Change::Failed(error) | Change::Unanswered(error) => Err(error.into()),
    }
}

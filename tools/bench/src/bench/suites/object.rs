//! `quarry bench object`: objects and their uploads, against the fabric, the disk and a plain client of the origin.
//!
//! Transfers and uploads share one cluster of two data nodes. A round moves `--object-size` bytes and then deletes them.

mod calls;
mod transfers;
mod upload;

use crate::bench::{
    Session,
    error::BenchError,
    measure::{Measured, Round},
    report::{Row, Unit},
    suites::durable::{MIB, Shape, Store, wait_until},
    values::ValueSource,
};
use crate::scratch::unique_name;
use bytes::Bytes;
use clap::Args;
use futures::TryStreamExt as _;
use quarry_client::{Deletion, ObjectKey, Objects, ObjectsSpec, OriginUrl, UploadMode};
use std::{slice, time::Duration};
use tokio::time::Instant;

const COPIES: u8 = 2;
/// A row shows the median, which leaves out a cold first round.
const ROUNDS: usize = 3;
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(3600);

#[derive(Args, Clone, Default, Debug)]
pub(in crate::bench) struct ObjectArgs {
    /// How much each round of the object benchmark moves.
    #[arg(long, value_name = "SIZE", default_value = "1GiB", value_parser = object_size)]
    object_size: usize,
    /// The origin of the object benchmark, reached with the environment's credentials. Defaults to a folder.
    #[arg(long, value_name = "URL")]
    origin: Option<String>,
}

fn object_size(text: &str) -> Result<usize, String> {
    // The benchmark keeps one object in memory.
    let bytes = Some(quarry_tools_common::size::parse(text)?).filter(|bytes| (8 << 20..=16 << 30).contains(bytes));
    let bytes = bytes.and_then(|bytes| usize::try_from(bytes).ok());
    bytes.map(|bytes| bytes / MIB * MIB).ok_or_else(|| format!("expected 8MiB to 16GiB, found {text:?}"))
}

impl ObjectArgs {
    /// A new prefix in the origin. Clap does not parse the URL, because its error would repeat a secret in it.
    pub(in crate::bench) fn origin(&self) -> Result<OriginUrl, BenchError> {
        let base: OriginUrl = self.origin.as_deref().unwrap_or("folder://bench").parse()?;
        Ok(format!("{base}/{}", unique_name("quarry-bench").map_err(BenchError::Random)?).parse()?)
    }
}

pub(crate) async fn run(session: &mut Session) -> Result<(), BenchError> {
    if session.wants_any(&calls::ROWS.map(str::to_owned)) {
        Box::pin(calls::run(session)).await?;
    }
    let transfers = session.wants_any(&transfers::ROWS.map(str::to_owned));
    let upload = session.wants(upload::ROW);
    if !transfers && !upload {
        return Ok(());
    }
    let bench = Bench::start(session).await?;
    if transfers {
        Box::pin(transfers::run(session, &bench)).await?;
    }
    if upload {
        Box::pin(upload::run(session, &bench)).await?;
    }
    bench.store.stop().await
}

/// A cluster, a namespace whose uploads start with a persist, and the bytes of an object.
struct Bench {
    store: Store,
    objects: Objects,
    origin: OriginUrl,
    data: Bytes,
    rounds: usize,
}

impl Bench {
    async fn start(session: &Session) -> Result<Self, BenchError> {
        let (bytes, rounds) = if session.tiny { (8 * MIB, 1) } else { (session.object.object_size, ROUNDS) };
        let origin = session.object.origin()?;
        let region_bytes = 256 * MIB;
        let shape = Shape { copies: COPIES, region_bytes, journal_bytes: 2 * bytes + 4 * region_bytes };
        let store = Store::start(&session.env, shape).await?;
        let spec = ObjectsSpec::new("objects").copies(COPIES).origin(origin.clone()).upload(UploadMode::Manual);
        let objects = store.client.create_objects(spec).await?;
        Ok(Self { store, objects, origin, data: ValueSource::new(bytes).value(0), rounds })
    }

    /// Puts the whole data as one object.
    async fn put(&self, case: &str, round: usize) -> Result<ObjectKey, BenchError> {
        Ok(self.objects.put(key(case, round), self.data.clone()).await?.key)
    }

    async fn upload(&self, key: &ObjectKey) -> Result<(), BenchError> {
        for result in self.objects.persist(slice::from_ref(key), UPLOAD_TIMEOUT).await {
            result?;
        }
        Ok(())
    }

    /// Deletes objects, and waits until neither the origin nor the journals have work left from them.
    async fn delete(&self, keys: &[ObjectKey]) -> Result<(), BenchError> {
        for key in keys {
            let is_gone = async || Ok(self.objects.delete(key.clone()).await? != Deletion::Pending);
            wait_until("an object to leave the origin", is_gone).await?;
        }
        let is_empty = async || self.store.journal().await.map(|it| it.live_bytes <= it.capacity_bytes / 16);
        wait_until("deleted objects to leave the journal", is_empty).await
    }

    /// Times `work`, which moves as many bytes as the data has.
    async fn timed(&self, work: impl Future<Output = Result<(), BenchError>>) -> Result<Round, BenchError> {
        let started = Instant::now();
        work.await?;
        Ok(self.round(started.elapsed()))
    }

    fn round(&self, elapsed: Duration) -> Round {
        Round { amount: self.data.len() as f64, elapsed, latencies: Vec::new() }
    }
}

fn key(case: &str, number: usize) -> ObjectKey {
    ObjectKey::new(format!("{case}/{number}")).expect("the name of a case is a valid key")
}

/// Reads an object as a stream, which verifies its checksums.
pub(super) async fn read(objects: &Objects, key: ObjectKey, expected: usize) -> Result<(), BenchError> {
    let case = "object".to_owned();
    let name = key.to_string();
    let Some(object) = objects.open(key).await? else { return Err(BenchError::Lost { case, key: name }) };
    let length = object.stream(0..u64::MAX).try_fold(0, async |length, page| Ok(length + page.len())).await?;
    if length == expected { Ok(()) } else { Err(BenchError::Different { case, key: name }) }
}

fn rate(measured: &Measured) -> f64 {
    Unit::GibPerSecond.of(measured)
}

fn rate_row(case: &str, measured: &Measured) -> Row {
    Row::plain(case.to_owned(), Unit::GibPerSecond, rate(measured))
}

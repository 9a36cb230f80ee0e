//! `quarry bench encryption`: large durable puts and object gets, in turn on an encrypted and on a plain cluster.

use super::{MIB, Shape, Store, puts, wait_until};
use crate::bench::{
    Session,
    error::BenchError,
    measure::{Measured, Round, Workload, alternate},
    report::{Aim, Row, Unit},
    suites::object::read,
    values::ValueSource,
};
use quarry_client::{ObjectKey, Objects, ObjectsSpec, UploadMode};
use std::time::Duration;
use tokio::time::Instant;

const PUT: &str = "encryption/durable/put/1MiB";
const GET: &str = "encryption/object/get";
const COPIES: u8 = 2;
const WRITERS: usize = 64;
const RATIO: f64 = 0.85;

pub(crate) async fn run(session: &mut Session) -> Result<(), BenchError> {
    let wants_put = session.wants(PUT);
    let wants_get = session.wants(GET);
    if !wants_put && !wants_get {
        return Ok(());
    }
    let (region_bytes, object_bytes, writers) =
        if session.tiny { (128 * MIB, 2 * MIB, 2) } else { (512 * MIB, 512 * MIB, WRITERS) };
    let shape = Shape { copies: COPIES, region_bytes, journal_bytes: 8 * region_bytes };
    // The data is synthetic, so the key need not be secret.
    let command = format!(r#"["echo", "{}"]"#, "5a".repeat(32));
    let mut encrypted = Store::start_with(&session.env, shape, &[("encryption.master_key_command", &command)]).await?;
    let mut plain = Store::start(&session.env, shape).await?;
    if wants_put {
        let [mut ours, mut theirs] = [&encrypted, &plain].map(|store| puts::large(store, writers, session.tiny));
        session.push(row(PUT, &alternate(session.timing, &mut ours, &mut theirs).await?)?);
    }
    if wants_get {
        let mut ours = Box::pin(Gets::prepare(&mut encrypted, object_bytes)).await?;
        let mut theirs = Box::pin(Gets::prepare(&mut plain, object_bytes)).await?;
        session.push(row(GET, &Box::pin(alternate(session.timing, &mut ours, &mut theirs)).await?)?);
    }
    encrypted.stop().await?;
    plain.stop().await
}

fn row(case: &str, (encrypted, plain): &(Measured, Measured)) -> Result<Row, BenchError> {
    Ok(Row::compared(case, Unit::GibPerSecond, encrypted, "without encryption", plain)?
        .aiming(Aim::RatioAtLeast(RATIO)))
}

/// Each round streams one object from the journals.
struct Gets {
    objects: Objects,
    key: ObjectKey,
    bytes: usize,
}

impl Gets {
    async fn prepare(store: &mut Store, bytes: usize) -> Result<Self, BenchError> {
        let spec = ObjectsSpec::new("objects").copies(COPIES).upload(UploadMode::Manual);
        let objects = store.client.create_objects(spec.origin("folder://bench".parse()?)).await?;
        let key = objects.put("object", ValueSource::new(bytes).value(0)).await?.key;
        // A restart empties the memory, whose pages would need no decryption.
        for node in store.cluster.handle().data_nodes() {
            store.cluster.handle_mut().kill(node).await?;
        }
        store.cluster.launch().await?;
        let is_recovered = async || {
            let statuses = store.cluster.handle().meta_statuses().await;
            Ok(statuses.iter().flat_map(|it| &it.durable).all(|shard| shard.recovering.is_empty()))
        };
        wait_until("the data nodes to report their journals", is_recovered).await?;
        Ok(Self { objects, key, bytes })
    }
}

impl Workload for Gets {
    async fn round(&mut self, _: Duration) -> Result<Round, BenchError> {
        let mut round = Round::default();
        let started = Instant::now();
        read(&self.objects, self.key.clone(), self.bytes).await?;
        round.add(self.bytes as f64, started.elapsed());
        Ok(round)
    }
}

//! The Rust client in `compare.py`. It runs the rounds that `contenders.py` describes.
#![expect(clippy::print_stdout, reason = "the benchmark reads the results from there")]

use bytes::Bytes;
use quarry_client::{Buffers, Client, Cluster, Key, Namespace, Options, PutItem};
use std::{env, error::Error, io, time::Duration};
use tokio::time::Instant;

type Result<T> = std::result::Result<T, Box<dyn Error>>;

const POOL_BYTES: usize = 100 << 20;

#[tokio::main(worker_threads = 1)]
async fn main() -> Result<()> {
    let file = env::args_os().nth(1).ok_or("usage: rust_contender CLUSTER_FILE")?;
    let client = Client::connect(Cluster::from_file(file)?, Options::default()).await?;
    let namespace = client.namespace("bench").await?;
    let pool = client.buffers(POOL_BYTES)?;
    let data: Bytes = (0..251).cycle().take(POOL_BYTES).collect();
    for (number, line) in io::stdin().lines().enumerate() {
        let case = line?.split(' ').map(|word| Ok(word.parse()?)).collect::<Result<Vec<usize>>>()?;
        let [size, batch, count] = case[..] else { return Err("expected SIZE BATCH COUNT".into()) };
        let items = |set: &str| -> Result<Vec<_>> {
            let value = |at: usize| data.slice(at * size..(at + 1) * size);
            (0..count)
                .map(|at| Ok(PutItem::create(Key::new(format!("rust/{number}/{set}/{at}"))?, value(at))))
                .collect()
        };
        let first = items("a")?;
        let second = items("b")?;
        let puts = put(&namespace, &first, batch).await? + put(&namespace, &second, batch).await?;
        let times =
            [puts / 2, get(&namespace, &first, batch).await?, get_into(&namespace, &pool, &second, batch).await?];
        for deleted in namespace.delete_many(&keys(&[first, second].concat())).await {
            deleted?;
        }
        println!("{:?}", times.map(|time| time.as_secs_f64()));
    }
    Ok(client.close().await?)
}

fn keys(items: &[PutItem]) -> Vec<Key> {
    items.iter().map(|item| item.key.clone()).collect()
}

async fn put(namespace: &Namespace, items: &[PutItem], batch: usize) -> Result<Duration> {
    let began = Instant::now();
    for items in items.chunks(batch) {
        for version in namespace.put_many(items.to_vec()).await {
            version?;
        }
    }
    Ok(began.elapsed())
}

async fn get(namespace: &Namespace, items: &[PutItem], batch: usize) -> Result<Duration> {
    let mut time = Duration::ZERO;
    for items in items.chunks(batch) {
        let keys = keys(items);
        let began = Instant::now();
        let values = namespace.get_many(&keys).await;
        time += began.elapsed();
        for (item, value) in items.iter().zip(values) {
            assert!(value?.is_some_and(|value| value.bytes == item.bytes), "{} differs", item.key);
        }
    }
    Ok(time)
}

async fn get_into(namespace: &Namespace, pool: &Buffers, items: &[PutItem], batch: usize) -> Result<Duration> {
    let mut time = Duration::ZERO;
    let mut read = Vec::new();
    for items in items.chunks(batch) {
        let targets = items.iter().map(|item| Some((item.key.clone(), pool.try_take(item.bytes.len())?)));
        let targets = targets.collect::<Option<_>>().ok_or("the pool is full")?;
        let began = Instant::now();
        read.extend(namespace.get_into_many(targets).await);
        time += began.elapsed();
    }
    for (item, (mut buffer, got)) in items.iter().zip(read) {
        assert!(got?.is_some() && *buffer.bytes() == item.bytes, "{} differs", item.key);
        buffer.bytes().fill(0);
    }
    Ok(time)
}

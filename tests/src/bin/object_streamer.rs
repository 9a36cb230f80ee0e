//! A client process for the `objects` suite, which kills it or checks its peak memory.
//!
//! `object-streamer CLUSTER_FILE NAMESPACE KEY LENGTH` puts one object, reads it back, waits for its upload, and reads
//! it from the origin. After each step it prints a line and waits for one.
#![expect(clippy::print_stdout, reason = "the test reads this program's output")]

use futures::TryStreamExt as _;
use quarry_client::{Client, Cluster, ObjectKey, Objects, Options, PAGE_PAYLOAD_BYTES, Unuploaded};
use quarry_tests::{memory::peak_resident, seed::pattern};
use std::{error::Error, time::Duration};

const TIMEOUT: Duration = Duration::from_secs(600);

/// The object's pages: the same pattern, each with its number at the start.
struct Pages {
    page: Vec<u8>,
    length: u64,
}

impl Pages {
    fn count(&self) -> u64 {
        self.length.div_ceil(PAGE_PAYLOAD_BYTES)
    }

    fn get(&mut self, number: u64) -> &[u8] {
        self.page[..8].copy_from_slice(&number.to_le_bytes());
        let left = usize::try_from(self.length - number * PAGE_PAYLOAD_BYTES).unwrap_or(usize::MAX);
        &self.page[..left.min(self.page.len())]
    }

    async fn compare(&mut self, objects: &Objects, key: &str) -> Result<(), Box<dyn Error>> {
        let mut stream = objects.open(key).await?.ok_or("the object is not found")?.stream(0..u64::MAX);
        for number in 0..self.count() {
            let found = stream.try_next().await?.ok_or("the object is too short")?;
            assert!(found == self.get(number), "page {number} has other bytes");
        }
        assert!(stream.try_next().await?.is_none(), "the object is too long");
        Ok(())
    }
}

async fn report(line: &str) -> Result<(), Box<dyn Error>> {
    println!("{line}");
    tokio::task::spawn_blocking(|| std::io::stdin().lines().next()).await?.ok_or("the test has ended")??;
    Ok(())
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [cluster, namespace, key, length] = &arguments[..] else { return Err("expected four arguments".into()) };
    let mut pages = Pages { page: pattern(1, usize::try_from(PAGE_PAYLOAD_BYTES)?), length: length.parse()? };
    let client =
        Client::connect(Cluster::from_file(cluster)?, Options { timeout: TIMEOUT, ..Options::default() }).await?;
    let objects = client.objects(namespace).await?;
    let before = peak_resident(std::process::id());

    let mut writer = objects.create(key).await?;
    for number in 0..pages.count() {
        if number == pages.count() / 2 {
            report("half").await?;
        }
        writer.write(pages.get(number)).await?;
    }
    writer.finish().await?;
    report("stored").await?;
    pages.compare(&objects, key).await?;
    report("compared").await?;
    objects.persist(&[ObjectKey::new(key)?], TIMEOUT).await.remove(0)?;
    report("uploaded").await?;

    client.clear_namespace(namespace, Unuploaded::Refuse).await?;
    pages.compare(&objects, key).await?;
    report("compared with the origin").await?;
    println!("{}", peak_resident(std::process::id()) - before);
    Ok(())
}

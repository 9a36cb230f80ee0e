//! Hands out run numbers from a durable counter. Compare-and-swap keeps concurrent callers from getting the same one.
//!
//! Start `quarry up`, export the `QUARRY_CLUSTER` that it prints, and run
//! `cargo run -p quarry-client --example counter`.

use futures::future::try_join_all;
use quarry_client::{Client, Cluster, Namespace, NamespaceError, NamespaceSpec, PutError, PutMode};
use std::{env, error::Error, io};

const NAMESPACE: &str = "example-counters";

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let file = env::var_os("QUARRY_CLUSTER").ok_or("set QUARRY_CLUSTER to a cluster file")?;
    let client = Client::builder(Cluster::from_file(file)?).connect().await?;
    run(&client, &mut io::stdout()).await?;
    Ok(client.close().await?)
}

pub(crate) async fn run(client: &Client, output: &mut impl io::Write) -> Result<(), Box<dyn Error>> {
    // A put returns once two nodes have the value on disk, so the counter survives a restart of the cluster.
    let counters = match client.create_namespace(NamespaceSpec::durable(NAMESPACE)).await {
        Err(NamespaceError::Exists { .. }) => client.namespace(NAMESPACE).await?,
        created => created?,
    };
    let mut numbers = try_join_all((0..4).map(|_| next_number(&counters, "runs"))).await?;
    numbers.sort_unstable();
    writeln!(output, "run numbers: {numbers:?}")?;
    Ok(())
}

async fn next_number(counters: &Namespace, key: &str) -> Result<u64, Box<dyn Error>> {
    loop {
        let (number, version) = match counters.get(key).await? {
            Some(value) => (std::str::from_utf8(&value.bytes)?.parse::<u64>()? + 1, Some(value.version)),
            None => (1, None),
        };
        // Without a version, the put succeeds only if the key does not exist.
        match counters.put_with(key, number.to_string(), PutMode::Compare(version)).await {
            Ok(_) => return Ok(number),
            // Another caller took this number.
            Err(PutError::CompareFailed { .. }) => {}
            Err(error) => return Err(error.into()),
        }
    }
}

//! Shares KV blocks between two processes, as two inference engines do.
//!
//! Start `quarry up`, export the `QUARRY_CLUSTER` that it prints, and run:
//!
//! ```sh
//! cargo run -p quarry-client --example share_blocks -- store
//! cargo run -p quarry-client --example share_blocks -- load
//! ```

use bytes::Bytes;
use quarry_client::{
    Client, Cluster, NamespaceError, NamespaceSpec,
    blocks::{BlockClient, BlockKey, BlockOptions},
};
use std::{env, error::Error, io, path::Path, time::Duration};

const NAMESPACE: &str = "example-blocks";
const BLOCK_BYTES: usize = 256 << 10;

// Each word stands for a block of tokens. The two prompts share their first three blocks.
const FIRST_PROMPT: [&str; 4] = ["the", "capital", "of", "France"];
const SECOND_PROMPT: [&str; 4] = ["the", "capital", "of", "Peru"];

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let file = env::var_os("QUARRY_CLUSTER").ok_or("set QUARRY_CLUSTER to a cluster file")?;
    match env::args().nth(1).as_deref() {
        Some("store") => store(Path::new(&file), &mut io::stdout()).await,
        Some("load") => load(Path::new(&file), &mut io::stdout()).await,
        _ => Err("pass store or load".into()),
    }
}

pub(crate) async fn store(cluster_file: &Path, output: &mut impl io::Write) -> Result<(), Box<dyn Error>> {
    let blocks = connect(cluster_file).await?;
    let computed = block_keys(&FIRST_PROMPT).into_iter().zip(FIRST_PROMPT.map(|word| vec![compute(word)]));
    // A job never fails: its outcome says which blocks it has stored. A block that already exists counts as stored.
    let stored = blocks.store(computed.collect(), None).await;
    blocks.close().await;
    writeln!(output, "stored {} blocks", leading_hits(&stored.ok))?;
    Ok(())
}

pub(crate) async fn load(cluster_file: &Path, output: &mut impl io::Write) -> Result<(), Box<dyn Error>> {
    let blocks = connect(cluster_file).await?;
    let keys = block_keys(&SECOND_PROMPT);
    // The lookup locks its hits, so that eviction cannot take them before the load.
    let found = blocks.lookup(&keys, None).await;
    let prefix = &keys[..leading_hits(&found.ok)];

    // A load reads into registered memory, with buffers of the sizes that the blocks were stored from.
    let memory = blocks.client()?.buffers(16 * BLOCK_BYTES)?;
    let mut buffers = Vec::new();
    for _ in prefix {
        buffers.push(vec![memory.take(BLOCK_BYTES).await?]);
    }
    let (mut buffers, loaded) = blocks.load(prefix, None).read_into(buffers).await;
    let hits = leading_hits(&loaded.ok);
    for (block, word) in buffers.iter_mut().zip(SECOND_PROMPT).take(hits) {
        assert!(block[0].bytes()[..] == compute(word)[..], "a loaded block has the stored bytes");
    }

    // Closing releases the locks. An engine that keeps running calls `unlock` for each hit instead.
    blocks.close().await;
    writeln!(output, "loaded {hits} of {} blocks", keys.len())?;
    Ok(())
}

async fn connect(cluster_file: &Path) -> Result<BlockClient, Box<dyn Error>> {
    // In a deployment, an administrator creates the namespace once.
    let admin = Client::builder(Cluster::from_file(cluster_file)?).connect().await?;
    match admin.create_namespace(NamespaceSpec::cache(NAMESPACE)).await {
        Ok(_) | Err(NamespaceError::Exists { .. }) => admin.close().await?,
        Err(error) => return Err(error.into()),
    }
    let mut options = BlockOptions::new(NAMESPACE);
    // A job that takes longer counts as a miss. An engine would keep the default of 1 s.
    options.budget = Duration::from_secs(30);
    Ok(BlockClient::connect(Cluster::from_file(cluster_file)?, options).await?)
}

/// A block's KV depends on the model and on all tokens up to its end, so its key covers both.
fn block_keys(prompt: &[&str]) -> Vec<BlockKey> {
    (1..=prompt.len()).map(|end| BlockKey::new(format!("my-model {:?}", &prompt[..end]))).collect()
}

/// Stands in for the model.
fn compute(word: &str) -> Bytes {
    word.bytes().cycle().take(BLOCK_BYTES).collect()
}

/// An engine can use a prompt only up to its first missing block.
fn leading_hits(ok: &[bool]) -> usize {
    ok.iter().take_while(|is_hit| **is_hit).count()
}

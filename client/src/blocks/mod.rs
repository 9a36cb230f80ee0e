//! KV-cache blocks for inference engines and routers. Jobs never fail: an error counts as a miss.
//!
//! A block is a list of buffers under a key of any length, and the first store of a key wins. A lookup *locks* its hits,
//! so that they can be loaded despite eviction and deletes.
//!
//! ```no_run
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! use quarry_client::Cluster;
//! use quarry_client::blocks::{BlockClient, BlockKey, BlockOptions};
//!
//! let blocks = BlockClient::connect(Cluster::from_file("cluster.toml")?, BlockOptions::new("kv")).await?;
//! let prompt = [BlockKey::new("hash of tokens 0..256"), BlockKey::new("hash of tokens 0..512")];
//! blocks.store(vec![(prompt[0].clone(), vec![vec![7; 4096].into()])], None).await;
//!
//! let found = blocks.lookup(&prompt, None).await;
//! assert_eq!(found.ok, [true, false]);
//! let memory = blocks.client()?.buffers(1 << 20)?;
//! let load = blocks.load(&prompt[..1], None);
//! blocks.unlock(&prompt[..1]);
//! let (mut buffers, loaded) = load.read_into(vec![vec![memory.take(4096).await?]]).await;
//! assert!(loaded.ok[0] && buffers[0][0].bytes() == [7; 4096]);
//! blocks.close().await;
//! # Ok(())
//! # }
//! ```

// `client` admits jobs and runs them on the connection of `link`. `read`, `store` and `clear` do the work.
// They build on `values` (how a block is stored), `index` (finding values), `hits` (keeping found blocks readable),
// `uses` (the order of eviction) and `budget` (time limits).
mod budget;
mod clear;
mod client;
mod error;
mod hits;
mod index;
mod link;
mod options;
mod outcome;
mod read;
mod stats;
mod store;
mod uses;
mod values;

pub use client::{BlockClient, Load};
pub use error::BlockError;
pub use options::BlockOptions;
pub use outcome::Outcome;
pub use stats::{BlockStats, JobStats};
pub use values::key::{BlockKey, Group, KeyPrefix};
pub use values::layout::{PART_BYTES, WHOLE_BYTES, check_block};

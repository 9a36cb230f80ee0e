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

// `key` names blocks, and `layout` maps them to values. `index` (with `unpack`) finds those at the `leaders`.
// `lookup` (with `search`), `load`, `store` (with `inspect` and `write`) and
// `clear` run the jobs, in `pieces`, and `guard` (with `window`, `congestion`, `stall` and `breaker`) limits their time.
// `locks` holds each `hit`, `late_pins` pins the leased ones, and `keeper` renews the pins. `uses` tells eviction the order
// of a prompt, and `recent_groups` gives a touch its groups.
mod breaker;
mod clear;
mod client;
mod congestion;
mod error;
mod guard;
mod heads;
mod hit;
mod index;
mod inspect;
mod keeper;
mod key;
mod late_pins;
mod layout;
mod leaders;
mod link;
mod load;
mod locks;
mod lookup;
mod options;
mod outcome;
mod pieces;
mod recent_groups;
mod search;
mod stall;
mod stats;
mod store;
mod unpack;
mod uses;
mod window;
mod write;

pub use client::{BlockClient, Load};
pub use error::BlockError;
pub use key::{BlockKey, Group, KeyPrefix};
pub use layout::{PART_BYTES, WHOLE_BYTES, check_block};
pub use options::BlockOptions;
pub use outcome::Outcome;
pub use stats::{BlockStats, JobStats};

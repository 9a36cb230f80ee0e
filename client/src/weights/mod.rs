//! Live weights: a trainer publishes versions of a model, and servers follow.
//!
//! ```no_run
//! # async fn example(client: quarry_client::Client) -> Result<(), Box<dyn std::error::Error>> {
//! use quarry_client::weights::{Layout, Rewind, Slice, Tensor};
//! use std::time::Duration;
//!
//! let policy = client.weights("models", "math-7").await?;
//! let head = Slice::whole(Tensor::new("lm_head.weight", "BF16", [1024, 64]));
//! let layout = Layout::plan(&[vec![head.clone()]])?;
//! let attempt = policy.begin(100, Rewind::Refuse).await?;
//! policy.write(attempt, &layout, 0, &[(head.clone(), vec![0_u8; 1024 * 64 * 2])]).await?;
//! policy.commit(attempt, &layout).await?;
//!
//! let version = policy.wait(None, Duration::from_secs(60)).await?;
//! let mut targets = [(head, vec![0_u8; 1024 * 64 * 2])];
//! version.read_into(&mut targets).await?;
//! # Ok(())
//! # }
//! ```
//!
//! A version consists of ordinary values: its *packs*, which hold *tiles* of its tensors, and its manifest. It exists
//! once the model's *head* in the directory names it. The crate `quarry-head` decides how that changes. Keeps *Whole
//! versions* and *Holds hold*.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `tensor`, `region` | tensors, their slices, and the rows that two of those share |
//! | `layout`, `packs`, `index` | the manifest, the packs that follow from it, and an index of those |
//! | `files` | the small files of a version |
//! | `fleet` | what the reports of servers mean for a wait |
//! | `model` | the calls about one model's head |
//! | `handle`, `publish`, `collect` | [`Weights`], with the steps of a trainer and the deletion of retired versions |
//! | `releases`, `usage` | tags and copies, and what else fills the quota |
//! | `readers`, `held`, `parts` | holds and reports, a version that a reader holds, and how to read it in several calls |
//! | `read`, `write` | the *transfers*, which move packs between the caller's slices and the cluster |
//! | `slices`, `window`, `threads` | what both transfers use: the places of tiles, registered memory, and parallel copies |

mod collect;
mod error;
mod files;
mod fleet;
mod handle;
mod held;
mod index;
mod layout;
mod model;
mod packs;
mod parts;
mod publish;
mod quota;
mod read;
mod readers;
mod region;
mod releases;
mod slices;
mod tensor;
mod threads;
mod usage;
mod window;
mod write;

pub use error::WeightsError;
pub use files::Files;
pub use fleet::{ServerInfo, ServerState};
pub use handle::Weights;
pub use held::HeldVersion;
pub use layout::Layout;
pub use parts::Part;
pub use quarry_head::{Attempt, HeadError, Rewind, VersionId, VersionInfo, VersionName};
pub use readers::Reporter;
pub use tensor::{Slice, Tensor};
pub use usage::{Contents, Leftover, LeftoverState};

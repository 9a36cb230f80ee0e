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
//! once the model's *head* in the directory names it. Keeps *Whole versions* and *Holds hold*.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `tensor`, `region` | tensors, their slices, and copies between those |
//! | `layout`, `packs` | the manifest, and the packs that follow from it |
//! | `head`, `keys` | the versions of a model, how a trainer changes them, and their keys |
//! | `model` | the calls about one model's head |
//! | `handle`, `publish`, `collect` | [`Weights`], with the steps of a trainer and the deletion of retired versions |
//! | `readers`, `held`, `transfer` | holds and reports, reading a version, and moving its packs |

mod collect;
mod error;
mod handle;
mod head;
mod held;
mod keys;
mod layout;
mod model;
mod packs;
mod publish;
mod readers;
mod region;
mod tensor;
mod transfer;

pub use error::WeightsError;
pub use handle::{ServerInfo, Weights};
pub use head::{Attempt, Rewind, VersionId, VersionInfo};
pub use held::HeldVersion;
pub use layout::Layout;
pub use readers::Reporter;
pub use tensor::{Slice, Tensor};

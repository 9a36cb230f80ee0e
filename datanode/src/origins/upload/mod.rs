//! Uploads the parts of objects in the background, within the limits of the namespace and the node.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `staging` | admitting and supervising the uploads of parts |
//! | `part` | streaming one part from the journal and from other holders |
//! | `single` | uploading a small object by one request |
//! | `background` | the threads that parts run on |
//! | `rate_limiter` | limiting the bytes per second, without I/O |
//! | `throttle` | slowing parts down while reads need the CPU |

pub(crate) mod background;
mod page_crcs;
pub(crate) mod part;
pub(crate) mod rate_limiter;
mod single;
pub(crate) mod staging;
pub(crate) mod throttle;

//! Takes each request through `s3s` twice: as it was sent, to verify its signature, and in its plain form, to parse it.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `pipeline` | the order of the steps below |
//! | `exchange` | the state of one request |
//! | `library` | the settings of `s3s` in both passes |
//! | `signature` | before `s3s`: the signature is SigV4, and covers every header that has an effect |
//! | `verify` | the first pass |
//! | `access` | in the second pass, before the body: the operation is supported, and the caller may use it |
//! | `body`, `chunks` | while the body is read: its pace, and the size of what `s3s` buffers |
//! | `reply` | what every reply has: a request ID, and the code of an error |

mod access;
mod body;
mod chunks;
mod exchange;
mod library;
mod pipeline;
mod reply;
mod signature;
mod verify;

pub(crate) use exchange::Exchange;
pub(crate) use pipeline::Front;

use exchange::Progress;

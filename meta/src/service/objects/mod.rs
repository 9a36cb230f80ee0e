//! The `Objects` service.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `server` | the entry point of each call |
//! | `namespaces` | the calls about namespaces |
//! | `open`, `sessions`, `batches` | the calls of a put |
//! | `multipart` | the calls of a multipart upload |
//! | `key_check` | whether the origin lets a put use its key |
//! | `overwrite` | the conditions of a put |
//! | `room` | sharing the journals among puts |
//! | `records` | the calls about published objects |
//! | `pages` | the pages of small objects in the reply to a stat |
//! | `md5` | the MD5 that a gateway computes after a put |
//! | `markers` | the objects that markers name |
//! | `revalidation` | uploaded objects that another program may have replaced |
//! | `vanished` | uploaded objects that the origin may have lost |
//! | `keys`, `mark`, `refusal` | checks and conversions that the handlers share |

mod batches;
mod key_check;
mod keys;
mod mark;
mod markers;
mod md5;
mod multipart;
mod namespaces;
mod open;
mod overwrite;
mod pages;
mod records;
mod refusal;
mod revalidation;
mod room;
mod server;
mod sessions;
mod vanished;

use refusal::refused;
pub(crate) use revalidation::Revalidations;
pub(crate) use server::ObjectsService;

//! Reads the pages of an open session. Equal checksums do not prove equal bytes, so a writer that relies on a page from
//! an earlier attempt compares the bytes. A put without repeats never comes here.

use super::session::PutSession;
use crate::{
    error::GetError,
    limits::deadline::Deadline,
    read::{Access, PageGet},
    shared::Shared,
};
use bytes::Bytes;
use tokio::time::Instant;

/// The page with this number in its key; `None` if the session does not have it.
pub(crate) async fn page(
    shared: &Shared,
    PutSession { shards, key, version }: &PutSession,
    number: u32,
    deadline: Instant,
) -> Result<Option<Bytes>, GetError> {
    let key = key.page(*version, number).to_key();
    let get = PageGet {
        namespace: shards.namespace,
        key,
        access: Access::Scan,
        range: None,
        located: None,
        resident: None,
        waits_for_holders: true,
    };
    Ok(Box::pin(shared.reader.get_page(get, &mut None, &Deadline::fixed(deadline))).await?.map(|page| page.bytes))
}

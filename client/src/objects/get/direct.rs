//! Reads a range of an object straight into the caller's buffer.
//!
//! The buffer is cut into one part per page, so that a page can be verified while others arrive. Pages may end in any
//! order, so a slow node does not idle the other links. The reads run in the caller's task: after a cancellation, only
//! operations of the fabric still hold parts.

use super::{
    page_reader::PageReader,
    plan::{PageRequest, ReadPlan},
    stream::{AHEAD_MAX, AHEAD_MIN},
    tally::Tally,
};
use crate::{boxed, endpoints::buffers::Buffer, limits::TimeLimit, objects::error::ObjectError, read::Access};
use futures::{StreamExt as _, stream::FuturesUnordered};
use std::{collections::BTreeMap, ops::Range};

/// Reads `range`, which lies within the object and fits the buffer. The buffer is back in its place on return.
#[boxed]
pub(crate) async fn read(
    reader: &PageReader,
    range: Range<u64>,
    access: Access,
    buffer: &mut Option<Buffer>,
) -> Result<usize, ObjectError> {
    let limit = reader.objects.limit()?;
    let mut plan = ReadPlan::new(reader.layout.clone(), range.clone(), access, false);
    let reads_all_pages = plan.pages == (0..reader.layout.pages());
    // A read of all pages sums their CRCs itself, to verify the object's checksum. Others add to the reader's sum.
    let mut tally = if reads_all_pages { Some(Tally::default()) } else { None };
    let mut unread = buffer.take();
    let mut reads = FuturesUnordered::new();
    let mut result = Ok(());
    let mut permits = Vec::new();
    let mut filled = BTreeMap::new();
    loop {
        // `AHEAD_MIN` pages may always be in flight. Each further one needs a permit, which all reads of the client
        // share.
        let wanted = AHEAD_MAX.min(reads.len() + plan.pages.len()).saturating_sub(AHEAD_MIN + permits.len());
        permits.extend((0..wanted).map_while(|_| reader.objects.shared.objects.try_read_ahead()));
        // After an error the reads in flight still finish, because they hold parts of the buffer.
        while result.is_ok()
            && reads.len() < AHEAD_MIN + permits.len()
            && let Some(page) = plan.next()
        {
            let (part, rest) = unread.take().expect("the range fits the buffer").split(length(&page.wanted));
            unread = rest;
            reads.push(fill(reader, page, part, limit));
        }
        let Some((number, part, crc)) = reads.next().await else { break };
        filled.insert(number, part);
        result = result.and_then(|()| crc.and_then(|crc| reader.verify(tally.as_mut(), number, crc)));
    }
    *buffer = filled.into_values().chain(unread).reduce(Buffer::join);
    result.map(|()| length(&range))
}

/// Fills `part`, and returns it with the number and the CRC of the page.
async fn fill(
    reader: &PageReader,
    page: PageRequest,
    part: Buffer,
    limit: TimeLimit,
) -> (u32, Buffer, Result<u32, ObjectError>) {
    // Only a whole page can arrive directly in `part`. If the read returns bytes instead, they are copied there.
    let is_whole = part.len() == length(&reader.layout.page(page.number));
    let (mut lent, kept) = if is_whole { (Some(part), None) } else { (None, Some(part)) };
    let result = reader.read(&page, &mut lent, limit).await;
    let mut part = lent.or(kept).expect("a read returns its buffer");
    if let Some(found) = result.as_ref().ok().filter(|found| !found.bytes.is_empty()) {
        part.bytes().copy_from_slice(&found.bytes[found.indices(&page.wanted)]);
    }
    (page.number, part, result.map(|found| found.page_crc))
}

fn length(range: &Range<u64>) -> usize {
    usize::try_from(range.end - range.start).expect("the range fits in memory")
}

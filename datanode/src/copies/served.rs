//! Serves ranges of a region to clients that have no read key. Keeps *Namespaces stay apart*.
//!
//! The reply takes the place of a one-sided read, so the client checks its lease, header and CRC as usual. Only the
//! confirmed frames of the requested namespace are copied, and all other bytes are zero. The scope layer has checked
//! that the caller may use that namespace.
//!
//! Copying and encrypting a large range takes a worker for a millisecond. Each namespace therefore has only a few such
//! reads in the runtime's queue, and they start only when that has drained. A crowd of readers then waits in its own line,
//! and not in front of other teams' calls.

use crate::memory::{confirmed::FrameBytes, store::Store};
use parking_lot::Mutex;
use quarry_fabric::Memory;
use quarry_proto::{convert::required, refusal::Refusal, v1};
use quarry_wire::{
    ids::{NamespaceId, RegionIndex},
    limits::{REGION_BYTES_MAX, SERVED_BYTES_MAX},
};
use std::{collections::BTreeMap, ops::Range, sync::Arc};
use tokio::{runtime::Handle, sync::Semaphore, task::yield_now};

/// A shorter range costs no more than any other call.
const LARGE_BYTES_MIN: u32 = 64 << 10;

/// Answers `ReadFrames`.
#[derive(Default)]
pub(crate) struct ServedReads {
    /// The namespaces that have large reads now. Each has a permit per worker.
    lines: Mutex<BTreeMap<u32, Arc<Semaphore>>>,
}

impl ServedReads {
    pub(crate) async fn read(
        &self,
        store: &Store,
        request: v1::ReadFramesRequest,
    ) -> Result<v1::ReadFramesReply, Refusal> {
        if request.range.is_none_or(|range| range.bytes < LARGE_BYTES_MIN) {
            return read_frames(store, request);
        }
        let line = {
            let mut lines = self.lines.lock();
            lines.retain(|_, line| Arc::strong_count(line) > 1);
            let new = || Arc::new(Semaphore::new(Handle::current().metrics().num_workers()));
            Arc::clone(lines.entry(request.namespace).or_insert_with(new))
        };
        let _turn = line.acquire().await.expect("the semaphore is never closed");
        yield_now().await;
        read_frames(store, request)
    }
}

fn read_frames(store: &Store, request: v1::ReadFramesRequest) -> Result<v1::ReadFramesReply, Refusal> {
    let v1::MemoryRange { region, offset, bytes: length } = required("range", request.range)?;
    if u64::from(length) > SERVED_BYTES_MAX || offset > REGION_BYTES_MAX {
        let expected = format_args!("at most {SERVED_BYTES_MAX} bytes of a region");
        return Err(Refusal::malformed("range", expected, format_args!("{length} bytes at {offset}")));
    }
    let region = (RegionIndex(region), required("incarnation", request.incarnation)?.into());
    let range = offset..offset + u64::from(length);
    let list = || {
        let listed = store.lock().frames_within(region, NamespaceId(request.namespace), &range);
        listed.ok_or_else(|| Refusal::malformed("incarnation", "the current one of a region", region.1))
    };
    Ok(v1::ReadFramesReply { bytes: copy_listed(&range, list)?.into() })
}

/// Returns `range`, with the frames that `list` names before and after the copy. The copy runs outside the store's lock,
/// so that it delays neither writers nor other readers.
fn copy_listed(
    range: &Range<u64>,
    mut list: impl FnMut() -> Result<(Arc<Memory>, Vec<FrameBytes>), Refusal>,
) -> Result<Vec<u8>, Refusal> {
    let index = |at: u64| usize::try_from(at).expect("a region fits in memory");
    let place = |frame: &FrameBytes| index(frame.start - range.start)..index(frame.end - range.start);
    let (memory, copied) = list()?;
    let mut bytes = vec![0; index(range.end - range.start)];
    for frame in &copied {
        memory
            .copy_out(index(frame.start), &mut bytes[place(frame)])
            .expect("a confirmed frame lies inside its region");
    }
    // A slot may have been granted again meanwhile. Its new writer got a key only after the frame had left the list.
    let (_, remaining) = list()?;
    if remaining != copied {
        for frame in copied.iter().filter(|frame| remaining.binary_search(frame).is_err()) {
            bytes[place(frame)].fill(0);
        }
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::memory::confirmed::{ConfirmedFrames, tests::grant};

    #[test]
    fn a_frame_whose_slot_is_granted_again_during_the_copy_is_erased() {
        let memory = Memory::allocate(4096).unwrap();
        memory.copy_in(0, b"ours..OURS..").unwrap();
        let (ours, theirs) = (grant(1, 1, 6, 2), grant(2, 2, 6, 1));
        let mut frames = ConfirmedFrames::default();
        frames.arm(&ours, &(0..12));
        frames.confirm(ours.id, 0, 4);
        frames.confirm(ours.id, 6, 4);
        let list = || {
            let listed = frames.within(ours.namespace, &(2..12));
            frames.arm(&theirs, &(6..12));
            memory.copy_in(6, b"theirs").unwrap();
            Ok((Arc::clone(&memory), listed))
        };
        assert_eq!(copy_listed(&(2..12), list).unwrap(), b"rs\0\0\0\0\0\0\0\0");
    }
}

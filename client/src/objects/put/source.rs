//! Where the bytes of a page come from. A source can fill a frame again, so a page can be retried.

use super::ledger::check_length;
use crate::{checksum, objects::error::ObjectError, write::page::PageFrame};
use bytes::Bytes;
use std::{
    fs::File,
    io::{self, ErrorKind},
    ops::Range,
    os::unix::fs::FileExt as _,
    sync::Arc,
    time::SystemTime,
};
use tokio::time::{Instant, timeout_at};

#[derive(Debug)]
pub(crate) enum Source {
    Memory(Bytes),
    File { file: Arc<File>, offset: u64, bytes: usize },
}

impl Source {
    pub(crate) const fn len(&self) -> usize {
        match self {
            Self::Memory(bytes) => bytes.len(),
            Self::File { bytes, .. } => *bytes,
        }
    }

    /// Fills the payload of `frame`, and returns the frame with the payload's checksum.
    pub(crate) async fn fill(&self, mut frame: PageFrame, deadline: Instant) -> io::Result<(PageFrame, u32)> {
        match self {
            Self::Memory(bytes) => {
                let crc = checksum::copied(bytes, frame.payload_mut());
                Ok((frame, crc))
            }
            Self::File { file, offset, .. } => {
                let file = Arc::clone(file);
                let offset = *offset;
                blocking(deadline, move || {
                    read_at(&file, offset, frame.payload_mut())?;
                    let crc = checksum::of(frame.payload_mut());
                    Ok((frame, crc))
                })
                .await
            }
        }
    }

    /// Fails unless the source has the bytes of `stored`.
    pub(crate) async fn check_equals(&self, stored: Bytes, deadline: Instant) -> io::Result<()> {
        let current = match self {
            Self::Memory(bytes) => bytes.clone(),
            Self::File { file, offset, bytes } => {
                let file = Arc::clone(file);
                let offset = *offset;
                let mut current = vec![0; *bytes];
                blocking(deadline, move || read_at(&file, offset, &mut current).map(|()| Bytes::from(current))).await?
            }
        };
        if current == stored { Ok(()) } else { Err(changed()) }
    }
}

fn read_at(file: &File, offset: u64, into: &mut [u8]) -> io::Result<()> {
    file.read_exact_at(into, offset)
        .map_err(|error| if error.kind() == ErrorKind::UnexpectedEof { changed() } else { error })
}

/// A range of a regular file, and the file's state when the put began.
#[derive(Debug)]
pub(crate) struct FileWindow {
    file: Arc<File>,
    range: Range<u64>,
    /// The file's length and modification time.
    stamp: (u64, SystemTime),
}

impl FileWindow {
    pub(crate) async fn open(file: &File, range: Range<u64>, deadline: Instant) -> Result<Self, ObjectError> {
        if range.start > range.end {
            return Err(ObjectError::invalid("the range", "in ascending order", format_args!("{range:?}")));
        }
        // Reads in progress outlive a cancelled put, so they need their own file descriptor.
        let file = Arc::new(file.try_clone()?);
        let stamp = stamp(&file, deadline).await?;
        if stamp.0 < range.end {
            let why = format!("the file has {} bytes, but the range ends at {}", stamp.0, range.end);
            return Err(io::Error::new(ErrorKind::UnexpectedEof, why).into());
        }
        check_length(range.end - range.start)?;
        Ok(Self { file, range, stamp })
    }

    /// The window in pieces of `page_bytes`.
    pub(crate) fn pages(&self, page_bytes: usize) -> impl Iterator<Item = Source> + Send {
        self.range.clone().step_by(page_bytes).map(move |offset| {
            let bytes = usize::try_from(self.range.end - offset).map_or(page_bytes, |left| left.min(page_bytes));
            Source::File { file: Arc::clone(&self.file), offset, bytes }
        })
    }

    /// Fails if the file's length or modification time has changed. Writes through `mmap` may change neither.
    pub(crate) async fn check_unchanged(&self, deadline: Instant) -> io::Result<()> {
        if stamp(&self.file, deadline).await? == self.stamp { Ok(()) } else { Err(changed()) }
    }
}

pub(crate) fn changed() -> io::Error {
    io::Error::other("the file or buffer changed during the put")
}

async fn stamp(file: &Arc<File>, deadline: Instant) -> io::Result<(u64, SystemTime)> {
    let file = Arc::clone(file);
    let metadata = blocking(deadline, move || file.metadata()).await?;
    if !metadata.is_file() {
        return Err(io::Error::new(ErrorKind::InvalidInput, "it is not a regular file or memfd: put it as a stream"));
    }
    Ok((metadata.len(), metadata.modified()?))
}

async fn blocking<T: Send + 'static>(
    deadline: Instant,
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let timed_out = |_| io::Error::new(ErrorKind::TimedOut, "the file system did not respond in time");
    timeout_at(deadline, tokio::task::spawn_blocking(work)).await.map_err(timed_out)??
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[tokio::test]
    async fn a_window_needs_a_regular_file_that_is_long_enough_and_stays_unchanged() {
        let deadline = Instant::now() + Duration::from_secs(600);
        let (file, folder) = (tempfile::tempfile().unwrap(), tempfile::tempdir().unwrap());
        file.set_len(30).unwrap();
        let short = FileWindow::open(&file, 5..31, deadline).await.unwrap_err();
        assert!(short.to_string().contains("has 30 bytes"), "{short}");
        let irregular = FileWindow::open(&File::open(folder.path()).unwrap(), 0..0, deadline).await.unwrap_err();
        assert!(irregular.to_string().contains("not a regular file"), "{irregular}");

        let window = FileWindow::open(&file, 5..30, deadline).await.unwrap();
        assert_eq!(window.pages(10).map(|page| page.len()).collect::<Vec<_>>(), [10, 10, 5]);
        window.check_unchanged(deadline).await.unwrap();
        file.set_modified(SystemTime::UNIX_EPOCH).unwrap();
        assert!(window.check_unchanged(deadline).await.unwrap_err().to_string().contains("changed"));
    }
}

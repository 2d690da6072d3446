//! Receives the content of writes: short content into memory, and longer content into a temporary file.
//!
//! Invariants: an upload holds a few buffers however long it is, and an upload that breaks off
//! leaves no file. Threads: the runtime, and a blocking thread for each long upload.

use std::io::{self, Write};

use bytes::Bytes;
use cellfs_base::limit::SMALL_FILE_BYTES_MAX;
use cellfs_base::tasks;
use cellfs_base::thresholds::Thresholds;
use cellfs_base::volume_limits::LimitRefusal;
use cellfs_cell::volumes::incoming_room::IncomingRoom;
use cellfs_storage::chunk::ChunkedFile;
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::{self, BoxStream};
use tempfile::{NamedTempFile, TempPath};
use tokio::sync::mpsc::{Receiver, channel};
use tokio_util::io::ReaderStream;

use super::error::{CONTENT_BYTES_MAX, FilesError, FilesResult};

/// Buffers between the client and the disk.
const QUEUED_BUFFERS: usize = 16;
/// The disk starts to write each time that this much has arrived, which shortens the final sync.
pub(crate) const WRITEBACK_BYTES: u64 = 8 << 20;
/// Bytes per read of a temporary file.
const READ_BYTES: usize = 256 << 10;

/// The content of the writes in an operation, one after the other.
pub trait UploadSource: Send {
    /// Returns whether the content may be so long that an early refusal is worth a second lookup.
    fn is_long(&self) -> bool {
        true
    }

    /// Returns the length of all content, if the client has stated it.
    fn stated_len(&self) -> Option<u64> {
        None
    }

    /// Returns the content of the next write if all of it has arrived before the operation began.
    fn take_whole(&mut self) -> Option<ReceivedBody> {
        None
    }

    /// Returns the next bytes of the current write, or `None` at its end. A further call begins the
    /// next write. A client that stalls gives the error `TimedOut`.
    fn next_buffer(&mut self) -> BoxFuture<'_, io::Result<Option<Bytes>>>;
}

/// The quota of a volume, and the bytes that an operation may still bring. The commit decides in the end.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct UploadRoom(pub(super) Option<(u64, u64)>);

impl UploadRoom {
    /// Returns the room that is left after some bytes.
    pub(super) fn take(self, bytes: u64) -> Result<Self, LimitRefusal> {
        let take = |(quota, room): (u64, u64)| {
            Ok((
                quota,
                room.checked_sub(bytes)
                    .ok_or(LimitRefusal::OverQuota(quota))?,
            ))
        };
        self.0.map(take).transpose().map(Self)
    }
}

/// Content that has arrived completely.
#[derive(Debug)]
pub enum ReceivedBody {
    /// Content in memory.
    Buffered(Vec<u8>),
    /// A temporary file without writers, and its length.
    Spooled(TempPath, u64),
    /// Such a file whose chunks and hash are known already.
    Chunked(TempPath, ChunkedFile),
}

impl UploadSource for ReceivedBody {
    fn is_long(&self) -> bool {
        false
    }

    fn take_whole(&mut self) -> Option<ReceivedBody> {
        Some(std::mem::take(self))
    }

    fn next_buffer(&mut self) -> BoxFuture<'_, io::Result<Option<Bytes>>> {
        Box::pin(async move { Ok(None) })
    }
}

impl Default for ReceivedBody {
    fn default() -> Self {
        Self::Buffered(Vec::new())
    }
}

impl ReceivedBody {
    /// Reads one write from a source. `create_file` runs only if the content is long, and may return
    /// a guard that is held until the content has arrived.
    pub(super) async fn receive<G>(
        source: &mut dyn UploadSource,
        room: UploadRoom,
        disk: Option<IncomingRoom>,
        create_file: impl Future<Output = FilesResult<(NamedTempFile, G)>>,
    ) -> FilesResult<Self> {
        let mut start = Vec::new();
        while start.len() as u64 <= SMALL_FILE_BYTES_MAX {
            match source
                .next_buffer()
                .await
                .map_err(FilesError::from_upload)?
            {
                Some(buffer) => start.extend_from_slice(&buffer),
                None => return Ok(Self::Buffered(start)),
            }
        }

        let (file, _guard) = create_file.await?;
        let (send, buffers) = channel(QUEUED_BUFFERS);
        let writing = tasks::spawn_blocking(move || write_buffers(file, buffers, disk.as_ref()));
        let mut next = Some(Bytes::from(start));
        let mut len = 0;
        while let Some(buffer) = next {
            len += buffer.len() as u64;
            if len > CONTENT_BYTES_MAX {
                return Err(FilesError::ContentTooLong);
            }
            room.take(len)?;
            // The writer stops only after an error, which is returned below.
            if send.send(buffer).await.is_err() {
                break;
            }
            next = source
                .next_buffer()
                .await
                .map_err(FilesError::from_upload)?;
        }
        drop(send);
        let path = writing.await.map_err(FilesError::failed)??;
        Ok(Self::Spooled(path, len))
    }

    /// Returns the length of the content in bytes.
    pub fn size(&self) -> u64 {
        match self {
            Self::Buffered(bytes) => bytes.len() as u64,
            Self::Spooled(_, len) => *len,
            Self::Chunked(_, chunks) => chunks.len,
        }
    }

    /// Returns the room that storing the content takes. A large file stays where it is, and a short one passes through
    /// the journal or a temporary file.
    pub(super) fn count_stored_room(&self) -> u64 {
        match self.size() {
            len if len <= SMALL_FILE_BYTES_MAX => 2 * len,
            len if len <= Thresholds::current().large_file_bytes => len,
            _ => 0,
        }
    }

    /// Reads the content again, for a leader. The stream may outlive the body.
    pub fn replay(&self) -> io::Result<BoxStream<'static, io::Result<Bytes>>> {
        Ok(match self {
            Self::Buffered(bytes) => stream::iter([Ok(bytes.clone().into())]).boxed(),
            Self::Spooled(path, _) | Self::Chunked(path, _) => {
                let file = tokio::fs::File::from_std(std::fs::File::open(path)?);
                ReaderStream::with_capacity(file, READ_BYTES).boxed()
            }
        })
    }
}

impl FilesError {
    /// Translates an error of an [`UploadSource`].
    pub fn from_upload(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::TimedOut => Self::UploadStalled,
            _ => Self::UploadBroken(error.to_string()),
        }
    }
}

/// Writes the buffers until the channel closes. Dropping the result deletes the file.
fn write_buffers(
    mut file: NamedTempFile,
    mut buffers: Receiver<Bytes>,
    disk: Option<&IncomingRoom>,
) -> io::Result<TempPath> {
    let mut written = 0;
    let mut flushed = 0;
    while let Some(buffer) = buffers.blocking_recv() {
        if let Some(disk) = disk {
            disk.claim_blocking(buffer.len() as u64)?;
        }
        // The temporary file's own errors would name its path in the state directory.
        file.as_file_mut().write_all(&buffer)?;
        written += buffer.len() as u64;
        if written - flushed >= WRITEBACK_BYTES {
            cellfs_base::sys::start_writeback(file.as_file(), flushed..written);
            flushed = written;
        }
    }
    Ok(file.into_temp_path())
}

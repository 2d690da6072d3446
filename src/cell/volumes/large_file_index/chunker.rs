//! The dedicated thread that chunks and hashes incoming files.
//!
//! Chunking needs 28 MiB of buffers, and the allocator keeps freed memory per thread. On the
//! blocking pool, every pool thread would end up holding 28 MiB.
//!
//! Invariant: jobs run serially in arrival order, and callers block meanwhile. The thread starts
//! with the first job.

use std::fs::File;
use std::io;
use std::sync::Mutex;
use std::sync::mpsc::{SyncSender, sync_channel};

use cellfs_base::sync::lock;
use cellfs_storage::chunk::{ChunkedFile, cut};

struct ChunkingJob {
    file: File,
    reply: SyncSender<io::Result<ChunkedFile>>,
}

/// The thread of one node.
#[derive(Debug, Default)]
pub(crate) struct FileChunker {
    jobs: Mutex<Option<SyncSender<ChunkingJob>>>,
}

impl FileChunker {
    /// Splits a file into chunks and computes the hashes. Blocking.
    pub(crate) fn chunk_file(&self, file: File) -> io::Result<ChunkedFile> {
        let (to, done) = sync_channel(1);
        let mut job = ChunkingJob { file, reply: to };
        // Restart a dead thread, once.
        for _ in 0..2 {
            match self.job_sender()?.send(job) {
                Ok(()) => {
                    let died = |_| io::Error::other("the chunking thread panicked");
                    return done.recv().map_err(died).flatten();
                }
                Err(unsent) => {
                    job = unsent.0;
                    *lock(&self.jobs) = None;
                }
            }
        }
        Err(io::Error::other("the chunking thread is not running"))
    }

    fn job_sender(&self) -> io::Result<SyncSender<ChunkingJob>> {
        let mut jobs = lock(&self.jobs);
        if let Some(jobs) = &*jobs {
            return Ok(jobs.clone());
        }
        let (send, todo) = sync_channel::<ChunkingJob>(0);
        let name = "cellfs-chunker".to_owned();
        std::thread::Builder::new().name(name).spawn(move || {
            for job in todo {
                let done = cut::chunk_file(&job.file);
                drop(job.file);
                // The caller may be gone.
                let _ = job.reply.send(done);
            }
        })?;
        *jobs = Some(send.clone());
        Ok(send)
    }
}

//! The dedicated thread that chunks and hashes incoming files.
//!
//! Chunking needs 28 MiB of buffers, and the allocator keeps freed memory per thread. On the
//! blocking pool, every pool thread would end up holding 28 MiB.
//!
//! Invariant: jobs run serially in arrival order, and callers block meanwhile. The thread starts
//! with the first job and never exits.

use std::fs::File;
use std::io;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::sync::{Mutex, PoisonError};

use crate::chunk::{Survey, cut};

struct Job {
    file: File,
    to: SyncSender<io::Result<Survey>>,
}

static JOBS: Mutex<Option<SyncSender<Job>>> = Mutex::new(None);

/// Splits a file into chunks and computes the hashes. Blocking.
pub(super) fn survey(file: File) -> io::Result<Survey> {
    let (to, done) = sync_channel(1);
    let mut job = Job { file, to };
    // Restart a dead thread, once.
    for _ in 0..2 {
        let jobs = surveyor()?;
        match jobs.send(job) {
            Ok(()) => {
                let died = |_| io::Error::other("the chunking thread panicked");
                return done.recv().map_err(died).flatten();
            }
            Err(unsent) => {
                job = unsent.0;
                let mut jobs = JOBS.lock().unwrap_or_else(PoisonError::into_inner);
                *jobs = None;
            }
        }
    }
    Err(io::Error::other("the chunking thread is not running"))
}

fn surveyor() -> io::Result<SyncSender<Job>> {
    let mut jobs = JOBS.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some(jobs) = &*jobs {
        return Ok(jobs.clone());
    }
    let (send, todo) = sync_channel::<Job>(0);
    let name = "cellfs-survey".to_owned();
    std::thread::Builder::new().name(name).spawn(move || {
        for job in todo {
            let done = cut::survey(&job.file);
            drop(job.file);
            // The caller may be gone.
            let _ = job.to.send(done);
        }
    })?;
    *jobs = Some(send.clone());
    Ok(send)
}

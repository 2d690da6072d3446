//! `fsync` requests, which wait for other nodes if a level applies.
//!
//! Invariant: the local sync comes first, so a failed wait loses nothing. Threads: the adapter's,
//! and a pool for the waits.

use std::time::{Duration, Instant};

use fuser::{ReplyEmpty, Request};

use super::FuseAdapter;
use super::reply::reply_empty;
use super::requester::RequestingThread;
use crate::fs::FsResult;

/// After this long, an `fsync` that has not reached its level fails with `EIO`.
const LEVEL_TIMEOUT: Duration = Duration::from_secs(30);

impl FuseAdapter {
    /// Answers an `fsync` whose local part has ended with `local`.
    pub(super) fn finish_sync(
        &self,
        req: &Request,
        ino: u64,
        local: FsResult<()>,
        reply: ReplyEmpty,
    ) {
        let sync = match local.and_then(|()| self.fs.pending_sync(ino, self.shared.sync_level)) {
            Ok(Some(sync)) => sync,
            done => return reply_empty("fsync", ino, done.map(drop), reply),
        };
        let deadline = Instant::now() + LEVEL_TIMEOUT;
        let thread = RequestingThread::killable(req.pid());
        self.defer(&self.shared.syncers, thread, move |this, admitted| {
            let done = admitted.and_then(|()| this.fs.finish_sync(&sync, deadline));
            reply_empty("fsync", ino, done, reply);
        });
    }
}

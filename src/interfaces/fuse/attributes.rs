//! Serves the requests that set attributes or the size. Threads: the adapter's, and its pools.

use cellfs_volume::fs::{FsResult, SetAttr};
use fuser::{ReplyAttr, Request};

use super::FuseAdapter;
use super::failed_reads::FileEnding;
use super::reply::reply_attr;
use super::requester::RequestingThread;

impl FuseAdapter {
    pub(super) fn serve_setattr(&self, req: &Request, ino: u64, set: SetAttr, reply: ReplyAttr) {
        let sets_owner = set.uid.is_some() || set.gid.is_some();
        // A chown, or an unprivileged truncate, clears the set-id bits.
        let given = sets_owner && set.mode.is_none();
        // The kernel announces a passthrough write to a set-id file by a request that sets nothing.
        let is_empty = set.mode.is_none() && set.atime.is_none() && set.mtime.is_none();
        let clears = given || set.size.is_some() || is_empty && self.fs.has_passthrough_writer(ino);
        let ends_ids = given || req.uid() != Some(0);
        let only_empties = set.size == Some(0) && is_empty && !sets_owner;
        // Only truncating to a non-zero size needs the content.
        let fetched = set.size.is_some_and(|len| len > 0).then_some(ino);
        let thread = req.pid();
        let apply = move |this: &Self, admitted: FsResult<()>| {
            admitted?;
            if set.size.is_some() {
                this.shared
                    .failed_reads
                    .check(thread, ino, FileEnding::Replacement)?;
            }
            if clears {
                this.end_privileges(ino, ends_ids)?;
            }
            this.fs.setattr(ino, set)
        };

        let thread = RequestingThread::interruptible(req.pid());
        if only_empties
            && let Ok(Some(lease)) = self.fs.lease_of(ino)
            && self.fs.try_use_lease(lease).is_none()
        {
            return self.defer(&self.shared.lease_waiters, thread, move |this, admitted| {
                let done =
                    admitted.and_then(|()| match this.fs.use_lease_to_empty(ino, lease)? {
                        Some(_guard) => apply(this, this.fs.check_current(ino)),
                        None => this
                            .fs
                            .check_current(ino)
                            .and_then(|()| this.fs.getattr(ino)),
                    });
                reply_attr("setattr", ino, done, reply);
            });
        }
        let answer = move |this: &Self, admitted| {
            reply_attr("setattr", ino, apply(this, admitted), reply);
        };

        // An earlier store must not replace the time when the kernel writes it back. A truncation blocks writeback.
        if set.mtime.is_some() && set.size.is_none() && self.shared.mappable.may_have_stores(ino) {
            return self.defer(&self.shared.appenders, thread, move |this, admitted| {
                if admitted.is_err() {
                    return answer(this, admitted);
                }
                this.invalidate_from(ino, 0);
                this.run_change(thread, ino, None, answer);
            });
        }
        self.run_change(thread, ino, fetched, answer);
    }
}

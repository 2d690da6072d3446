//! The FUSE features that a mount requests from the kernel.
//!
//! Invariant: a feature that the kernel lacks never fails the mount. Runs once per session.

use std::sync::atomic::Ordering;

use fuser::{InitFlags, KernelConfig};

use super::Adapter;

impl Adapter {
    pub(super) fn negotiate_capabilities(&self, config: &mut KernelConfig) {
        // FUSE_HANDLE_KILLPRIV_V2: it is for us to end set-id bits and capabilities, and the kernel
        // need not ask for those before each write.
        // Not FUSE_ATOMIC_O_TRUNC: with it the kernel drops a file's pages before it sees that it
        // must refuse, since somebody runs the file.
        let wanted = [
            InitFlags::FUSE_PARALLEL_DIROPS,
            InitFlags::FUSE_DO_READDIRPLUS,
            InitFlags::FUSE_READDIRPLUS_AUTO,
            InitFlags::FUSE_CACHE_SYMLINKS,
            InitFlags::FUSE_EXPLICIT_INVAL_DATA,
            InitFlags::FUSE_HANDLE_KILLPRIV_V2,
            // It enforces access control lists, and leaves it to us what new files inherit, so
            // also the umask.
            InitFlags::FUSE_POSIX_ACL,
            InitFlags::FUSE_DONT_MASK,
        ];
        let offered = config.capabilities().bits();
        self.shared.offered.store(offered, Ordering::Relaxed);
        for flag in wanted {
            if config.add_capabilities(flag).is_err() {
                tracing::debug!(?flag, "the kernel does not offer this");
            }
        }
        // What is below may not be stacked itself; we may be.
        let offered = config.add_capabilities(InitFlags::FUSE_PASSTHROUGH).is_ok();
        self.shared
            .backings
            .works(offered && config.set_max_stack_depth(1).is_ok());
        if config.set_max_background(64).is_err() {
            tracing::debug!("the kernel limits background requests");
        }
    }
}

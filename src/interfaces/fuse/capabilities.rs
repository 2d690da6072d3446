//! The FUSE features that a mount requests from the kernel.
//!
//! Invariant: a feature that the kernel lacks never fails the mount. Runs once per session.

use std::sync::atomic::Ordering;

use cellfs_base::kernel::FuseFeatures;
use fuser::{InitFlags, KernelConfig};

use super::{FuseAdapter, resume};

impl FuseAdapter {
    pub(super) fn negotiate_capabilities(&self, config: &mut KernelConfig) {
        // With FUSE_HANDLE_KILLPRIV_V2 the daemon clears set-id bits and capabilities, which saves
        // a getxattr before every write. FUSE_ATOMIC_O_TRUNC is left out: the kernel would drop a
        // running executable's pages before rejecting the open.
        let wanted = [
            InitFlags::FUSE_PARALLEL_DIROPS,
            InitFlags::FUSE_DO_READDIRPLUS,
            InitFlags::FUSE_READDIRPLUS_AUTO,
            InitFlags::FUSE_CACHE_SYMLINKS,
            InitFlags::FUSE_EXPLICIT_INVAL_DATA,
            InitFlags::FUSE_HANDLE_KILLPRIV_V2,
            // The kernel enforces ACLs. The daemon applies default ACLs and the umask.
            InitFlags::FUSE_POSIX_ACL,
            InitFlags::FUSE_DONT_MASK,
            // These hold for the whole mount, and cannot be added later.
            InitFlags::FUSE_POSIX_LOCKS,
            InitFlags::FUSE_FLOCK_LOCKS,
        ];
        let offered = config.capabilities().bits();
        self.shared.offered.store(offered, Ordering::Relaxed);
        let features = FuseFeatures {
            restart_in_place: offered & resume::OFFERS_RESEND != 0,
            passthrough: config.capabilities().contains(InitFlags::FUSE_PASSTHROUGH),
        };
        features.note_detected();

        // A restart keeps the capabilities of the program that has mounted, so the layout of requests must not
        // change. Direct writes must arrive in order.
        config.remove_capabilities(InitFlags::FUSE_SETXATTR_EXT | InitFlags::FUSE_ASYNC_DIO);
        for flag in wanted {
            if config.add_capabilities(flag).is_err() {
                tracing::debug!(?flag, "the kernel does not support a FUSE capability");
            }
        }

        // Stack depth 1: backing files must not be on a stacked file system, but the mount can be
        // stacked on.
        let offered = config.add_capabilities(InitFlags::FUSE_PASSTHROUGH).is_ok();
        let is_supported = offered && config.set_max_stack_depth(1).is_ok();
        self.shared.backings.set_supported(is_supported);
        if config.set_max_background(64).is_err() {
            tracing::debug!("the kernel limits background requests");
        }
    }
}

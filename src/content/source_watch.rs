//! Tells the jobs that wait for content when its sources may have changed, and knows for how long this
//! node has been alone. Threads: any.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use cellfs_base::sync::lock;
use cellfs_cell::members::MemberService;
use cellfs_cell::objects::UPLOAD_KEY;
use cellfs_network::peers::PeerEvent;
use tokio::sync::Notify;

/// The signals of the jobs in `holds` and `old_downloads`.
#[derive(Debug)]
pub(crate) struct SourceWatch {
    /// When a connection last began or ended, or else when the node started.
    changed_at: Mutex<Instant>,
    /// Whether a member may have got git-lfs content since the members were last asked.
    has_new_uploads: AtomicBool,
    pub(super) review_due: Notify,
    pub(super) inquiry_due: Notify,
    pub(super) old_versions_due: Notify,
}

impl Default for SourceWatch {
    fn default() -> Self {
        Self {
            changed_at: Mutex::new(Instant::now()),
            has_new_uploads: AtomicBool::new(false),
            review_due: Notify::new(),
            inquiry_due: Notify::new(),
            old_versions_due: Notify::new(),
        }
    }
}

impl SourceWatch {
    pub(super) fn observe(&self, event: &PeerEvent) {
        if let PeerEvent::Up { .. } | PeerEvent::Down { .. } | PeerEvent::Lagged { .. } = event {
            *lock(&self.changed_at) = Instant::now();
            self.request_review();
            self.old_versions_due.notify_one();
        }
        if matches!(event, PeerEvent::MembershipChanged) {
            self.old_versions_due.notify_one();
        }
        if matches!(event, PeerEvent::State { key, .. } if key == UPLOAD_KEY) {
            self.has_new_uploads.store(true, Ordering::SeqCst);
            self.old_versions_due.notify_one();
        }
    }

    /// Returns whether a member has announced a git-lfs upload since the last call.
    pub(super) fn take_new_uploads(&self) -> bool {
        self.has_new_uploads.swap(false, Ordering::SeqCst)
    }

    /// Has the holds of all volumes looked at, after they have changed or content has arrived.
    pub(crate) fn request_review(&self) {
        self.review_due.notify_one();
        self.inquiry_due.notify_one();
    }

    /// Returns for how long no member has been connected.
    pub(super) fn time_alone(&self, members: &MemberService) -> Option<Duration> {
        let is_alone = members.connected().is_empty();
        is_alone.then(|| lock(&self.changed_at).elapsed())
    }
}

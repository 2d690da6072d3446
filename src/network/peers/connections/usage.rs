//! Tracks whether requests or forwarded packets use a link.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use cellfs_base::sync::lock;

/// The number of running uses of a link, and when the last one ended.
#[derive(Debug)]
pub(crate) struct LinkUsage(Mutex<(usize, Instant)>);

/// One use, which ends when the value is dropped.
#[derive(Debug)]
pub(crate) struct LinkUse(Arc<LinkUsage>);

impl LinkUsage {
    pub(crate) fn new() -> Arc<Self> {
        Arc::new(Self(Mutex::new((0, Instant::now()))))
    }

    pub(crate) fn begin(self: &Arc<Self>) -> LinkUse {
        lock(&self.0).0 += 1;
        LinkUse(Arc::clone(self))
    }

    /// Notes a use that takes no time.
    pub(crate) fn touch(&self) {
        lock(&self.0).1 = Instant::now();
    }

    pub(crate) fn is_idle_for(&self, time: Duration) -> bool {
        let (running, last) = *lock(&self.0);
        running == 0 && last.elapsed() >= time
    }
}

impl Drop for LinkUse {
    fn drop(&mut self) {
        let (running, last) = &mut *lock(&self.0.0);
        *running -= 1;
        *last = Instant::now();
    }
}

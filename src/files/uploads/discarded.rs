//! Remembers the unfinished uploads that the node has discarded while no client could be told, for `cellfs status`.
//!
//! Only memory has the list. Threads: any.

use std::collections::VecDeque;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use cellfs_base::sync::lock;

/// How long `cellfs status` names such an upload.
const SHOWN_FOR: Duration = Duration::from_secs(24 * 3600);
/// The most uploads that it names.
const SHOWN_MAX: usize = 10;

/// The sentences about the latest discarded uploads, oldest first.
#[derive(Debug, Default)]
pub(super) struct DiscardedUploads(Mutex<VecDeque<(Instant, String)>>);

impl DiscardedUploads {
    pub(super) fn note(&self, sentence: String) {
        tracing::info!("{sentence}");
        let mut notes = lock(&self.0);
        notes.retain(|(_, earlier)| *earlier != sentence);
        if notes.len() == SHOWN_MAX {
            notes.pop_front();
        }
        notes.push_back((Instant::now(), sentence));
    }

    pub(super) fn list(&self) -> Vec<String> {
        let mut notes = lock(&self.0);
        notes.retain(|(noted_at, _)| noted_at.elapsed() < SHOWN_FOR);
        notes.iter().map(|(_, sentence)| sentence.clone()).collect()
    }
}

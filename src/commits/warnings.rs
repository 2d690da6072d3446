//! Warnings that a volume reports through `cellfs status`, at most one for each topic.
//!
//! Any thread may set a warning. No other lock is taken while the table's lock is held.

use std::collections::BTreeMap;
use std::sync::Mutex;

use cellfs_base::id::VolumeName;
use cellfs_base::sync::lock;

/// The current warning of each topic.
#[derive(Debug)]
pub struct VolumeWarnings {
    volume: VolumeName,
    by_topic: Mutex<BTreeMap<&'static str, String>>,
}

impl VolumeWarnings {
    pub(crate) fn new(volume: VolumeName) -> Self {
        let by_topic = Mutex::default();
        Self { volume, by_topic }
    }

    /// Sets the warning of `topic`, or clears it with `None`. A changed text is also logged.
    pub fn set(&self, topic: &'static str, text: Option<String>) {
        let mut table = lock(&self.by_topic);
        match text {
            Some(text) if table.get(topic) != Some(&text) => {
                tracing::warn!(volume = %self.volume, "{text}");
                table.insert(topic, text);
            }
            Some(_) => {}
            None => drop(table.remove(topic)),
        }
    }

    /// Returns whether `topic` has a warning.
    #[must_use]
    pub fn has(&self, topic: &str) -> bool {
        lock(&self.by_topic).contains_key(topic)
    }

    /// Returns the warning of `topic`, prefixed with the volume's name.
    #[must_use]
    pub fn line(&self, topic: &str) -> Option<String> {
        let text = lock(&self.by_topic).get(topic).cloned()?;
        Some(format!("volume {}: {text}", self.volume))
    }

    /// Returns the current warnings, each prefixed with the volume's name.
    #[must_use]
    pub fn lines(&self) -> Vec<String> {
        let table = lock(&self.by_topic);
        let line = |text| format!("volume {}: {text}", self.volume);
        table.values().map(line).collect()
    }
}

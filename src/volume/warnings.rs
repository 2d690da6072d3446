//! Warnings that a volume reports through `cellfs status`, at most one for each topic.
//!
//! Any thread may set a warning. No other lock is taken while the table's lock is held.

use std::collections::BTreeMap;
use std::sync::Mutex;

use super::Volume;
use crate::base::sync::lock;

/// The current warning of each topic.
pub(super) type WarningTable = Mutex<BTreeMap<&'static str, String>>;

impl Volume {
    /// Sets the warning of `topic`, or clears it with `None`. A changed text is also logged.
    pub fn set_warning(&self, topic: &'static str, text: Option<String>) {
        let mut table = lock(&self.warnings);
        match text {
            Some(text) if table.get(topic) != Some(&text) => {
                tracing::warn!(volume = %self.name, "{text}");
                table.insert(topic, text);
            }
            Some(_) => {}
            None => drop(table.remove(topic)),
        }
    }

    /// Returns whether `topic` has a warning.
    #[must_use]
    pub fn has_warning(&self, topic: &str) -> bool {
        lock(&self.warnings).contains_key(topic)
    }

    /// Returns the current warnings, each prefixed with the volume's name.
    #[must_use]
    pub fn warnings(&self) -> Vec<String> {
        let table = lock(&self.warnings);
        let line = |text| format!("volume {}: {text}", self.name);
        table.values().map(line).collect()
    }
}

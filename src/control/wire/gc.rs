//! The results of `cellfs gc` and `cellfs scrub`.

use serde::{Deserialize, Serialize};

use super::ExpiryReport;

/// The result of compacting a volume's repository.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct VolumeGcReport {
    /// The volume's name.
    pub volume: String,
    /// The size before compaction.
    pub before: RepoSizeReport,
    /// The size after compaction.
    pub after: RepoSizeReport,
    /// The duration.
    pub seconds: f64,
    /// The deletion of expired large content.
    #[serde(default)]
    pub expiry: ExpiryReport,
}

/// The size of a repository.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RepoSizeReport {
    /// Number of packs.
    pub packs: u64,
    /// Number of packed objects, counting duplicates.
    pub objects: u64,
    /// Bytes on the disk, with indexes.
    pub bytes: u64,
}

/// The result of verifying a volume's content.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct VolumeScrubReport {
    /// The volume's name.
    pub volume: String,
    /// Bytes read.
    pub bytes: u64,
    /// Number of damaged chunks, now marked as missing.
    pub damaged: u64,
    /// Number of damaged git packs.
    #[serde(default)]
    pub damaged_packs: u64,
    /// Number of those packs that were replaced with intact ones.
    #[serde(default)]
    pub repaired_packs: u64,
    /// The duration.
    pub seconds: f64,
}

//! The quota and the protection of a volume, and the refusals that follow from them.

use serde::{Deserialize, Serialize};

use crate::readable::format_bytes;

/// What the cell's settings say about one volume.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct VolumeLimits {
    /// The most bytes in the current files and objects.
    pub quota: Option<u64>,
    /// Whether files and objects can only be added.
    pub is_protected: bool,
}

/// Why a limit forbids a change. Nothing has changed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum LimitRefusal {
    /// Holds the quota.
    #[error("the change would exceed the volume's quota of {}", format_bytes(*.0))]
    OverQuota(u64),
    /// Holds the name of a file, ref or object.
    #[error("the volume is protected, so {0} cannot be deleted or changed")]
    Protected(String),
}

impl LimitRefusal {
    /// Returns the way out.
    #[must_use]
    pub fn hint(&self) -> &'static str {
        match self {
            Self::OverQuota(_) => "delete files, or raise the quota with `cellfs volume quota`",
            Self::Protected(_) => {
                "use a new name, or lift the protection with `cellfs volume protect --off`"
            }
        }
    }
}

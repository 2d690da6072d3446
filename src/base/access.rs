//! What a token permits: rights, limited to a volume and a path.

use serde::{Deserialize, Serialize};

use super::id::VolumeName;
use super::path::VolumePath;

/// A level of rights. Each level includes the levels before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum AccessRights {
    /// Reading, without the files that `.gitignore` names.
    Read,
    /// Reading and writing.
    Write,
    /// Reading, writing and administration.
    Admin,
}

/// The permissions of a valid token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AccessGrant {
    /// The token's name, which is the author of its writes.
    pub name: String,
    /// What the token may do.
    pub rights: AccessRights,
    /// The only volume that the token may use, or `None` for all volumes.
    pub volume: Option<VolumeName>,
    /// The file or directory that the token is confined to. The root confines nothing.
    pub path: VolumePath,
}

impl AccessGrant {
    /// Returns a grant for all volumes and paths.
    #[must_use]
    pub fn unscoped(name: &str, rights: AccessRights) -> Self {
        Self {
            name: name.to_owned(),
            rights,
            volume: None,
            path: VolumePath::default(),
        }
    }

    /// Returns whether the grant covers `path` and everything below.
    #[must_use]
    pub fn covers(&self, volume: &VolumeName, path: &VolumePath) -> bool {
        self.volume.as_ref().is_none_or(|only| only == volume) && path.starts_with(&self.path)
    }
}

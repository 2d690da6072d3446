//! What a token permits: rights, limited to a volume and a path.

use serde::{Deserialize, Serialize};

use crate::id::VolumeName;
use crate::path::VolumePath;

/// Longest name of a token.
const NAME_BYTES_MAX: usize = 64;

/// A level of rights. Each level includes the levels before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum AccessRights {
    /// Reading, without the files that `.gitignore` names.
    Read,
    /// Reading and writing.
    Write,
    /// Reading, writing, forced pushes of the default branch, and breaking git-lfs locks.
    Admin,
}

/// What a token withholds or adds, beyond its rights and its path.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenTerms {
    /// The token shows only the present: no history, git, events or objects.
    pub present_only: bool,
    /// The token comes from `cellfs share`, and is also accepted as part of an address.
    pub link: bool,
    /// The bytes that the holder of a link may add in new files, on all nodes together.
    pub upload_bytes: Option<u64>,
    /// The link takes uploads, and shows nothing.
    #[serde(default)]
    pub upload_only: bool,
    /// The link works only together with a password.
    #[serde(default)]
    pub has_password: bool,
}

/// Identifies the file or directory for which a link was made. The order of the variants is part of a stored format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum LinkTarget {
    /// A hash of the ids on the path, for a volume whose records do not yet mark saves.
    FileIds([u8; 16]),
    /// A hash of the tenures on the path.
    Tenures([u8; 16]),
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
    /// The further terms of a named token.
    pub terms: TokenTerms,
    /// For a link, what must be at `path`. Any other token names only a path.
    pub target: Option<LinkTarget>,
    /// The Unix time at which the token was made, if this node knows it.
    pub created: Option<i64>,
    /// Whether the token comes from `cellfs token create` rather than from `cellfs volume url`.
    pub is_named: bool,
    /// Whether this node is a read-only member, which lowers the rights of every token to reading.
    pub is_node_read_only: bool,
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
            terms: TokenTerms::default(),
            target: None,
            created: None,
            is_named: false,
            is_node_read_only: false,
        }
    }

    /// Checks that a name is safe as an author of commits and as a word of a command.
    ///
    /// # Errors
    /// Returns the rule for names.
    pub fn check_name(name: &str) -> Result<(), String> {
        let is_plain = |c: char| c.is_alphanumeric() || "._-@+".contains(c);
        let is_valid = name.len() <= NAME_BYTES_MAX
            && name.starts_with(char::is_alphanumeric)
            && name.chars().all(is_plain);
        is_valid.then_some(()).ok_or_else(|| {
            format!(
                "a token's name starts with a letter or digit, may also contain . _ - @ +, and has \
                 at most {NAME_BYTES_MAX} bytes"
            )
        })
    }

    /// Whether the grant covers every path of every volume. Reports about the whole node, which
    /// name volumes and files, need such a grant.
    #[must_use]
    pub fn is_unscoped(&self) -> bool {
        self.volume.is_none() && self.path.is_root() && !self.terms.present_only
    }

    /// Returns the number of names in the grant's path, if the grant shows only the present. Below that depth, it shows
    /// no repository and no trash. The path itself was chosen on purpose.
    #[must_use]
    pub fn depth_of_present(&self) -> Option<usize> {
        self.terms.present_only.then(|| self.path.names().len())
    }

    /// Checks that the grant shows more than the present files.
    ///
    /// # Errors
    /// Returns the refusal.
    pub fn require_history(&self) -> Result<(), String> {
        if self.terms.present_only {
            return Err(
                "this token shows only the current files, and no history, git, events or objects"
                    .to_owned(),
            );
        }
        Ok(())
    }

    /// Checks that the grant covers all of a volume, as git and git-lfs require.
    ///
    /// # Errors
    /// Returns the refusal, which is the same whether or not the volume exists.
    pub fn require_whole_volume(&self, volume: &VolumeName) -> Result<(), String> {
        let why = if self.covers(volume, &self.path) {
            if self.path.is_root() {
                return self.require_history();
            }
            "this token is confined to a path, but a commit covers the whole tree: use \
                 /v1/files, or run `cellfs token create NAME` without --path"
        } else {
            "this token is for another volume: `cellfs token create NAME --volume VOLUME` \
                 prints a token for this one"
        };
        Err(why.to_owned())
    }

    /// Tells a client that may not write how to get write access.
    #[must_use]
    pub fn write_hint(&self) -> &'static str {
        if self.is_node_read_only {
            "this node is a read-only member; write to another node"
        } else if self.terms.upload_bytes.is_some() {
            "a link takes only new files: `curl -T FILE LINK`"
        } else if self.is_named {
            "`cellfs token create NAME --rights write` prints a token that may write"
        } else {
            "`cellfs volume url --write` prints a URL that may write"
        }
    }

    /// Returns whether the grant covers `path` and everything below.
    #[must_use]
    pub fn covers(&self, volume: &VolumeName, path: &VolumePath) -> bool {
        self.volume.as_ref().is_none_or(|only| only == volume) && path.starts_with(&self.path)
    }
}

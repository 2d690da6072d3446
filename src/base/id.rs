//! Identities: nodes, branches, files, volumes.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::limit;

/// A git object id (SHA-1, collision-checked by git and gix alike).
pub type Oid = gix_hash::ObjectId;

/// An inode number as seen by the kernel. Never reused while the node runs.
pub type InodeNumber = u64;

/// Identifies a node by ed25519 public key, independent of address and host name.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct NodeId(pub [u8; 32]);

impl NodeId {
    /// Returns the first ten hex digits, enough to distinguish the nodes of a cell in output.
    #[must_use]
    pub fn short(&self) -> String {
        self.to_string().chars().take(10).collect()
    }
}

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&data_encoding::HEXLOWER.encode(&self.0))
    }
}

impl fmt::Debug for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.short())
    }
}

impl FromStr for NodeId {
    type Err = InvalidId;

    fn from_str(s: &str) -> Result<Self, InvalidId> {
        let key = parse_hash(&s.to_ascii_lowercase());
        key.map(Self)
            .ok_or_else(|| InvalidId("a node id", s.to_owned()))
    }
}

/// Parses 64 lowercase hexadecimal digits.
pub fn parse_hash(text: &str) -> Option<[u8; 32]> {
    let bytes = data_encoding::HEXLOWER.decode(text.as_bytes());
    bytes.ok()?.try_into().ok()
}

/// An id failed to parse. Holds the expected kind of id and the rejected text.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{1:?} is not {0}")]
pub struct InvalidId(pub &'static str, pub String);

/// Random id of a linear chain of commits. Only the creating node extends the chain.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, Debug, Default,
)]
pub struct BranchId(pub u64);

impl BranchId {
    /// Returns the branch of the states that pushers had before this branch merged their pushes. Real ids are odd, so the
    /// even neighbor is free.
    #[must_use]
    pub fn of_pushers(self) -> Self {
        Self(self.0 & !1)
    }

    /// Reverses [`Self::of_pushers`]. A real branch stays as it is.
    #[must_use]
    pub fn real(self) -> Self {
        Self(self.0 | 1)
    }
}

impl fmt::Display for BranchId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// Random id of the lease of an ordered directory.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, Debug)]
pub struct LeaseId(pub std::num::NonZeroU64);

/// Permanent id of a file or directory. Survives renames and edits and is never reused.
///
/// `n` counts the files created on a branch, so files created together sort together. For files
/// imported from git, the two fields hold a hash of the path.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, Debug, Default,
)]
pub struct FileId {
    /// The creating branch, or the first half of the path hash.
    pub branch: u64,
    /// Creation counter within the branch, or the second half of the path hash.
    pub n: u64,
}

impl FileId {
    /// The root directory of every volume.
    pub const ROOT: Self = Self { branch: 0, n: 0 };

    /// Returns the id as an integer with the same sort order.
    #[must_use]
    pub fn as_u128(self) -> u128 {
        (u128::from(self.branch) << 64) | u128::from(self.n)
    }
}

impl fmt::Display for FileId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}.{:x}", self.branch, self.n)
    }
}

/// The name of a volume, as used before `.git` in the volume's URL.
///
/// Consists of ASCII letters, digits, `.`, `_` and `-`. Must not start with a dot or dash, contain
/// `..`, or end in `.`, `.git` or `.lock`.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, Debug)]
#[serde(try_from = "String", into = "String")]
pub struct VolumeName(String);

impl VolumeName {
    /// The name as text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for VolumeName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl From<VolumeName> for String {
    fn from(v: VolumeName) -> Self {
        v.0
    }
}

impl TryFrom<String> for VolumeName {
    type Error = InvalidId;

    fn try_from(s: String) -> Result<Self, InvalidId> {
        let ok = !s.is_empty()
            && s.len() <= limit::VOLUME_NAME_BYTES_MAX
            && s.bytes()
                .all(|b| b.is_ascii_alphanumeric() || matches!(b, b'.' | b'_' | b'-'))
            && !s.starts_with(['.', '-'])
            && !s.contains("..")
            && ![".git", ".lock", "."].iter().any(|e| s.ends_with(e));
        let expected = "a volume name (letters, digits, '.', '_', '-'; at most 100)";
        if ok {
            Ok(Self(s))
        } else {
            Err(InvalidId(expected, s))
        }
    }
}

impl FromStr for VolumeName {
    type Err = InvalidId;

    fn from_str(s: &str) -> Result<Self, InvalidId> {
        Self::try_from(s.to_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn volume_names_are_validated() {
        for good in ["cell", "my-data", "a.b_c", "X1"] {
            assert!(good.parse::<VolumeName>().is_ok(), "{good}");
        }
        let long = "a".repeat(101);
        for bad in [
            "", ".", "..", "a/b", ".git", "x.git", "-x", "a..b", "x.lock", "é", &long,
        ] {
            assert!(bad.parse::<VolumeName>().is_err(), "{bad}");
        }
    }

    #[test]
    fn node_ids_round_trip() {
        let id = NodeId([7; 32]);
        assert_eq!(id.to_string().parse::<NodeId>().ok(), Some(id));
        assert!("zz".parse::<NodeId>().is_err());
    }
}

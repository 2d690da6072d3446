//! Pin rules: the paths whose large files are retained locally.
//!
//! A rule pins or excludes a path and everything below the path. The rule with the longest matching
//! path wins. Without a matching rule, `--keep` decides. Invariant: a rule is durable before the
//! command is acknowledged. Threads: any.
//!
//! A volume's `pins` file holds `cellfsP1`, then per rule a `+` or `-`, the path from the root, and
//! a zero byte.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};

use crate::base::{durable, format};
use crate::config::Keep;
use crate::volume::VolumeResult;
use crate::volume::place::{Places, is_below};

const MAGIC: &[u8; 8] = b"cellfsP1";
const _: () = assert!(MAGIC[7] == b'0' + format::PINS);
/// Maximum number of rules per volume.
pub(in crate::node) const RULES_MAX: usize = 10_000;
/// The `.gitattributes` attribute listing the node tags a file is retained for.
const ATTRIBUTE: &str = "keep";

/// The pin rules of a volume.
#[derive(Debug, Default)]
pub(in crate::node) struct Rules {
    path: PathBuf,
    said: BTreeMap<Vec<u8>, bool>,
}

/// Why a file is or is not retained locally.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::node) enum Reason {
    /// A rule pins or excludes the given path.
    Said(Vec<u8>),
    /// The file's `keep` attribute lists the given tag of the node.
    Tag(String),
    /// No tag of the node matches. Holds the file's `keep` attribute, if set.
    NoTag(Option<String>),
    /// The `--keep` default applies.
    Keep(Keep),
}

impl Rules {
    pub(super) fn open(path: &Path) -> io::Result<Self> {
        let bytes = match std::fs::read(path) {
            Ok(bytes) => bytes,
            Err(e) if e.kind() == io::ErrorKind::NotFound => Vec::new(),
            Err(e) => return Err(e),
        };
        let said = if bytes.is_empty() {
            Some(BTreeMap::new())
        } else {
            parse(&bytes)
        };
        let said = said.ok_or_else(|| {
            let why = format!("{} is damaged or has an unsupported version", path.display());
            io::Error::other(why)
        })?;
        let path = path.to_owned();
        Ok(Self { path, said })
    }

    /// Returns whether there are no rules.
    pub(super) fn is_empty(&self) -> bool {
        self.said.is_empty()
    }

    /// Durably pins a path, excludes the path or, with `None`, removes the rule.
    pub(super) fn say(&mut self, path: &[u8], kept: Option<bool>) -> io::Result<()> {
        let mut said = self.said.clone();
        match kept {
            Some(kept) => {
                // The new rule replaces the rules below the path.
                said.retain(|p, _| !is_below(p, path));
                said.insert(path.to_vec(), kept);
            }
            None => drop(said.remove(path)),
        }
        if said == self.said {
            return Ok(());
        }
        if said.len() > RULES_MAX {
            let why = format!("a volume can have at most {RULES_MAX} pinned or dropped paths");
            return Err(io::Error::other(why));
        }
        let mut bytes = MAGIC.to_vec();
        for (path, kept) in &said {
            bytes.push(if *kept { b'+' } else { b'-' });
            bytes.extend_from_slice(path);
            bytes.push(0);
        }
        durable::replace(&self.path, &bytes, 0o600)?;
        self.said = said;
        Ok(())
    }

    /// Returns the rule with the longest path matching `path`.
    fn of(&self, path: &[u8]) -> Option<(&[u8], bool)> {
        let all = self.said.iter().filter(|(above, _)| is_below(path, above));
        let longest = all.max_by_key(|(above, _)| above.len());
        longest.map(|(above, kept)| (above.as_slice(), *kept))
    }

    /// Returns whether the file at `path` is to be retained, and the reason.
    pub(in crate::node) fn judge(
        &self,
        keep: Keep,
        tags: &BTreeSet<String>,
        path: &[u8],
        places: &mut Places<'_>,
    ) -> VolumeResult<(bool, Reason)> {
        if let Some((above, kept)) = self.of(path) {
            return Ok((kept, Reason::Said(above.to_vec())));
        }
        Ok(match keep {
            Keep::All => (true, Reason::Keep(keep)),
            Keep::Pinned => (false, Reason::Keep(keep)),
            Keep::Tagged => {
                let said = places.attribute(path, ATTRIBUTE)?;
                let ours = said.as_deref().into_iter().flat_map(|s| s.split(','));
                match ours.map(str::trim).find(|t| tags.contains(*t)) {
                    Some(tag) => (true, Reason::Tag(tag.to_owned())),
                    None => (false, Reason::NoTag(said)),
                }
            }
        })
    }
}

fn parse(bytes: &[u8]) -> Option<BTreeMap<Vec<u8>, bool>> {
    let mut rest = bytes.strip_prefix(MAGIC)?;
    let mut said = BTreeMap::new();
    while !rest.is_empty() {
        let end = rest.iter().position(|b| *b == 0)?;
        let (sign, path) = rest.get(..end)?.split_first()?;
        let kept = match sign {
            b'+' => true,
            b'-' => false,
            _ => return None,
        };
        said.insert(path.to_vec(), kept);
        rest = rest.get(end + 1..)?;
    }
    Some(said)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_longest_path_counts_and_what_was_said_lasts() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("pins");
        let mut r = Rules::open(&path).unwrap();
        assert!(r.is_empty() && !path.exists());
        r.say(b"media", Some(false)).unwrap();
        r.say(b"media/now", Some(true)).unwrap();
        let r = Rules::open(&path).unwrap();
        for (path, said) in [
            ("media/a", Some(false)),
            ("media/now/b", Some(true)),
            ("media/now", Some(true)),
            ("mediaeval", None),
        ] {
            assert_eq!(r.of(path.as_bytes()).map(|(_, kept)| kept), said, "{path}");
        }
    }

    #[test]
    fn what_is_said_of_a_path_stands_over_what_was_said_below_it() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("pins");
        let mut r = Rules::open(&path).unwrap();
        r.say(b"a/b", Some(true)).unwrap();
        r.say(b"ab", Some(true)).unwrap();
        r.say(b"a", Some(false)).unwrap();
        assert_eq!(r.of(b"a/b/c"), Some((&b"a"[..], false)));
        assert_eq!(r.of(b"ab"), Some((&b"ab"[..], true)));
        r.say(b"a", None).unwrap();
        assert_eq!(Rules::open(&path).unwrap().of(b"a/b/c"), None);
        r.say(b"", Some(true)).unwrap();
        assert_eq!(r.of(b"x"), Some((&b""[..], true)), "the root is above all");
    }

    #[test]
    fn what_is_no_list_is_an_error() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("pins");
        for bytes in [&b"cellfsP9"[..], b"cellfsP1*a\0", b"cellfsP1+a", b"x"] {
            std::fs::write(&path, bytes).unwrap();
            assert!(Rules::open(&path).is_err(), "{bytes:?}");
        }
    }
}

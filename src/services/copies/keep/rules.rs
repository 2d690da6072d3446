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

use crate::base::config::KeepPolicy;
use crate::base::{durable, format};
use crate::volume::VolumeResult;
use crate::volume::paths::{ViewPathResolver, is_below};

const MAGIC: &[u8; 8] = b"cellfsP1";
const _: () = assert!(MAGIC[7] == b'0' + format::PINS);
/// Maximum number of rules per volume.
pub(crate) const RULES_MAX: usize = 10_000;
/// The `.gitattributes` attribute listing the node tags a file is retained for.
const ATTRIBUTE: &str = "keep";

/// The pin rules of a volume.
#[derive(Debug, Default)]
pub(crate) struct PinRules {
    path: PathBuf,
    by_path: BTreeMap<Vec<u8>, bool>,
}

/// Why a file is or is not retained locally.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum KeepRuleReason {
    /// A rule pins or excludes the given path.
    Rule(Vec<u8>),
    /// The file's `keep` attribute lists the given tag of the node.
    Tag(String),
    /// No tag of the node matches. Holds the file's `keep` attribute, if set.
    NoTag(Option<String>),
    /// The `--keep` default applies.
    Keep(KeepPolicy),
}

impl PinRules {
    pub(crate) fn open(path: &Path) -> io::Result<Self> {
        let bytes = match std::fs::read(path) {
            Ok(bytes) => bytes,
            Err(e) if e.kind() == io::ErrorKind::NotFound => Vec::new(),
            Err(e) => return Err(e),
        };
        let rules = if bytes.is_empty() {
            Some(BTreeMap::new())
        } else {
            parse(&bytes)
        };
        let rules = rules.ok_or_else(|| {
            let why = format!(
                "{} is damaged or has an unsupported version",
                path.display()
            );
            io::Error::other(why)
        })?;
        let path = path.to_owned();
        Ok(Self {
            path,
            by_path: rules,
        })
    }

    /// Returns whether there are no rules.
    pub(crate) fn is_empty(&self) -> bool {
        self.by_path.is_empty()
    }

    /// Durably pins a path, excludes the path or, with `None`, removes the rule.
    pub(crate) fn set(&mut self, path: &[u8], kept: Option<bool>) -> io::Result<()> {
        let mut rules = self.by_path.clone();
        match kept {
            Some(kept) => {
                // The new rule replaces the rules below the path.
                rules.retain(|p, _| !is_below(p, path));
                rules.insert(path.to_vec(), kept);
            }
            None => drop(rules.remove(path)),
        }
        if rules == self.by_path {
            return Ok(());
        }
        if rules.len() > RULES_MAX {
            let why = format!("a volume can have at most {RULES_MAX} pinned or dropped paths");
            return Err(io::Error::other(why));
        }
        let mut bytes = MAGIC.to_vec();
        for (path, kept) in &rules {
            bytes.push(if *kept { b'+' } else { b'-' });
            bytes.extend_from_slice(path);
            bytes.push(0);
        }
        durable::replace(&self.path, &bytes, 0o600)?;
        self.by_path = rules;
        Ok(())
    }

    /// Returns the rule with the longest path matching `path`.
    fn longest_match(&self, path: &[u8]) -> Option<(&[u8], bool)> {
        let all = self
            .by_path
            .iter()
            .filter(|(above, _)| is_below(path, above));
        let longest = all.max_by_key(|(above, _)| above.len());
        longest.map(|(above, kept)| (above.as_slice(), *kept))
    }

    /// Returns whether the file at `path` is to be retained, and the reason.
    pub(crate) fn evaluate(
        &self,
        keep: KeepPolicy,
        tags: &BTreeSet<String>,
        path: &[u8],
        places: &mut ViewPathResolver<'_>,
    ) -> VolumeResult<(bool, KeepRuleReason)> {
        if let Some((above, kept)) = self
            .longest_match(path)
            .filter(|_| keep != KeepPolicy::None)
        {
            return Ok((kept, KeepRuleReason::Rule(above.to_vec())));
        }
        Ok(match keep {
            KeepPolicy::All | KeepPolicy::Share => (true, KeepRuleReason::Keep(keep)),
            KeepPolicy::Pinned | KeepPolicy::None => (false, KeepRuleReason::Keep(keep)),
            KeepPolicy::Tagged => {
                let rules = places.attribute(path, ATTRIBUTE)?;
                let ours = rules.as_deref().into_iter().flat_map(|s| s.split(','));
                match ours.map(str::trim).find(|t| tags.contains(*t)) {
                    Some(tag) => (true, KeepRuleReason::Tag(tag.to_owned())),
                    None => (false, KeepRuleReason::NoTag(rules)),
                }
            }
        })
    }
}

fn parse(bytes: &[u8]) -> Option<BTreeMap<Vec<u8>, bool>> {
    let mut rest = bytes.strip_prefix(MAGIC)?;
    let mut rules = BTreeMap::new();
    while !rest.is_empty() {
        let end = rest.iter().position(|b| *b == 0)?;
        let (sign, path) = rest.get(..end)?.split_first()?;
        let kept = match sign {
            b'+' => true,
            b'-' => false,
            _ => return None,
        };
        rules.insert(path.to_vec(), kept);
        rest = rest.get(end + 1..)?;
    }
    Some(rules)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn longest_rule_wins_and_rules_persist() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("pins");
        let mut r = PinRules::open(&path).unwrap();
        assert!(r.is_empty() && !path.exists());
        r.set(b"media", Some(false)).unwrap();
        r.set(b"media/now", Some(true)).unwrap();
        let r = PinRules::open(&path).unwrap();
        for (path, rules) in [
            ("media/a", Some(false)),
            ("media/now/b", Some(true)),
            ("media/now", Some(true)),
            ("mediaeval", None),
        ] {
            assert_eq!(
                r.longest_match(path.as_bytes()).map(|(_, kept)| kept),
                rules,
                "{path}"
            );
        }
    }

    #[test]
    fn new_rule_replaces_rules_below_it() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("pins");
        let mut r = PinRules::open(&path).unwrap();
        r.set(b"a/b", Some(true)).unwrap();
        r.set(b"ab", Some(true)).unwrap();
        r.set(b"a", Some(false)).unwrap();
        assert_eq!(r.longest_match(b"a/b/c"), Some((&b"a"[..], false)));
        assert_eq!(r.longest_match(b"ab"), Some((&b"ab"[..], true)));
        r.set(b"a", None).unwrap();
        assert_eq!(PinRules::open(&path).unwrap().longest_match(b"a/b/c"), None);
        r.set(b"", Some(true)).unwrap();
        assert_eq!(
            r.longest_match(b"x"),
            Some((&b""[..], true)),
            "the root is above all"
        );
    }

    #[test]
    fn malformed_pins_file_is_an_error() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("pins");
        for bytes in [&b"cellfsP9"[..], b"cellfsP1*a\0", b"cellfsP1+a", b"x"] {
            std::fs::write(&path, bytes).unwrap();
            assert!(PinRules::open(&path).is_err(), "{bytes:?}");
        }
    }
}

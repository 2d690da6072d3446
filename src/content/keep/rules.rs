//! Pin rules: the paths whose large files are retained locally.
//!
//! A rule pins or excludes a path and everything below the path. The rule with the longest matching
//! path wins. Without a matching rule, `--keep` decides. A renamed file or directory takes its rule along. Invariant: a rule is durable before the
//! command is acknowledged. Threads: any.
//!
//! A volume's `pins` file is a state file of the rules by path. `pins.ids` names the files that had these paths at the last
//! scan, because a file can be renamed between the last scan of one run and the first scan of the next.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};

use cellfs_base::config::KeepPolicy;
use cellfs_base::format;
use cellfs_base::id::FileId;
use cellfs_base::path::VolumePath;
use cellfs_base::state_file::StateFormat;
use cellfs_programs::saves::names::is_transient_path;
use cellfs_volume::VolumeResult;
use cellfs_volume::history::paths::{ViewPathResolver, is_below};
use cellfs_volume::large::LargeFileChanges;

use crate::rules::claims::KeepStance;

const FILE_FORMAT: StateFormat = StateFormat::new(format::PINS);
const SUBJECTS_EXTENSION: &str = "ids";
/// Maximum number of rules per volume.
const RULES_MAX: usize = 10_000;
/// The `.gitattributes` attribute listing the node tags a file is retained for.
const ATTRIBUTE: &str = "keep";

/// The pin rules of a volume.
#[derive(Debug, Default)]
pub struct PinRules {
    path: PathBuf,
    by_path: BTreeMap<Vec<u8>, bool>,
    /// The files and directories that had the paths of the rules at the last scan, with those paths.
    subjects: BTreeMap<FileId, Vec<u8>>,
    /// The ordered directories for which this node votes. They outrank all rules, and are not stored.
    pub(super) voted: Vec<VolumePath>,
}

/// Why a file is or is not retained locally.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum KeepRuleReason {
    /// A rule pins the given path.
    Pin(Vec<u8>),
    /// A rule excludes the given path.
    Drop(Vec<u8>),
    /// The file lies in an ordered directory, and the node votes.
    Voter,
    /// The file's `keep` attribute lists the given tag of the node.
    Tag(String),
    /// No tag of the node matches. Holds the file's `keep` attribute, if set.
    NoTag(Option<String>),
    /// The `--keep` default applies.
    Keep(KeepPolicy),
}

impl KeepRuleReason {
    pub(crate) fn stance(&self) -> KeepStance {
        match self {
            Self::Drop(_) => KeepStance::Declines,
            Self::Pin(_) | Self::Voter | Self::Tag(_) | Self::Keep(KeepPolicy::All) => {
                KeepStance::Keeps
            }
            Self::NoTag(_) | Self::Keep(_) => KeepStance::Neutral,
        }
    }

    /// Returns whether the file is retained while it has no number of copies.
    pub fn is_kept(&self) -> bool {
        self.stance() == KeepStance::Keeps || *self == Self::Keep(KeepPolicy::Share)
    }
}

impl PinRules {
    /// Returns the path of the file in a volume's directory.
    pub fn path_in(volume: &Path) -> PathBuf {
        volume.join("pins")
    }

    pub(crate) fn open(path: &Path) -> io::Result<Self> {
        let name = |error: io::Error| {
            let remedy = match error.kind() {
                io::ErrorKind::InvalidData => {
                    "; remove the file, and repeat each `cellfs copies pin` and `cellfs copies drop`"
                }
                _ => "",
            };
            io::Error::new(error.kind(), format!("{}: {error}{remedy}", path.display()))
        };
        Ok(Self {
            by_path: FILE_FORMAT.read(path).map_err(name)?.unwrap_or_default(),
            path: path.to_owned(),
            subjects: FILE_FORMAT.read_or_default(&path.with_extension(SUBJECTS_EXTENSION)),
            voted: Vec::new(),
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
        FILE_FORMAT.write(&self.path, &rules)?;
        self.by_path = rules;
        Ok(())
    }

    /// Returns whether a file or directory had the path of a rule at the last scan.
    pub(super) fn is_subject(&self, id: &FileId) -> bool {
        self.subjects.contains_key(id)
    }

    /// Gives renamed files and directories the rules of their former paths. Those rules stay too, because a program may
    /// put a new version at the former path. Only the drop of a large file ends with the file. Returns whether the
    /// rules have changed.
    pub(super) fn follow_renames(
        &mut self,
        places: &mut ViewPathResolver<'_>,
        changes: &LargeFileChanges,
    ) -> VolumeResult<bool> {
        let mut rules = self.by_path.clone();
        for (id, former) in &self.subjects {
            let id = *changes.continued_directories.get(id).unwrap_or(id);
            let path = places.path(id)?.filter(|path| **path != *former);
            let (Some(path), Some(&is_kept)) = (path, self.by_path.get(former)) else {
                continue;
            };
            // Between two scans a file can get a new name, and then make way for a new version as its backup.
            for path in [path].into_iter().chain(places.refilled_path(id)?) {
                let is_lasting = VolumePath::new(&path).is_ok_and(|path| !is_transient_path(&path));
                let is_pinned = self.longest_match(&path).is_some_and(|rule| rule.is_kept());
                if is_lasting && !is_pinned && rules.len() < RULES_MAX {
                    rules.entry(path.to_vec()).or_insert(is_kept);
                }
            }
        }
        // The next file of the name is another one, which nobody has dropped.
        for (id, _) in &changes.files {
            if let Some(former) = self.subjects.get(id)
                && rules.get(former) == Some(&false)
                && let Ok(path) = VolumePath::new(former)
                && places.ids_at(&path)?.is_empty()
            {
                rules.remove(former);
            }
        }
        let is_changed = rules != self.by_path;
        if is_changed {
            FILE_FORMAT.write(&self.path, &rules)?;
            self.by_path = rules;
        }

        let mut subjects = BTreeMap::new();
        let paths = self.by_path.keys();
        for path in paths.filter_map(|path| VolumePath::new(path).ok()) {
            let ids = places.ids_at(&path)?.into_iter();
            subjects.extend(ids.map(|id| (id, path.as_bytes().to_vec())));
        }
        self.replace_subjects(subjects);
        Ok(is_changed)
    }

    fn replace_subjects(&mut self, subjects: BTreeMap<FileId, Vec<u8>>) {
        let path = self.path.with_extension(SUBJECTS_EXTENSION);
        // A scan must go on when the disk is full.
        if subjects != self.subjects
            && let Err(error) = FILE_FORMAT.write_unsynced(&path, &subjects)
        {
            tracing::warn!(path = %path.display(), %error, "cannot save which files have pin rules");
        }
        self.subjects = subjects;
    }

    /// Returns the rule with the longest path matching `path`.
    fn longest_match(&self, path: &[u8]) -> Option<KeepRuleReason> {
        let matching = self
            .by_path
            .iter()
            .filter(|(above, _)| is_below(path, above));
        Some(match matching.max_by_key(|(above, _)| above.len())? {
            (above, true) => KeepRuleReason::Pin(above.clone()),
            (above, false) => KeepRuleReason::Drop(above.clone()),
        })
    }

    /// Returns the rule that decides about the file at `path`. One of its hard links suffices to retain it.
    pub(crate) fn evaluate(
        &self,
        keep: KeepPolicy,
        tags: &BTreeSet<String>,
        path: &[u8],
        places: &mut ViewPathResolver<'_>,
    ) -> VolumeResult<KeepRuleReason> {
        let reason = self.evaluate_name(keep, tags, path, places)?;
        if reason.is_kept() || self.is_empty() && keep != KeepPolicy::Tagged {
            return Ok(reason);
        }
        for other in places.other_names(path)? {
            let of_other = self.evaluate_name(keep, tags, &other, places)?;
            // A drop of one name outranks the default at the others.
            if of_other.is_kept() && !matches!(of_other, KeepRuleReason::Keep(_)) {
                return Ok(of_other);
            }
        }
        Ok(reason)
    }

    fn evaluate_name(
        &self,
        keep: KeepPolicy,
        tags: &BTreeSet<String>,
        path: &[u8],
        places: &mut ViewPathResolver<'_>,
    ) -> VolumeResult<KeepRuleReason> {
        if self
            .voted
            .iter()
            .any(|directory| is_below(path, directory.as_bytes()))
        {
            return Ok(KeepRuleReason::Voter);
        }
        if keep != KeepPolicy::None
            && let Some(rule) = self.longest_match(path)
        {
            return Ok(rule);
        }
        if keep != KeepPolicy::Tagged {
            return Ok(KeepRuleReason::Keep(keep));
        }

        let listed = places.attribute(path, ATTRIBUTE)?;
        let names = listed
            .as_deref()
            .into_iter()
            .flat_map(|list| list.split(','));
        let own = names.map(str::trim).find(|name| tags.contains(*name));
        Ok(match own {
            Some(tag) => KeepRuleReason::Tag(tag.to_owned()),
            None => KeepRuleReason::NoTag(listed),
        })
    }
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
                r.longest_match(path.as_bytes()).map(|rule| rule.is_kept()),
                rules,
                "{path}"
            );
        }
    }

    #[test]
    fn the_files_of_the_rules_are_known_before_the_first_scan_of_the_next_run() {
        let dir = tempfile::tempdir().unwrap();
        let path = PinRules::path_in(dir.path());
        let id = FileId::ROOT;
        let subjects = BTreeMap::from([(id, b"a".to_vec())]);
        PinRules::open(&path).unwrap().replace_subjects(subjects);
        assert!(PinRules::open(&path).unwrap().is_subject(&id));
        std::fs::write(path.with_extension(SUBJECTS_EXTENSION), "damaged").unwrap();
        assert!(!PinRules::open(&path).unwrap().is_subject(&id));
    }

    #[test]
    fn new_rule_replaces_rules_below_it() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("pins");
        let mut r = PinRules::open(&path).unwrap();
        r.set(b"a/b", Some(true)).unwrap();
        r.set(b"ab", Some(true)).unwrap();
        r.set(b"a", Some(false)).unwrap();
        assert_eq!(
            r.longest_match(b"a/b/c"),
            Some(KeepRuleReason::Drop(b"a".to_vec()))
        );
        assert_eq!(
            r.longest_match(b"ab"),
            Some(KeepRuleReason::Pin(b"ab".to_vec()))
        );
        r.set(b"a", None).unwrap();
        assert_eq!(PinRules::open(&path).unwrap().longest_match(b"a/b/c"), None);
        r.set(b"", Some(true)).unwrap();
        assert_eq!(
            r.longest_match(b"x"),
            Some(KeepRuleReason::Pin(b"".to_vec())),
            "the root is above all"
        );
    }

    #[test]
    fn a_damaged_file_is_an_error_that_names_the_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = PinRules::path_in(dir.path());
        PinRules::open(&path)
            .unwrap()
            .set(b"a", Some(true))
            .unwrap();
        let intact = std::fs::read(&path).unwrap();
        for at in 0..intact.len() {
            let mut changed = intact.clone();
            changed[at] ^= 1;
            for damaged in [&changed[..], &intact[..at]] {
                std::fs::write(&path, damaged).unwrap();
                let error = PinRules::open(&path).unwrap_err().to_string();
                assert!(error.contains(path.to_str().unwrap()), "{error}");
            }
        }
    }
}

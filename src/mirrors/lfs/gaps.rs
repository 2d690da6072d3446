//! Why the content of a large file did not move, and how the mirror's state says so. Pure.

use std::collections::{BTreeMap, HashSet};

use cellfs_control::failure::CommandError;

use super::pointers::LfsPointer;
use crate::remote::MirrorError;

/// Why one side lacks the content of a pointer. The most urgent cause comes first.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ContentGap {
    /// A member may have the content, but did not deliver it.
    Unreachable,
    /// The server does not offer git-lfs to this mirror. Has the server's words.
    NoService(String),
    /// The server refuses this file, or lacks it. Has the server's words.
    Refused(String),
    /// The cell has only the pointer.
    NeverStored,
    /// The only node of the cell no longer has the content.
    Lost,
}

/// Why a transfer failed.
#[derive(Debug)]
pub(super) enum LfsFailure {
    /// Another attempt would end alike, so the round goes on.
    Gap(ContentGap),
    /// The server refuses its own link to one file, which may have expired. Has the server's words.
    Link(String),
    /// The round stops, and is tried again.
    Round(MirrorError),
}

impl LfsFailure {
    pub(super) fn stop_round(why: impl std::fmt::Display) -> Self {
        Self::Round(MirrorError(format!("cannot transfer large files: {why}")))
    }
}

impl From<ContentGap> for LfsFailure {
    fn from(gap: ContentGap) -> Self {
        Self::Gap(gap)
    }
}

impl From<CommandError> for LfsFailure {
    fn from(failure: CommandError) -> Self {
        Self::stop_round(failure.what)
    }
}

/// The pointers whose content one side lacks.
#[derive(Clone, Debug, Default)]
pub(super) struct ContentGaps(BTreeMap<LfsPointer, ContentGap>);

impl ContentGaps {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn contains(&self, pointer: &LfsPointer) -> bool {
        self.0.contains_key(pointer)
    }

    pub(super) fn retain(&mut self, keeps: impl Fn(&LfsPointer) -> bool) {
        self.0.retain(|pointer, _| keeps(pointer));
    }

    pub(super) fn extend(&mut self, gaps: impl IntoIterator<Item = (LfsPointer, ContentGap)>) {
        self.0.extend(gaps);
    }

    /// Forgets the old versions that the cell has deleted, which no server needs to have.
    pub(super) fn forget_deleted_versions(&mut self, current: &HashSet<LfsPointer>) {
        self.0
            .retain(|pointer, gap| *gap != ContentGap::Lost || current.contains(pointer));
    }

    /// Returns whether a member has yet to deliver one of the `current` files.
    pub(super) fn awaits_member(&self, current: &HashSet<LfsPointer>) -> bool {
        self.0
            .iter()
            .any(|(pointer, gap)| *gap == ContentGap::Unreachable && current.contains(pointer))
    }

    /// Counts the gaps at a `place`, and explains the most urgent one.
    pub(super) fn describe(&self, place: &str) -> Option<String> {
        let (pointer, gap) = self.0.iter().min_by_key(|&(_, gap)| gap)?;
        let file = format!("sha256:{}", pointer.sha256);
        let cause = match gap {
            ContentGap::Unreachable => {
                format!(
                    "no connected node delivers {file}; start the node that has it, unless it is \
                     an old version that expired under an earlier retention policy"
                )
            }
            ContentGap::NoService(why) => format!(
                "the server offers no git-lfs ({why}); use a URL with git-lfs, or enable it and \
                 add the mirror again"
            ),
            ContentGap::Refused(why) => format!("the server answers for {file}: {why}"),
            ContentGap::NeverStored => {
                format!("the cell has only the pointer of {file}; run `git lfs push --all`")
            }
            ContentGap::Lost => format!("no node has {file}; write or delete the file"),
        };
        let count = self.0.len();
        Some(format!(
            "large files are missing {place} ({count} with only a git-lfs pointer): {cause}"
        ))
    }
}

impl IntoIterator for ContentGaps {
    type Item = (LfsPointer, ContentGap);
    type IntoIter = std::collections::btree_map::IntoIter<LfsPointer, ContentGap>;

    fn into_iter(self) -> Self::IntoIter {
        self.0.into_iter()
    }
}

#[cfg(test)]
mod tests {
    use cellfs_storage::chunk::Sha256;

    use super::*;

    #[test]
    fn only_a_current_file_that_a_member_may_have_fails_the_round() {
        let [old, new] = [1, 2].map(|byte| LfsPointer {
            sha256: Sha256([byte; 32]),
            len: 5,
        });
        let mut gaps = ContentGaps::default();
        assert_eq!(gaps.describe("here"), None);
        gaps.extend([
            (old, ContentGap::Unreachable),
            (new, ContentGap::Refused("too large".to_owned())),
        ]);
        assert!(!gaps.awaits_member(&[new].into()));
        assert!(gaps.awaits_member(&[old].into()));
        let text = gaps.describe("here").unwrap();
        assert!(text.contains("here (2 ") && text.contains("delivers sha256:0101"));
    }
}

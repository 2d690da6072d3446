//! Tells which version of the export's rules applies to a commit.
//!
//! The first release wrote no [`EXPORT_HEADER`], and served its commits as they are.

use cellfs_base::format::MergeRules;

use crate::merge::view::{EXPORT_HEADER, MERGE_HEADER};
use crate::record::git_commit::GitCommit;

/// The value of [`EXPORT_HEADER`] in commits whose export reads `.gitignore` only as git does.
const FIRST_RULES: &[u8] = b"1";
/// The first value of [`EXPORT_HEADER`] with which clones get no trash.
const TRASH_RULES: u8 = 3;

/// Returns the value of [`EXPORT_HEADER`] for a commit under these merge rules.
pub(crate) fn choose_rules(merge_rules: MergeRules) -> u8 {
    if merge_rules >= MergeRules::V4 {
        TRASH_RULES
    } else {
        2
    }
}

/// Whether a commit names the second rules of the export, or later ones. These also hide what a misread `.gitignore` means.
#[must_use]
pub fn names_second_rules(commit: &GitCommit) -> bool {
    commit
        .header(EXPORT_HEADER)
        .is_some_and(|rules| rules != FIRST_RULES)
}

/// Whether a folder commit or a derived merge was made under version 4 of the merge rules, or a later one.
#[must_use]
pub fn has_third_rules(commit: &GitCommit) -> bool {
    let read = |header| {
        str::from_utf8(commit.header(header)?)
            .ok()?
            .parse::<u8>()
            .ok()
    };
    read(EXPORT_HEADER) >= Some(TRASH_RULES) || read(MERGE_HEADER) >= Some(MergeRules::V4.number())
}

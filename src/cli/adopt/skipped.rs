//! Describes the originals that an adoption skips, because the cell has outlived them.

use std::collections::{BTreeMap, HashMap};

use cellfs_base::path::VolumePath;
use cellfs_base::readable::format_count;
use cellfs_plain::adoption::commands::{OriginalFate, OtherCopy, OutdatedOriginal};

/// The skipped entries of one adoption.
#[derive(Debug, Default)]
pub(super) struct SkippedOriginals {
    pub(super) files: Vec<OutdatedOriginal>,
    /// The directories that the folder no longer has.
    pub(super) directories: Vec<OutdatedOriginal>,
}

fn describe(fate: OriginalFate, other_copy: OtherCopy) -> String {
    let fate = match fate {
        OriginalFate::Replaced => "replaced",
        OriginalFate::Moved => "moved",
        OriginalFate::Deleted => "deleted",
        OriginalFate::Equal => "unchanged",
    };
    match other_copy {
        OtherCopy::Kept => fate.to_owned(),
        OtherCopy::Expiring => format!("{fate}; the history has this version until it expires"),
        OtherCopy::Unreachable => {
            format!("{fate}; no connected node has this version, so this may be the last copy")
        }
        OtherCopy::Expired => format!("{fate} and expired; this is the last copy"),
        OtherCopy::Purged => "purged; this is the last copy".to_owned(),
    }
}

impl SkippedOriginals {
    /// Counts the files that were skipped only because they belong with others.
    pub(super) fn count_equal(&self) -> u64 {
        let is_equal = |file: &&OutdatedOriginal| file.fate == OriginalFate::Equal;
        self.files.iter().filter(is_equal).count() as u64
    }

    pub(super) fn count_outdated(&self) -> u64 {
        self.files.len() as u64 - self.count_equal()
    }

    /// Returns the lines of the report. A directory stands for its files, but a last copy has a line of its own.
    pub(super) fn list_lines(&self) -> Vec<String> {
        let dirs = self.directories.iter().map(|dir| (&dir.path, dir.fate));
        let dirs: HashMap<_, _> = dirs.collect();
        let find_outermost = |path: &VolumePath| {
            let names = path.names();
            let mut above = (1..names.len()).map(|depth| VolumePath::from_names(&names[..depth]));
            above.find(|dir| dirs.contains_key(dir))
        };

        let mut lines = Vec::new();
        let mut counts = BTreeMap::new();
        let mut empty = dirs.clone();
        for file in &self.files {
            let dir = find_outermost(&file.path);
            if let Some(dir) = &dir {
                empty.remove(dir);
            }
            match dir.filter(|_| !file.other_copy.is_missing()) {
                _ if file.fate == OriginalFate::Equal => {}
                Some(dir) => *counts.entry((dir, file.fate, file.other_copy)).or_insert(0) += 1,
                None => lines.push(format!(
                    "{}: {}",
                    file.path,
                    describe(file.fate, file.other_copy)
                )),
            }
        }
        for ((dir, fate, other_copy), count) in counts {
            let files = format_count(count, "file", "files");
            lines.push(format!("{dir}/, {files}: {}", describe(fate, other_copy)));
        }
        for (dir, fate) in empty {
            if find_outermost(dir).is_none() {
                lines.push(format!("{dir}/: {}", describe(fate, OtherCopy::Kept)));
            }
        }
        lines.sort_unstable();
        lines
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_stands_for_its_files_but_not_for_a_last_copy() {
        let entry = |path: &str, other_copy| OutdatedOriginal {
            path: VolumePath::new(path.as_bytes()).unwrap(),
            marker: Vec::new(),
            fate: OriginalFate::Deleted,
            other_copy,
        };
        let kept = |path| entry(path, OtherCopy::Kept);
        let film = entry("d/e/film", OtherCopy::Expired);
        let skipped = SkippedOriginals {
            files: vec![kept("a"), kept("d/b"), kept("d/e/c"), film],
            directories: vec![kept("d"), kept("d/e"), kept("empty"), kept("empty/too")],
        };
        let lines = [
            "a: deleted",
            "d/, 2 files: deleted",
            "d/e/film: deleted and expired; this is the last copy",
            "empty/: deleted",
        ];
        assert_eq!(skipped.list_lines(), lines);
    }
}

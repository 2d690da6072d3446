//! Finds content in a state directory with `grep` and `git`, without asking the node.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::process::Command;

use super::content::{ContentId, Contents, MARKER_PREFIX};

/// Prints each marker in the plain files and the git objects below `$1`.
const PRINT_MARKERS: &str = r#"
grep -rsaohE "$2" "$1"
for repository in "$1"/volumes/*/git; do
    git --git-dir "$repository" cat-file --batch-all-objects --unordered --batch | grep -aoE "$2"
done
"#;

/// The markers on one disk.
///
/// A marker that was found was there. A running node can hide a marker from one scan, while it moves
/// chunks or has a received commit only in its journal, so callers repeat a scan that misses content.
#[derive(Debug, Default)]
pub(super) struct DiskScan(BTreeMap<ContentId, BTreeSet<usize>>);

impl DiskScan {
    pub(super) fn read(state: &Path) -> Self {
        let output = Command::new("sh")
            .args(["-c", PRINT_MARKERS, "sh"])
            .arg(state)
            .arg(format!("{MARKER_PREFIX}[0-9]+-[0-9]+-"))
            .env("LC_ALL", "C")
            .output()
            .expect("sh starts");
        let mut scan = Self::default();
        for line in String::from_utf8_lossy(&output.stdout).lines() {
            let mut numbers = line.split('-').filter_map(|number| number.parse().ok());
            if let (Some(content), Some(piece)) = (numbers.next(), numbers.next()) {
                scan.0.entry(content).or_default().insert(piece);
            }
        }
        scan
    }

    pub(super) fn has_part_of(&self, content: ContentId) -> bool {
        self.0.contains_key(&content)
    }

    pub(super) fn has_all_of(&self, content: ContentId, contents: &Contents) -> bool {
        self.0.get(&content).map(BTreeSet::len) == Some(contents.count_pieces(content))
    }
}

/// Returns the name, length and times of everything below a directory.
pub(super) fn describe_tree(directory: &Path) -> String {
    let mut find = Command::new("find");
    crate::harness::run(find.arg(directory).args(["-printf", "%P %s %T@ %C@\n"]))
}

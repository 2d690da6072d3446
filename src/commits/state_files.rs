//! Declares each file of a state directory: its format, the node's answers to damage and loss, and whether a dated
//! backup has it.
//!
//! The check at a node's start, the record of a clean stop, the backups and `fuse-tests/damaged_state.rs` all follow
//! from [`STATE_FILES`]. That test fails if a node has a file without a declaration.
//!
//! Invariant: only a file whose answer is [`DamageAnswer::Cache`] may read as empty without a word to the user.
//! Threads: any that may block.

pub mod expected;
mod pattern;
mod table;

use std::path::{Path, PathBuf};
use std::{fs, io};

use cellfs_base::{crc, state_text};

pub use self::pattern::list_paths;
pub use self::table::{
    FORMER_HEADS, JOURNALS, LOCAL_HISTORY, SHALLOW_COMMITS, STATE_FILES, VOTER_LOGS,
    VOTER_SNAPSHOTS,
};

/// The start of the patterns of a volume's files.
const IN_VOLUME: &str = "volumes/*/";

/// How a file is stored, and so how damage shows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StoredFormat {
    /// The envelope of [`cellfs_base::state_file`], with a CRC-32.
    Envelope,
    /// That envelope with a BLAKE3 hash.
    Membership,
    /// Text in the envelope of [`state_text`].
    Text,
    /// A log whose records each have a checksum. Only the record of a clean stop shows that the log has lost its end.
    Log,
    /// Content that its id verifies, or the index of such content.
    Hashed,
    /// Bytes without a checksum.
    Plain,
    /// An empty file, a link or a socket.
    Mark,
}

/// What a node does about a damaged file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DamageAnswer {
    /// The file may read as empty. That only repeats work, or keeps content for longer.
    Cache,
    /// The node rebuilds the file or fetches its content, at the latest at a scrub. Otherwise it names the loss.
    Repaired,
    /// The node goes on with what is intact, and leaves a [note](cellfs_base::damage_notes) that turns it yellow.
    Noted,
    /// The start, or the work that needs the file, fails with an error that names the file.
    Refused,
    /// The node has no checksum for the file, and decides nothing by its content.
    Unchecked,
}

/// What a node does at its start about a file that has gone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LossAnswer {
    /// The start does not look for the file. The file is a cache, a scrub finds the loss, or people may remove it.
    Ignored,
    /// The node goes on without the file, and leaves a note.
    Noted,
    /// The node puts an empty file in its place, which gets the answer to damage.
    CountsAsDamage,
    /// The node does not start until a person restores the file, or accepts the loss.
    Refused,
    /// The node does not start until a person restores the file, or removes the rest of the membership.
    EndsMembership,
}

/// One kind of file in a state directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DeclaredFile {
    /// The path from the state directory. `*` stands for any part of a name, and a final `**` for a directory with all
    /// that is below it.
    pub pattern: &'static str,
    /// What the file holds, as a message names it.
    pub content: &'static str,
    /// How the file is stored.
    pub format: StoredFormat,
    /// The answer to damage.
    pub on_damage: DamageAnswer,
    /// The answer to a loss.
    pub on_loss: LossAnswer,
    /// Whether the node also removes the file by itself. A loss then shows only after a clean stop.
    pub is_transient: bool,
    /// Whether a dated backup has the file.
    pub is_backed_up: bool,
    /// Whether `--content-dir` moves the file to the second disk, behind the volume's link `content`.
    pub follows_content: bool,
}

impl DeclaredFile {
    /// Returns the declaration of a path from the state directory.
    #[must_use]
    pub fn find(path: &Path) -> Option<&'static Self> {
        STATE_FILES.iter().find(|file| {
            let patterns = file.list_patterns();
            patterns.iter().any(|each| pattern::matches(each, path))
        })
    }

    /// Returns the pattern from the directory of a volume, if the file belongs to a volume.
    #[must_use]
    pub fn pattern_in_volume(&self) -> Option<&'static str> {
        self.pattern.strip_prefix(IN_VOLUME)
    }

    fn list_patterns(&self) -> Vec<String> {
        let mut patterns = vec![self.pattern.to_owned()];
        if self.follows_content
            && let Some(rest) = self.pattern_in_volume()
        {
            patterns.push(format!("{IN_VOLUME}content/{rest}"));
        }
        patterns
    }

    /// Lists the files of this kind, by their paths from the state directory.
    #[must_use]
    pub fn list_in(&self, state: &Path) -> Vec<PathBuf> {
        let mut paths = Vec::new();
        for pattern in self.list_patterns() {
            paths.extend(list_paths(state, &pattern));
        }
        paths.retain(|path| Self::find(path) == Some(self));
        paths
    }

    /// Returns whether a clean stop records the file's length and end, so that the next start finds any change.
    #[must_use]
    pub fn is_recorded_at_stop(&self) -> bool {
        match self.on_damage {
            DamageAnswer::Noted => true,
            DamageAnswer::Repaired | DamageAnswer::Refused => self.format == StoredFormat::Plain,
            DamageAnswer::Cache | DamageAnswer::Unchecked => false,
        }
    }

    /// Returns whether the file at `path` exists, and is an envelope that cannot be read. The owners of the other formats
    /// verify them.
    #[must_use]
    pub fn has_broken_envelope(&self, path: &Path) -> bool {
        match self.format {
            StoredFormat::Text => state_text::read(path).is_err(),
            StoredFormat::Envelope => match fs::read(path) {
                Ok(bytes) => crc::verify_record(&bytes).is_none_or(<[u8]>::is_empty),
                Err(error) => error.kind() != io::ErrorKind::NotFound,
            },
            _ => false,
        }
    }

    /// Like [`Self::has_broken_envelope`], for a file with a fixed name in the directory of a volume.
    pub fn is_broken_in_volume(&self, volume_dir: &Path) -> bool {
        let name = self.pattern_in_volume().expect("a file of a volume");
        self.has_broken_envelope(&volume_dir.join(name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_declaration_hides_a_later_one() {
        for file in STATE_FILES {
            let path = file.pattern.replace("**", "a/b").replace('*', "x");
            assert_eq!(DeclaredFile::find(Path::new(&path)), Some(file));
        }
        assert_eq!(DeclaredFile::find(Path::new("volumes/cell/other")), None);
    }

    #[test]
    fn the_start_can_list_each_file_that_it_checks() {
        for file in STATE_FILES {
            let is_checked = file.is_recorded_at_stop() || file.on_loss != LossAnswer::Ignored;
            assert!(!is_checked || !file.pattern.ends_with("**"), "{file:?}");
        }
    }

    #[test]
    fn a_file_is_found_on_the_second_disk_too() {
        let [own, moved] = ["volumes/a/away", "volumes/a/content/away"].map(Path::new);
        assert!(DeclaredFile::find(own).is_some());
        assert_eq!(DeclaredFile::find(own), DeclaredFile::find(moved));
    }
}

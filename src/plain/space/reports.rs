//! The reports of `cellfs space`, and the sizes of directories.

use std::path::PathBuf;

use cellfs_base::id::VolumeName;
use cellfs_base::path::VolumePath;
use cellfs_base::readable::format_bytes;
use serde::{Deserialize, Serialize};

/// What takes the disk space of one node.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SpaceReport {
    /// The bytes on all disks. The parts add up to this number.
    pub bytes: u64,
    /// The state directory, and then the node's directory on a second disk.
    pub disks: Vec<SpaceOnDisk>,
    /// Every part, also the empty ones.
    pub parts: Vec<SpacePartSize>,
    /// The largest paths of some parts, in the order of the parts.
    pub largest: Vec<LargestPath>,
    /// The root of each volume, followed by its largest directories.
    pub directories: Vec<ReportedDirectory>,
    /// The largest of the things that the node has set aside.
    pub set_aside: Vec<SetAsideItem>,
    /// The number of further such things.
    pub more_set_aside: u64,
    /// The originals beside the folders. They are in no part, and not in the total.
    pub originals: Vec<MovedOriginals>,
    /// The number of dated backups.
    pub backups: u64,
    /// The Unix time before which no backup expires. Null if none will.
    pub backups_expire: Option<u64>,
    /// What could not be counted, in sentences.
    pub notes: Vec<String>,
}

/// The space that a node takes on one disk.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SpaceOnDisk {
    /// The node's directory.
    pub dir: PathBuf,
    /// The bytes at and below the directory.
    pub bytes: u64,
    /// The free bytes of the disk, if they are known.
    pub free_bytes: Option<u64>,
}

/// One part of the disk space.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SpacePartSize {
    /// A fixed name, such as `old-versions`.
    pub part: String,
    /// The name for people.
    pub title: String,
    /// What belongs to the part.
    pub description: String,
    /// The bytes on the disks.
    pub bytes: u64,
    /// The ways to free the part.
    pub advice: Vec<SpaceAdvice>,
}

/// One way to free space.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SpaceAdvice {
    /// What the command does.
    pub effect: String,
    /// The command. A word in capitals stands for an argument.
    pub command: String,
    /// Whether the other machines lose the content too.
    pub affects_all_machines: bool,
}

/// A path that takes much of one part.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct LargestPath {
    /// The fixed name of the part.
    pub part: String,
    /// The volume's present name.
    pub volume: VolumeName,
    /// The present or the last path.
    pub path: VolumePath,
    /// Whether the path is a deleted or a local directory.
    pub is_directory: bool,
    /// The bytes on the disks.
    pub bytes: u64,
}

/// A directory in a report.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ReportedDirectory {
    /// The volume's present name.
    pub volume: VolumeName,
    /// The path.
    pub path: VolumePath,
    /// What the directory holds.
    #[serde(flatten)]
    pub contents: DirectoryContents,
}

/// Something that the node keeps until a person removes it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SetAsideItem {
    /// The path from the state directory, which selects the item in `cellfs space remove`.
    pub name: VolumePath,
    /// A fixed name for the reason, such as `local-path`.
    pub kind: String,
    /// What the item is.
    pub description: String,
    /// The bytes on the disks.
    pub bytes: u64,
    /// The command that removes the item.
    pub command: String,
}

/// A directory beside a folder, with the files that the folder once hid.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct MovedOriginals {
    /// The absolute path, for people.
    pub dir: String,
    /// The bytes on the disk.
    pub bytes: u64,
    /// Whether all files were measured.
    pub is_complete: bool,
    /// The shell command that removes the directory.
    pub command: String,
}

impl MovedOriginals {
    /// What a person must know before removing any originals.
    pub const CAUTION: &str =
        "They may include files that the cell does not have, so look before you delete them.";

    /// Returns the size for people.
    #[must_use]
    pub fn format_size(&self) -> String {
        let bound = if self.is_complete { "" } else { "at least " };
        format!("{bound}{}", format_bytes(self.bytes))
    }
}

/// The result of `cellfs space remove`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SetAsideRemoval {
    /// The selected items.
    pub items: Vec<SetAsideItem>,
    /// Whether the items are gone; false in a dry run.
    pub removed: bool,
}

/// The committed files at any depth below a directory, whether or not this node has their content.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DirectoryContents {
    /// The number of entries that are no directories.
    pub files: u64,
    /// The sum of their lengths.
    pub bytes: u64,
}

/// The size of a directory, and of the directories in it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct DirectorySizes {
    /// What the directory holds.
    #[serde(flatten)]
    pub total: DirectoryContents,
    /// The largest subdirectories, largest first.
    pub subdirectories: Vec<SubdirectorySize>,
    /// The number of further subdirectories.
    pub more: u64,
}

/// The size of a directory in another one.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SubdirectorySize {
    /// The name.
    pub name: VolumePath,
    /// What the directory holds.
    #[serde(flatten)]
    pub contents: DirectoryContents,
}

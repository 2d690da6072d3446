//! What a removal learns from the volume's worker about the files that programs still write.

use std::io;

use cellfs_base::path::VolumePath;
use cellfs_commits::VolumeResult;
use cellfs_commits::writer::CommitWriter;

/// The uncommitted content of a file, which a program may go on changing.
pub trait UnfinishedContent: std::fmt::Debug {
    /// Returns the present size in bytes.
    fn size(&self) -> u64;

    /// Returns the SHA-256, or `None` for stored content. A file that keeps growing is read only until `len` is reached.
    fn hash(&self, len: u64) -> io::Result<Option<[u8; 32]>>;
}

/// A file of the folder that has uncommitted content, or that a program has open for writing.
#[derive(Debug)]
pub struct UnfinishedFile {
    /// The inode's number.
    pub ino: u64,
    /// All names of the file.
    pub paths: Vec<VolumePath>,
    /// `None` if the file is only open.
    pub uncommitted: Option<Box<dyn UnfinishedContent>>,
    /// The file has a last version, which is not empty.
    pub has_committed_content: bool,
}

/// Makes the commits of removals, which also affect unfinished files.
pub trait RemovalWriter: CommitWriter {
    /// Lists the unfinished files, except the new ones that may yet become local.
    fn list_unfinished_files(&self) -> Vec<UnfinishedFile>;

    /// Durably unlinks a file if the view has lost the version on which its writes build.
    fn unlink_if_dropped(&mut self, file: &UnfinishedFile) -> VolumeResult<()>;
}

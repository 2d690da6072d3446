//! Describes a change at one name for programs that watch a mount. Plain data. Threads: any.

use cellfs_base::id::FileId;
use cellfs_base::name::EntryName;
use cellfs_model::merge::visible::VisibleEntry;
use cellfs_model::record::model::FileKind;

use super::inode::{InodeNumber, VolumeInode};

/// The file that a name leads to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct NamedFile {
    /// Stays the same when the file moves.
    pub id: FileId,
    /// The type that programs see.
    pub kind: FileKind,
}

impl From<&VisibleEntry> for NamedFile {
    fn from(shown: &VisibleEntry) -> Self {
        let kind = match shown.kind {
            FileKind::Gitlink => FileKind::Dir,
            other => other.posix_kind(),
        };
        let id = shown.id();
        Self { id, kind }
    }
}

/// A change that did not pass through a mount's kernel, and so raised no event there.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct NameChange {
    /// The directory.
    pub dir: InodeNumber,
    /// The name in the directory.
    pub name: EntryName,
    /// The inode that had the name before the change, if the table knew one.
    pub old_ino: Option<InodeNumber>,
    /// The file before the change.
    pub before: Option<NamedFile>,
    /// The file after the change.
    pub after: Option<NamedFile>,
    /// Whether the content of `after` changed.
    pub is_written: bool,
    /// Whether an attribute of `after` changed, other than by a write.
    pub is_retouched: bool,
}

impl NameChange {
    /// Compares what a name showed with what it shows. Returns `None` if programs see no change.
    #[must_use]
    pub fn between(
        dir: InodeNumber,
        name: &EntryName,
        old_ino: Option<InodeNumber>,
        before: Option<&VisibleEntry>,
        after: Option<&VisibleEntry>,
    ) -> Option<Self> {
        let mut is_written = false;
        let mut is_retouched = false;
        if let (Some(a), Some(b)) = (before, after) {
            is_written = a.blob != b.blob;
            // Writes and new names move the time without an attribute event.
            let is_touched = a.mtime != b.mtime && !is_written && b.kind != FileKind::Dir;
            is_retouched = is_touched
                || (a.mode, a.uid, a.gid, &a.xattrs) != (b.mode, b.uid, b.gid, &b.xattrs);
        }

        let before = before.map(NamedFile::from);
        let after = after.map(NamedFile::from);
        (before != after || is_written || is_retouched).then(|| Self {
            dir,
            name: name.clone(),
            old_ino,
            before,
            after,
            is_written,
            is_retouched,
        })
    }

    /// Describes a change of content or of attributes at each name of an inode.
    pub fn in_place(inode: &VolumeInode, is_written: bool) -> impl Iterator<Item = Self> {
        let file = Some(NamedFile::from(&inode.shown));
        inode.places().map(move |(dir, name)| Self {
            dir,
            name: name.clone(),
            old_ino: Some(inode.ino),
            before: file,
            after: file,
            is_written,
            is_retouched: !is_written,
        })
    }

    /// Describes a change of content at each name of an inode.
    pub(crate) fn written_in_place(inode: &VolumeInode) -> impl Iterator<Item = Self> {
        let is_written = true;
        Self::in_place(inode, is_written)
    }

    /// Combines this change with a later change at the same name.
    pub fn absorb(&mut self, later: &Self) {
        // A file that went away and came back may have any content.
        self.is_written |= later.is_written || self.after.is_none();
        self.is_retouched |= later.is_retouched;
        self.old_ino = self.old_ino.or(later.old_ino);
        self.after = later.after;
    }
}

//! Decides whether an inode may take another version of its file, and gives it that version.
//!
//! A remote version normally gets a new inode, so that an open file never mixes two versions. [`FollowMode`] lists the
//! exceptions. This file does no I/O: what depends on the content is left to the caller.
//! Threads: any, under the table's lock.

use cellfs_base::clock;
use cellfs_model::merge::visible::{EntryRole, VisibleEntry};
use cellfs_model::record::model::FileKind;
use cellfs_programs::needs_new_inode;

use crate::inodes::inode::{InodeContent, PageCacheState, VolumeInode};

/// The reason why the programs that have a file open can bear another version.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FollowMode {
    /// The version [only appends](super::growth). The caller proves that.
    Append,
    /// The file is in an [ordered directory](super::refresh), where one node writes at a time.
    Ordered,
    /// The programs read only under a lock, and check their caches first. The caller waits until the file and its
    /// companions have no lock, no uncommitted write and no passthrough.
    BetweenLocks,
}

/// Returns whether an inode may take the version `next`. `is_being_written` says whether it has uncommitted changes.
pub(super) fn may_take_version(
    inode: &VolumeInode,
    is_being_written: bool,
    next: &VisibleEntry,
    mode: FollowMode,
) -> bool {
    let is_other_version = next.id() == inode.id()
        && next.kind.posix_kind() == FileKind::File
        && next.blob != inode.shown.blob;
    let shows_stored_content = inode.kind == FileKind::File
        && !inode.removed
        && !is_being_written
        && inode.passthrough.is_none()
        && inode.local_index().is_none();

    let is_allowed = match mode {
        FollowMode::Append => {
            let is_main = inode.shown.role == EntryRole::Main && next.role == EntryRole::Main;
            // A writer keeps the version it opened, so that its writes merge with the remote ones.
            let may_follow = inode.writers == 0 && !needs_new_inode(next.name.as_bytes());
            shows_stored_content && is_main && may_follow
        }
        FollowMode::Ordered => {
            let name = inode.place.as_ref().map(|(_, name)| name.as_bytes());
            shows_stored_content && !name.is_some_and(needs_new_inode)
        }
        FollowMode::BetweenLocks => next.role == EntryRole::Main,
    };
    is_other_version && is_allowed
}

/// Gives an inode the version `next`, whose content is `data`. The caller tells the mounts.
pub(super) fn take_version(
    inode: &mut VolumeInode,
    next: &VisibleEntry,
    data: InodeContent,
    mode: FollowMode,
) {
    inode.data = data;
    inode.shown.kind = next.kind;
    inode.shown.blob = next.blob;
    inode.shown.merged = next.merged;
    inode.shown.versions.clone_from(&next.versions);
    // The file is no longer an editor's temporary file once another node has written to it.
    inode.created_ms = 0;

    // An ordered file takes only the content here, and its times when its name is reconciled.
    if mode != FollowMode::Ordered {
        inode.attr.mtime = next.mtime;
    }
    if mode == FollowMode::BetweenLocks {
        inode.attr.ctime = inode.attr.ctime.max(next.mtime);
    }
    if mode != FollowMode::Append {
        // The number stays, and the writer may have kept the length and the modification time.
        inode.attr.ctime = inode.attr.ctime.max(clock::now_ns());
        inode.pages = PageCacheState::Old;
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use cellfs_base::id::{FileId, Oid};
    use cellfs_base::name::EntryName;
    use cellfs_base::stamp::Dot;
    use cellfs_model::merge::visible::VersionRef;

    use super::*;
    use crate::inodes::index_form::{IndexForm, LocalIndex};
    use crate::inodes::inode::ROOT_INO;

    const MODES: [FollowMode; 3] = [
        FollowMode::Append,
        FollowMode::Ordered,
        FollowMode::BetweenLocks,
    ];

    struct OfferedVersion {
        inode: VolumeInode,
        is_being_written: bool,
        next: VisibleEntry,
    }

    type OfferChange = fn(&mut OfferedVersion);

    fn name(text: &str) -> EntryName {
        EntryName::new(text.as_bytes()).unwrap()
    }

    fn copy_role() -> EntryRole {
        EntryRole::Copy { of: name("file") }
    }

    fn entry(number: u8) -> VisibleEntry {
        VisibleEntry {
            name: name("file"),
            role: EntryRole::Main,
            parents: vec![FileId::ROOT],
            dirs: Vec::new(),
            kind: FileKind::File,
            blob: Oid::from([number; 20]),
            mode: 0o644,
            mtime: number.into(),
            uid: None,
            gid: None,
            versions: vec![VersionRef {
                id: FileId { branch: 1, n: 1 },
                content: Dot::default(),
                location: Dot::default(),
                is_latest: true,
            }],
            merged: false,
            link_records: Vec::new(),
            links: 0,
            xattrs: BTreeMap::new(),
        }
    }

    fn offer() -> OfferedVersion {
        let mut inode = VolumeInode::new(2, entry(1));
        inode.place = Some((ROOT_INO, name("file")));
        OfferedVersion {
            inode,
            is_being_written: false,
            next: entry(2),
        }
    }

    fn give_local_index(offer: &mut OfferedVersion) {
        offer.inode.index_form = IndexForm::Local(Box::new(LocalIndex {
            content: InodeContent::None,
            mtime: None,
        }));
    }

    #[test]
    fn each_mode_has_its_conditions() {
        use FollowMode::{Append, BetweenLocks, Ordered};
        #[rustfmt::skip]
        let table: [(&str, OfferChange, &[FollowMode]); 15] = [
            ("an idle file", |_| (), &MODES),
            ("a large version", |offer| offer.next.kind = FileKind::Large, &MODES),
            ("the same content", |offer| offer.next.blob = offer.inode.shown.blob, &[]),
            ("another file", |offer| offer.next.versions[0].id.n = 2, &[]),
            ("a version that is no file", |offer| offer.next.kind = FileKind::Symlink, &[]),
            ("a writer", |offer| offer.inode.writers = 1, &[Ordered, BetweenLocks]),
            ("the inode of a copy", |offer| offer.inode.shown.role = copy_role(), &[Ordered, BetweenLocks]),
            ("a version in a copy", |offer| offer.next.role = copy_role(), &[Ordered]),
            ("a new name that needs a new inode", |offer| offer.next.name = name("tables.list"), &[Ordered, BetweenLocks]),
            ("such a bound name", |offer| offer.inode.place = Some((ROOT_INO, name("tables.list"))), &[Append, BetweenLocks]),
            ("uncommitted writes", |offer| offer.is_being_written = true, &[BetweenLocks]),
            ("passthrough", |offer| offer.inode.passthrough = Some(Box::default()), &[BetweenLocks]),
            ("a removed file", |offer| offer.inode.removed = true, &[BetweenLocks]),
            ("an inode that is no file", |offer| offer.inode.kind = FileKind::Symlink, &[BetweenLocks]),
            ("local bytes", give_local_index, &[BetweenLocks]),
        ];
        for (what, change, expected) in table {
            let mut offer = offer();
            change(&mut offer);
            for mode in MODES {
                let found =
                    may_take_version(&offer.inode, offer.is_being_written, &offer.next, mode);
                assert_eq!(found, expected.contains(&mode), "{what}, {mode:?}");
            }
        }
    }

    #[test]
    fn each_mode_sets_its_times_and_pages() {
        let start = clock::now_ns();
        let future = 2 * start;
        let table = [
            (FollowMode::Append, future, 0..1, PageCacheState::Current),
            (FollowMode::Ordered, 1, start..future, PageCacheState::Old),
            (
                FollowMode::BetweenLocks,
                future,
                future..future + 1,
                PageCacheState::Old,
            ),
        ];
        for (mode, mtime, ctimes, pages) in table {
            let OfferedVersion {
                mut inode,
                mut next,
                ..
            } = offer();
            inode.attr.ctime = 0;
            inode.pages = PageCacheState::Current;
            inode.created_ms = 1;
            next.mtime = future;
            take_version(
                &mut inode,
                &next,
                InodeContent::stored(next.kind, next.blob, 7),
                mode,
            );

            assert_eq!(
                (inode.shown.blob, inode.data.len(), inode.created_ms),
                (next.blob, 7, 0)
            );
            assert_eq!((inode.attr.mtime, inode.pages), (mtime, pages), "{mode:?}");
            assert!(ctimes.contains(&inode.attr.ctime), "{mode:?}");
        }
    }
}

//! Extended attributes, and clearing of set-id bits and file capabilities on modification.
//!
//! An attribute is a field of the file's record and merges independently. Attributes are rewritten
//! whenever a neighbouring record changes, so the size is limited; see [`BYTES_MAX`].

use std::collections::BTreeMap;
use std::sync::MutexGuard;

use cellfs_base::clock;
use cellfs_base::copy_number::{COPIES_XATTR, CopyNumber};
use cellfs_model::record::model::{FileKind, XattrName};

use super::acl::{self, PosixAcl};
use super::patches::{set_fields, set_xattr};
use super::{Field, FsResult, VolumeFs};
use crate::error::VolumeError;
use crate::inodes::inode::{InodeNumber, VolumeInode};
use crate::inodes::inode_table::{CacheInvalidation, InodeTable};

/// Limit on the total size of a file's attribute names and values. For comparison, ext4 allows 4
/// KiB.
pub(super) const BYTES_MAX: usize = 16 << 10;
/// The attribute for Linux file capabilities.
pub(super) const CAPABILITY: &[u8] = b"security.capability";
/// The SELinux label. Stored if set explicitly, and otherwise reported as unsupported.
const LABEL: &[u8] = b"security.selinux";
/// Prefix of the attributes listed only for root.
const TRUSTED: &[u8] = b"trusted.";

/// Refuses a name outside the namespaces that local file systems have. The kernel checks no permission for a name in
/// `system`, apart from those of ACLs, so any user could set such an attribute on any file.
fn check_namespace(name: &[u8]) -> FsResult<()> {
    let namespaces = [b"user.".as_slice(), TRUSTED, b"security."];
    match namespaces
        .iter()
        .find_map(|prefix| name.strip_prefix(*prefix))
    {
        Some([]) => Err(VolumeError::Invalid("name of an extended attribute")),
        None if !acl::is_acl(name) => Err(VolumeError::Unsupported(
            "this namespace of extended attributes",
        )),
        _ => Ok(()),
    }
}

/// The precondition for setting an attribute.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SetXattrMode {
    /// No precondition.
    Any,
    /// The attribute must not exist.
    Create,
    /// The attribute must exist.
    Replace,
}

impl VolumeFs {
    /// Returns the value of an attribute.
    ///
    /// # Errors
    /// Fails with `NoData` if the attribute does not exist.
    pub fn xattr(&self, ino: InodeNumber, name: &[u8]) -> FsResult<Vec<u8>> {
        let found = self.all_xattrs(ino)?.remove(name);
        found.ok_or(match name {
            // After a single `EOPNOTSUPP`, `ls -l` stops asking for the label of every file.
            LABEL => VolumeError::Unsupported("labels"),
            _ => VolumeError::NoData,
        })
    }

    /// Returns the attribute names as NUL-terminated strings.
    ///
    /// # Errors
    /// Fails with `ESTALE` if the inode does not exist.
    pub fn xattrs(&self, ino: InodeNumber, is_root: bool) -> FsResult<Vec<u8>> {
        let all = self.all_xattrs(ino)?;
        let seen = all.keys().filter(|n| is_root || !n.starts_with(TRUSTED));
        Ok(seen.flat_map(|n| n.iter().copied().chain([0])).collect())
    }

    /// Implements [`VolumeFs::all_xattrs`] for the inode table.
    pub(super) fn table_xattrs(&self, ino: InodeNumber) -> FsResult<BTreeMap<XattrName, Vec<u8>>> {
        let mut table = self.volume.lock();
        self.refresh_root(&mut table, ino)?;
        let i = table.inode(ino)?;
        Ok(effective_xattrs(&i.shown.xattrs, i.attr.mode))
    }

    fn check_xattrs_writable(&self, ino: InodeNumber) -> FsResult<()> {
        if self.is_local(ino) {
            Err(VolumeError::Unsupported(
                "extended attributes of local paths",
            ))
        } else {
            self.check_inode_writable(ino)
        }
    }

    /// Sets an attribute.
    ///
    /// # Errors
    /// Fails with `Exists` or `NoData` depending on `how`, with `XattrLimit` or `ReadOnly`, for an unknown
    /// namespace, or on a journal error.
    pub fn set_xattr(
        &self,
        ino: InodeNumber,
        name: &[u8],
        value: &[u8],
        how: SetXattrMode,
    ) -> FsResult<()> {
        self.check_xattrs_writable(ino)?;
        check_namespace(name)?;
        if name == COPIES_XATTR {
            let number = String::from_utf8_lossy(value).parse::<CopyNumber>();
            number.map_err(VolumeError::Invalid)?;
        }

        let acl = acl::is_acl(name).then(|| acl_to_set(name, value));
        let acl = acl.transpose()?;
        crate::committing::room::require_write_room(&self.volume, value.len() as u64, 0)?;
        let mut table = self.volume.lock();
        self.refresh_root(&mut table, ino)?;
        let i = table.inode(ino)?;
        let old = effective_xattr(&i.shown.xattrs, name, i.attr.mode);
        match (how, old) {
            (SetXattrMode::Create, Some(_)) => return Err(VolumeError::Exists),
            (SetXattrMode::Replace, None) => return Err(VolumeError::NoData),
            (_, Some(old)) if old == value => return Ok(()),
            _ => {}
        }

        let fields = match acl {
            Some(acl) => acl_fields(i, name, &acl)?,
            None => vec![set_xattr(name, Some(value.to_vec()))],
        };
        self.change_fields(table, ino, &fields)
    }

    /// Removes an attribute.
    ///
    /// # Errors
    /// Fails with `NoData` for a missing non-ACL attribute, with `ReadOnly`, or on a journal error.
    pub fn remove_xattr(&self, ino: InodeNumber, name: &[u8]) -> FsResult<()> {
        self.check_xattrs_writable(ino)?;
        let mut table = self.volume.lock();
        self.refresh_root(&mut table, ino)?;
        if !table.inode(ino)?.shown.xattrs.contains_key(name) {
            return if acl::is_acl(name) {
                Ok(())
            } else {
                Err(VolumeError::NoData)
            };
        }
        self.change_fields(table, ino, &[set_xattr(name, None)])
    }

    /// Clears a file's capabilities before a modification. With `ids`, also clears the set-id bits,
    /// as required for an unprivileged writer.
    ///
    /// Returns whether the file lost a privilege.
    ///
    /// # Errors
    /// Fails on a journal error.
    pub fn clear_privileges(&self, ino: InodeNumber, ids: bool) -> FsResult<bool> {
        if self.is_local(ino) {
            return Ok(ids && self.local_clear_setid(ino)?);
        }
        let table = self.volume.lock();
        let Some(i) = table.inodes.get(&ino).filter(|i| i.kind != FileKind::Dir) else {
            return Ok(false);
        };
        let mut fields = Vec::new();
        if i.shown.xattrs.contains_key(CAPABILITY) {
            fields.push(set_xattr(CAPABILITY, None));
        }

        let mode = without_setid_bits(i.attr.mode);
        if ids && mode != i.attr.mode {
            fields.push(Field::SetMode(mode));
        }
        if fields.is_empty() {
            return Ok(false);
        }
        self.change_fields(table, ino, &fields).map(|()| true)
    }

    /// Applies mode and attribute changes, enforcing the size limit.
    fn change_fields(
        &self,
        mut table: MutexGuard<'_, InodeTable>,
        ino: InodeNumber,
        fields: &[Field],
    ) -> FsResult<()> {
        let i = table.inode(ino)?;
        let mut mode = i.attr.mode;
        let mut xattrs = i.shown.xattrs.clone();
        let before = total_size(&xattrs);
        for field in fields {
            match field {
                Field::SetMode(m) => mode = *m,
                Field::SetXattr { name, value } => drop(match value {
                    Some(value) => xattrs.insert(name.clone(), value.clone()),
                    None => xattrs.remove(name),
                }),
                _ => {}
            }
        }
        if total_size(&xattrs) > BYTES_MAX.max(before) {
            return Err(VolumeError::XattrLimit);
        }
        self.log_fields(&mut table, ino, fields)?;
        let i = table.inode_mut(ino)?;
        i.attr.mode = mode;
        i.shown.xattrs = xattrs;
        i.attr.ctime = clock::now_ns();
        self.finish_change(table, [CacheInvalidation::Attr { ino }]);
        Ok(())
    }

    /// Journals field changes for every file id that an inode represents.
    pub(super) fn log_fields(
        &self,
        table: &mut InodeTable,
        ino: InodeNumber,
        fields: &[Field],
    ) -> FsResult<()> {
        let i = table.inode(ino)?;
        if i.removed || fields.is_empty() {
            return Ok(());
        }
        let mut ids = match i.kind {
            FileKind::Dir => i.shown.dirs.clone(),
            _ => i.shown.versions.iter().map(|v| v.id).collect(),
        };
        ids.dedup();
        let patches = |id| set_fields(id, fields.iter().cloned());
        let patches = ids.into_iter().flat_map(patches).collect();
        self.volume.log(table, patches)?;
        table.uncommitted.touch(ino);
        Ok(())
    }
}

/// Returns the fields that set an ACL and the corresponding mode bits.
fn acl_fields(i: &VolumeInode, name: &[u8], acl: &PosixAcl) -> FsResult<Vec<Field>> {
    let mut fields = Vec::new();
    let mut value = Some(acl.bytes());
    if name == acl::ACCESS {
        // Keep the set-id bits, which are harmless on a `nosuid` mount.
        let mode = i.attr.mode & !0o777 | acl.bits();
        fields.extend((mode != i.attr.mode).then_some(Field::SetMode(mode)));
        value = value.filter(|_| acl.is_extended());
    } else if i.kind != FileKind::Dir {
        return Err(VolumeError::Invalid(
            "only a directory can have a default ACL",
        ));
    }
    if value.is_some() || i.shown.xattrs.contains_key(name) {
        fields.push(set_xattr(name, value));
    }
    Ok(fields)
}

/// Returns the mode after an unprivileged write. A setgid bit without group execute marks mandatory
/// locking, and stays.
pub(super) fn without_setid_bits(mode: u32) -> u32 {
    let group = if mode & 0o010 == 0 { 0 } else { 0o2000 };
    mode & !(0o4000 | group)
}

/// Returns whether a file has set-id bits or capabilities that a write may clear.
pub(super) fn is_privileged(i: &VolumeInode) -> bool {
    without_setid_bits(i.attr.mode) != i.attr.mode || i.shown.xattrs.contains_key(CAPABILITY)
}

/// Returns the total size of attribute names and values.
pub(super) fn total_size(all: &BTreeMap<XattrName, Vec<u8>>) -> usize {
    all.iter().map(|(n, v)| n.len() + v.len()).sum()
}

/// Parses and validates an ACL passed to `setxattr`.
fn acl_to_set(name: &[u8], value: &[u8]) -> FsResult<PosixAcl> {
    if name != acl::ACCESS && name != acl::DEFAULT {
        return Err(VolumeError::Unsupported("unknown ACL type"));
    }
    PosixAcl::parse(value).ok_or(VolumeError::Invalid("malformed ACL"))
}

/// Returns an attribute's value as reported for a file with the given mode.
fn effective_xattr(all: &BTreeMap<XattrName, Vec<u8>>, name: &[u8], mode: u32) -> Option<Vec<u8>> {
    let stored = all.get(name)?;
    if acl::is_acl(name) {
        acl::effective_acl(name, stored, mode)
    } else {
        Some(stored.clone())
    }
}

/// Returns the attributes as reported to programs.
pub(super) fn effective_xattrs(
    all: &BTreeMap<XattrName, Vec<u8>>,
    mode: u32,
) -> BTreeMap<XattrName, Vec<u8>> {
    let each = all.keys();
    let each = each.filter_map(|n| Some((n.clone(), effective_xattr(all, n, mode)?)));
    each.collect()
}

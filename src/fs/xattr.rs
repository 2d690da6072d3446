//! Extended attributes, and clearing of set-id bits and file capabilities on modification.
//!
//! An attribute is a field of the file's record and merges independently. Attributes are rewritten
//! whenever a neighbouring record changes, so the size is limited; see [`BYTES_MAX`].

use std::collections::BTreeMap;

use super::acl::{self, Acl};
use super::{Field, Fs, Result};
use crate::base::clock;
use crate::journal::Patch;
use crate::record::change::Change;
use crate::record::model::{Kind, XattrName};
use crate::volume::error::VolumeError;
use crate::volume::inode::{Ino, Inode};
use crate::volume::live::{Live, Stale};

/// Limit on the total size of a file's attribute names and values. For comparison, ext4 allows 4
/// KiB.
pub(super) const BYTES_MAX: usize = 16 << 10;
/// The attribute for Linux file capabilities.
const CAPABILITY: &[u8] = b"security.capability";
/// The SELinux label. Stored if set explicitly, and otherwise reported as unsupported.
const LABEL: &[u8] = b"security.selinux";
/// Prefix of the attributes listed only for root.
const TRUSTED: &[u8] = b"trusted.";

/// The precondition for setting an attribute.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SetXattr {
    /// No precondition.
    Any,
    /// The attribute must not exist.
    Create,
    /// The attribute must exist.
    Replace,
}

impl Fs {
    /// Returns the value of an attribute.
    ///
    /// # Errors
    /// Fails with `NoData` if the attribute does not exist.
    pub fn xattr(&self, ino: Ino, name: &[u8]) -> Result<Vec<u8>> {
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
    pub fn xattrs(&self, ino: Ino, is_root: bool) -> Result<Vec<u8>> {
        let all = self.all_xattrs(ino)?;
        let seen = all.keys().filter(|n| is_root || !n.starts_with(TRUSTED));
        Ok(seen.flat_map(|n| n.iter().copied().chain([0])).collect())
    }

    /// Implements [`Fs::all_xattrs`] for the inode table.
    pub(super) fn table_xattrs(&self, ino: Ino) -> Result<BTreeMap<XattrName, Vec<u8>>> {
        let mut live = self.volume.lock();
        self.refresh_root(&mut live, ino)?;
        let i = live.inode(ino)?;
        Ok(all_shown(&i.shown.xattrs, i.attr.mode))
    }

    /// Sets an attribute.
    ///
    /// # Errors
    /// Fails with `Exists` or `NoData` depending on `how`, with `XattrLimit` or `ReadOnly`, or on a
    /// journal error.
    pub fn set_xattr(&self, ino: Ino, name: &[u8], value: &[u8], how: SetXattr) -> Result<()> {
        self.may_change(ino)?;
        let acl = match acl::is_acl(name) {
            true => Some(acl_to_set(name, value)?),
            false => None,
        };
        let mut live = self.volume.lock();
        self.refresh_root(&mut live, ino)?;
        let i = live.inode(ino)?;
        let old = shown(&i.shown.xattrs, name, i.attr.mode);
        match (how, old) {
            (SetXattr::Create, Some(_)) => return Err(VolumeError::Exists),
            (SetXattr::Replace, None) => return Err(VolumeError::NoData),
            (_, Some(old)) if old == value => return Ok(()),
            _ => {}
        }
        match acl {
            Some(acl) => self.change_acl(&mut live, ino, name, &acl)?,
            None => self.change_xattr(&mut live, ino, name, Some(value))?,
        }
        self.changed(live, ino);
        Ok(())
    }

    /// Sets an ACL and the corresponding mode bits.
    fn change_acl(&self, live: &mut Live, ino: Ino, name: &[u8], acl: &Acl) -> Result<()> {
        let i = live.inode(ino)?;
        let mut mode = i.attr.mode;
        let mut value = Some(acl.bytes());
        match name {
            acl::ACCESS => {
                // Keep the set-id bits, which are harmless on a `nosuid` mount.
                mode = mode & !0o777 | acl.bits();
                value = value.filter(|_| acl.says_more_than_bits());
            }
            _ if i.kind != Kind::Dir => {
                return Err(VolumeError::Invalid("only a directory can have a default ACL"));
            }
            _ => {}
        }
        let mut fields = Vec::new();
        if mode != i.attr.mode {
            fields.push(Field::SetMode(mode));
        }
        if value.is_some() || i.shown.xattrs.contains_key(name) {
            fields.push(Field::SetXattr {
                name: name.to_vec(),
                value,
            });
        }
        self.change_fields(live, ino, &fields)
    }

    /// Removes an attribute.
    ///
    /// # Errors
    /// Fails with `NoData` for a missing non-ACL attribute, with `ReadOnly`, or on a journal error.
    pub fn remove_xattr(&self, ino: Ino, name: &[u8]) -> Result<()> {
        self.may_change(ino)?;
        let mut live = self.volume.lock();
        self.refresh_root(&mut live, ino)?;
        if !live.inode(ino)?.shown.xattrs.contains_key(name) {
            return match acl::is_acl(name) {
                true => Ok(()),
                false => Err(VolumeError::NoData),
            };
        }
        self.change_xattr(&mut live, ino, name, None)?;
        self.changed(live, ino);
        Ok(())
    }

    /// A file is written to: its capabilities end, and with `ids` its set-id bits, since whoever
    /// writes may not give them.
    ///
    /// Returns whether the file lost anything.
    ///
    /// # Errors
    /// The journal's.
    pub fn end_privileges(&self, ino: Ino, ids: bool) -> Result<bool> {
        let mut live = self.volume.lock();
        let Some(i) = live.inodes.get(&ino) else {
            return Ok(false);
        };
        let mode = if ids {
            without_ids(i.attr.mode)
        } else {
            i.attr.mode
        };
        let is_capable = i.shown.xattrs.contains_key(CAPABILITY);
        if i.kind == Kind::Dir || (mode == i.attr.mode && !is_capable) {
            return Ok(false);
        }
        let mut fields = Vec::new();
        if is_capable {
            fields.push(Field::SetXattr {
                name: CAPABILITY.to_vec(),
                value: None,
            });
        }
        if mode != i.attr.mode {
            fields.push(Field::SetMode(mode));
        }
        self.change_fields(&mut live, ino, &fields)?;
        self.changed(live, ino);
        Ok(true)
    }

    fn change_xattr(
        &self,
        live: &mut Live,
        ino: Ino,
        name: &[u8],
        value: Option<&[u8]>,
    ) -> Result<()> {
        let field = Field::SetXattr {
            name: name.to_vec(),
            value: value.map(<[u8]>::to_vec),
        };
        self.change_fields(live, ino, &[field])
    }

    /// Applies mode and attribute changes, enforcing the size limit.
    fn change_fields(&self, live: &mut Live, ino: Ino, fields: &[Field]) -> Result<()> {
        let i = live.inode(ino)?;
        let (mut mode, mut xattrs) = (i.attr.mode, i.shown.xattrs.clone());
        let before = room(&xattrs);
        for field in fields {
            match field {
                Field::SetMode(m) => mode = *m,
                Field::SetXattr { name, value: None } => drop(xattrs.remove(name)),
                Field::SetXattr {
                    name,
                    value: Some(v),
                } => drop(xattrs.insert(name.clone(), v.clone())),
                _ => {}
            }
        }
        if room(&xattrs) > BYTES_MAX.max(before) {
            return Err(VolumeError::NoRoom);
        }
        self.log_fields(live, ino, fields)?;
        let i = live.inode_mut(ino)?;
        i.attr.mode = mode;
        i.shown.xattrs = xattrs;
        i.attr.ctime = clock::now_ns();
        Ok(())
    }

    /// Journals field changes for every file id that an inode represents.
    pub(super) fn log_fields(&self, live: &mut Live, ino: Ino, fields: &[Field]) -> Result<()> {
        let i = live.inode(ino)?;
        if i.removed || fields.is_empty() {
            return Ok(());
        }
        let ids = self.field_ids(i);
        let each = ids.iter().flat_map(|id| {
            let set = fields.iter();
            set.map(|f| Change::Field {
                id: *id,
                field: f.clone(),
            })
        });
        let patches = each.map(Patch::Meta).collect();
        self.volume.log(live, patches)?;
        live.touched.insert(ino);
        Ok(())
    }

    fn changed(&self, live: std::sync::MutexGuard<'_, Live>, ino: Ino) {
        drop(live);
        self.volume.wake();
        self.tell_others(vec![Stale::Attr { ino }]);
    }
}

/// Returns the mode after an unprivileged write. A setgid bit without group execute marks mandatory
/// locking, and stays.
fn without_ids(mode: u32) -> u32 {
    let group = if mode & 0o010 == 0 { 0 } else { 0o2000 };
    mode & !(0o4000 | group)
}

/// Returns whether a file has set-id bits or capabilities that a write may clear.
pub(super) fn is_privileged(i: &Inode) -> bool {
    without_ids(i.attr.mode) != i.attr.mode || i.shown.xattrs.contains_key(CAPABILITY)
}

/// Returns the total size of attribute names and values.
fn room(all: &BTreeMap<XattrName, Vec<u8>>) -> usize {
    all.iter().map(|(n, v)| n.len() + v.len()).sum()
}

/// Parses and validates an ACL passed to `setxattr`.
fn acl_to_set(name: &[u8], value: &[u8]) -> Result<Acl> {
    if name != acl::ACCESS && name != acl::DEFAULT {
        return Err(VolumeError::Unsupported("unknown ACL type"));
    }
    Acl::parse(value).ok_or(VolumeError::Invalid("malformed ACL"))
}

/// Returns an attribute's value as reported for a file with the given mode.
fn shown(all: &BTreeMap<XattrName, Vec<u8>>, name: &[u8], mode: u32) -> Option<Vec<u8>> {
    let stored = all.get(name)?;
    match acl::is_acl(name) {
        true => acl::shown(name, stored, mode),
        false => Some(stored.clone()),
    }
}

/// Returns the attributes as reported to programs.
pub(super) fn all_shown(
    all: &BTreeMap<XattrName, Vec<u8>>,
    mode: u32,
) -> BTreeMap<XattrName, Vec<u8>> {
    let each = all.keys();
    let each = each.filter_map(|n| Some((n.clone(), shown(all, n, mode)?)));
    each.collect()
}

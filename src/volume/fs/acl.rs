//! POSIX access control lists, in the two extended attributes used by Linux: the access ACL and the
//! default ACL.
//!
//! Invariant: the ACL and the mode bits always agree, even after a merge. The mode is authoritative
//! for the `user::`, `mask::` and `other::` entries, whose stored values are ignored. The stored
//! ACL contributes only named users, named groups and the owning group. So `chmod` changes only the
//! mode, and between a concurrent `chmod` and `setfacl` the later call sets the mode. An access ACL
//! equivalent to the mode is not stored.
//!
//! The kernel enforces the ACLs that the module reports. Only [`super::past_access`] evaluates them itself.

use std::collections::BTreeMap;

use cellfs_model::record::model::{FileKind, XattrName};

use super::PastReader;

/// Attribute name of a file's access ACL.
pub(super) const ACCESS: &[u8] = b"system.posix_acl_access";
/// Attribute name of a directory's default ACL, inherited by new entries.
pub(super) const DEFAULT: &[u8] = b"system.posix_acl_default";
/// Prefix reserved for ACL attributes.
const ACL_PREFIX: &[u8] = b"system.posix_acl_";

/// The largest ACL that the kernel reads.
const BYTES_MAX: usize = 4096;
const VERSION: u32 = 2;
/// The id of entries without a named user or group.
const UNDEFINED_ID: u32 = u32::MAX;
const PERM_BITS: u32 = 0o777;

/// Returns whether an attribute name has the ACL prefix.
pub(super) fn is_acl(name: &[u8]) -> bool {
    name.starts_with(ACL_PREFIX)
}

/// The type of an ACL entry, with its stored number, in the required entry order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum AclTag {
    Owner = 0x01,
    User = 0x02,
    Group = 0x04,
    NamedGroup = 0x08,
    Mask = 0x10,
    Others = 0x20,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct AclEntry {
    tag: AclTag,
    perm: u16,
    id: u32,
}

/// A validated ACL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct PosixAcl(Vec<AclEntry>);

impl PosixAcl {
    /// Parses an attribute value. Returns `None` for an invalid ACL.
    pub(super) fn parse(bytes: &[u8]) -> Option<Self> {
        if bytes.len() > BYTES_MAX {
            return None;
        }
        let (version, rest) = bytes.split_first_chunk()?;
        let (entries, tail) = rest.as_chunks::<8>();
        if u32::from_le_bytes(*version) != VERSION || !tail.is_empty() {
            return None;
        }
        let entries: Option<Vec<AclEntry>> = entries.iter().map(parse_entry).collect();
        let all = Self(entries?);
        all.is_valid().then_some(all)
    }

    /// Returns the ACL of a file that has only the mode 0.
    pub(super) fn minimal() -> Self {
        let entry = |tag| AclEntry {
            tag,
            perm: 0,
            id: UNDEFINED_ID,
        };
        Self(
            [AclTag::Owner, AclTag::Group, AclTag::Others]
                .map(entry)
                .to_vec(),
        )
    }

    /// Returns whether a user who is not the owner has the permission bits `wanted`, whichever of the groups that
    /// are in doubt the user is in. `group` is the owning group.
    pub(super) fn allows_other_user(&self, user: &PastReader, group: u32, wanted: u32) -> bool {
        let find = |tag| self.0.iter().find(|entry| entry.tag == tag);
        let mask = find(AclTag::Mask).map_or(7, |mask| mask.perm);
        let grants = |entry: &AclEntry| u32::from(entry.perm & mask) & wanted == wanted;
        let is_named = |entry: &&AclEntry| entry.tag == AclTag::User && entry.id == user.uid;
        if let Some(entry) = self.0.iter().find(is_named) {
            return grants(entry);
        }

        let mut may_be_refused = false;
        for entry in &self.0 {
            let is_member = match entry.tag {
                AclTag::Group => user.is_in(group),
                AclTag::NamedGroup => user.is_in(entry.id),
                _ => continue,
            };
            if is_member == Some(true) && grants(entry) {
                return true;
            }
            may_be_refused |= is_member != Some(false) && !grants(entry);
        }
        let others = find(AclTag::Others).map_or(0, |others| others.perm);
        !may_be_refused && u32::from(others) & wanted == wanted
    }

    fn is_valid(&self) -> bool {
        let count = |tag| self.0.iter().filter(|e| e.tag == tag).count();
        let named = count(AclTag::User) + count(AclTag::NamedGroup);
        self.0.is_sorted_by_key(|e| e.tag)
            && [AclTag::Owner, AclTag::Group, AclTag::Others].map(count) == [1; 3]
            && (count(AclTag::Mask) == 1 || count(AclTag::Mask) == 0 && named == 0)
    }

    pub(super) fn bytes(&self) -> Vec<u8> {
        let mut out = VERSION.to_le_bytes().to_vec();
        for e in &self.0 {
            out.extend((e.tag as u16).to_le_bytes());
            out.extend(e.perm.to_le_bytes());
            out.extend(e.id.to_le_bytes());
        }
        out
    }

    /// Returns whether the ACL has entries that mode bits cannot express.
    pub(super) fn is_extended(&self) -> bool {
        self.0.iter().any(|e| e.tag == AclTag::Mask)
    }

    /// Returns the entry that corresponds to the mode's group bits: the mask if present, else the
    /// owning group.
    fn class(&self) -> AclTag {
        if self.is_extended() {
            AclTag::Mask
        } else {
            AclTag::Group
        }
    }

    /// Returns the corresponding mode bits.
    pub(super) fn bits(&self) -> u32 {
        let of = |tag| {
            let found = self.0.iter().find(|e| e.tag == tag);
            found.map_or(0, |e| u32::from(e.perm))
        };
        of(AclTag::Owner) << 6 | of(self.class()) << 3 | of(AclTag::Others)
    }

    /// Returns the ACL adjusted to the given mode bits.
    pub(super) fn with_bits(mut self, mode: u32) -> Self {
        let class = self.class();
        for e in &mut self.0 {
            let shift = match e.tag {
                AclTag::Owner => 6,
                tag if tag == class => 3,
                AclTag::Others => 0,
                _ => continue,
            };
            e.perm = u16::try_from(mode >> shift & 7).unwrap_or(0);
        }
        self
    }
}

fn parse_entry(bytes: &[u8; 8]) -> Option<AclEntry> {
    use AclTag::{Group, Mask, NamedGroup, Others, Owner, User};
    let [t0, t1, p0, p1, id @ ..] = *bytes;
    let mut tags = [Owner, User, Group, NamedGroup, Mask, Others].into_iter();
    let tag = tags.find(|tag| *tag as u16 == u16::from_le_bytes([t0, t1]))?;
    let perm = u16::from_le_bytes([p0, p1]);
    let id = match tag {
        User | NamedGroup => Some(u32::from_le_bytes(id)).filter(|id| *id != UNDEFINED_ID)?,
        _ => UNDEFINED_ID,
    };
    (perm <= 7).then_some(AclEntry { tag, perm, id })
}

/// Returns the ACL to report for a stored value and a mode. Returns `None` for an invalid ACL, or
/// an access ACL equivalent to the mode.
pub(super) fn effective_acl(name: &[u8], stored: &[u8], mode: u32) -> Option<Vec<u8>> {
    let acl = PosixAcl::parse(stored)?;
    match name {
        ACCESS => acl.is_extended().then(|| acl.with_bits(mode).bytes()),
        DEFAULT => Some(acl.bytes()),
        _ => None,
    }
}

/// The mode and ACLs of a new file.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct InitialPermissions {
    /// The mode.
    pub(super) mode: u32,
    /// The ACL attributes.
    pub(super) xattrs: BTreeMap<XattrName, Vec<u8>>,
}

/// Computes a new file's permissions from the parent's attributes and the requested `mode`. The
/// umask applies only without a default ACL.
pub(super) fn inherit(
    parent_xattrs: &BTreeMap<XattrName, Vec<u8>>,
    kind: FileKind,
    mode: u32,
    umask: u32,
) -> InitialPermissions {
    let plain = |mode| InitialPermissions {
        mode,
        xattrs: BTreeMap::new(),
    };
    if kind == FileKind::Symlink {
        return plain(mode);
    }

    let stored = parent_xattrs.get(DEFAULT);
    let Some(default) = stored.and_then(|b| PosixAcl::parse(b)) else {
        return plain(mode & !umask);
    };
    let bits = default.bits() & mode;
    let mut out = plain(mode & !PERM_BITS | bits);
    if default.is_extended() {
        let access = default.clone().with_bits(bits);
        out.xattrs.insert(ACCESS.to_vec(), access.bytes());
    }
    if kind == FileKind::Dir {
        out.xattrs.insert(DEFAULT.to_vec(), default.bytes());
    }
    out
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn list(entries: &[(u16, u16, u32)]) -> Vec<u8> {
        let mut out = VERSION.to_le_bytes().to_vec();
        for (tag, perm, id) in entries {
            out.extend(tag.to_le_bytes());
            out.extend(perm.to_le_bytes());
            out.extend(id.to_le_bytes());
        }
        out
    }

    const NO: u32 = UNDEFINED_ID;

    #[test]
    fn mode_bits_map_to_owner_mask_and_other() {
        let bytes = list(&[
            (1, 7, NO),
            (2, 6, 1000),
            (4, 1, NO),
            (16, 4, NO),
            (32, 0, NO),
        ]);
        let acl = PosixAcl::parse(&bytes).expect("a list");
        assert_eq!(acl.bytes(), bytes);
        assert!(acl.is_extended());
        assert_eq!(acl.bits(), 0o740);
        let other = acl.with_bits(0o625);
        assert_eq!(other.bits(), 0o625);
        let wanted = [
            (1, 6, NO),
            (2, 6, 1000),
            (4, 1, NO),
            (16, 2, NO),
            (32, 5, NO),
        ];
        assert_eq!(other.bytes(), list(&wanted));
        // Without a mask, the group bits map to the owning group.
        let plain = PosixAcl::parse(&list(&[(1, 7, NO), (4, 5, NO), (32, 4, NO)])).expect("a list");
        assert!(!plain.is_extended());
        assert_eq!(plain.bits(), 0o754);
        assert_eq!(effective_acl(ACCESS, &plain.bytes(), 0o754), None);
    }

    #[test]
    fn a_group_that_is_in_doubt_can_only_refuse() {
        let may_read = |mode, groups: &[u32], has_all_groups| {
            let groups = groups.to_vec();
            let user = PastReader {
                uid: 9,
                groups,
                has_all_groups,
            };
            PosixAcl::minimal()
                .with_bits(mode)
                .allows_other_user(&user, 7, 4)
        };
        assert!(may_read(0o644, &[], false) && may_read(0o640, &[7], false));
        assert!(may_read(0o604, &[], true) && !may_read(0o604, &[7], true));
        assert!(!may_read(0o604, &[], false) && !may_read(0o640, &[], false));
    }

    #[test]
    fn parse_rejects_acls_the_kernel_rejects() {
        let good = [
            (1, 7, NO),
            (2, 6, 1000),
            (4, 1, NO),
            (16, 4, NO),
            (32, 0, NO),
        ];
        assert!(PosixAcl::parse(&list(&good)).is_some());
        for at in 0..good.len() {
            let mut without = good.to_vec();
            without.remove(at);
            let stays = at == 1;
            assert_eq!(
                PosixAcl::parse(&list(&without)).is_some(),
                stays,
                "without {at}"
            );
            let mut twice = good.to_vec();
            twice.insert(at, good[at]);
            // The kernel accepts duplicate entries for a named user, so the parser does too.
            assert_eq!(
                PosixAcl::parse(&list(&twice)).is_some(),
                at == 1,
                "twice {at}"
            );
            let mut perm = good;
            perm[at].1 = 8;
            assert!(
                PosixAcl::parse(&list(&perm)).is_none(),
                "a permission in {at}"
            );
        }

        let mut order = good;
        order.swap(0, 1);
        assert!(PosixAcl::parse(&list(&order)).is_none());
        let nobody = [(1, 7, NO), (2, 6, NO), (4, 1, NO), (16, 4, NO), (32, 0, NO)];
        assert!(PosixAcl::parse(&list(&nobody)).is_none());
        let mut short = list(&good);
        short.pop();
        assert!(PosixAcl::parse(&short).is_none());
        for bytes in [
            &b""[..],
            b"\x02\0\0",
            b"\x02\0\0\0",
            b"\x01\0\0\0\x01\0\x07\0",
        ] {
            assert!(PosixAcl::parse(bytes).is_none());
        }
        let many = (0..600).map(|id| (2, 6, id));
        let mut all = good.to_vec();
        all.splice(1..2, many);
        assert!(PosixAcl::parse(&list(&all)).is_none());
    }

    #[test]
    fn default_acl_is_inherited_and_overrides_umask() {
        let none = BTreeMap::new();
        assert_eq!(inherit(&none, FileKind::File, 0o4666, 0o027).mode, 0o4640);
        assert_eq!(inherit(&none, FileKind::Symlink, 0o777, 0o077).mode, 0o777);
        let default = list(&[(1, 7, NO), (2, 6, 9), (4, 5, NO), (16, 7, NO), (32, 4, NO)]);
        let parent_xattrs = BTreeMap::from([(DEFAULT.to_vec(), default.clone())]);
        let file = inherit(&parent_xattrs, FileKind::File, 0o660, 0o777);
        assert_eq!(file.mode, 0o660);
        let access = list(&[(1, 6, NO), (2, 6, 9), (4, 5, NO), (16, 6, NO), (32, 0, NO)]);
        assert_eq!(file.xattrs, BTreeMap::from([(ACCESS.to_vec(), access)]));
        let dir = inherit(&parent_xattrs, FileKind::Dir, 0o2777, 0o777);
        assert_eq!(dir.mode, 0o2774);
        assert_eq!(dir.xattrs.get(DEFAULT), Some(&default));
        assert_eq!(dir.xattrs.get(ACCESS), Some(&default));
        let link = inherit(&parent_xattrs, FileKind::Symlink, 0o777, 0o077);
        assert_eq!((link.mode, link.xattrs.len()), (0o777, 0));
        // A minimal default ACL only sets the mode.
        let plain = list(&[(1, 7, NO), (4, 5, NO), (32, 0, NO)]);
        let parent_xattrs = BTreeMap::from([(DEFAULT.to_vec(), plain)]);
        let file = inherit(&parent_xattrs, FileKind::File, 0o666, 0o777);
        assert_eq!((file.mode, file.xattrs.len()), (0o640, 0));
    }

    proptest! {
        #[test]
        fn arbitrary_input_never_panics(bytes in proptest::collection::vec(any::<u8>(), 0..80), mode: u32) {
            if let Some(acl) = PosixAcl::parse(&bytes) {
                prop_assert_eq!(PosixAcl::parse(&acl.bytes()), Some(acl.clone()));
                prop_assert_eq!(acl.with_bits(mode).bits(), mode & 0o777);
            }
            for name in [ACCESS, DEFAULT, b"system.posix_acl_x"] {
                effective_acl(name, &bytes, mode);
            }
        }
    }
}

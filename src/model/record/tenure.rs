//! Tells one stay of a file at its name from the next, which a link needs in order to end with its target.
//!
//! Every new location begins a new tenure, unless its author marks it as the continuation of an earlier one, as a save
//! does. The mark is an extended attribute that no program sees, one for each branch that has written a location.
//!
//! Invariant: only commits under version 4 of the merge rules have marks.
//! Pure. Threads: any.

use std::collections::BTreeSet;

use cellfs_base::id::{BranchId, FileId};
use cellfs_base::stamp::Stamp;

use crate::record::change::{MetadataUpdate, RecordChange};
use crate::record::model::{FileLocation, LwwRegister, Record, XattrName};

/// The attribute in a change. In a record, the branch follows, except in the mark of an interruption.
/// Linux has no such namespace.
pub(crate) const TENURE_XATTR: &[u8] = b"cellfs.tenure.";

/// Identifies one stay of a file or directory at a name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Tenure(pub [u8; 16]);

impl Tenure {
    /// Derives an identifier from several others.
    #[must_use]
    pub fn combine(parts: impl IntoIterator<Item = [u8; 16]>) -> Self {
        let mut hasher = blake3::Hasher::new();
        for part in parts {
            hasher.update(&part);
        }
        let mut bytes = [0; 16];
        hasher.finalize_xof().fill(&mut bytes);
        Self(bytes)
    }

    /// Returns the tenure that a location begins. A file that only a concurrent change has kept alive begins another.
    fn beginning_at(id: FileId, location: &FileLocation, is_derived: bool) -> Self {
        let file = id.as_u128().to_be_bytes();
        Self::combine([file, dot_bytes(location.stamp), [is_derived.into(); 16]])
    }

    /// Returns the change that lets a file's new location continue this tenure. It follows the change that places the file.
    #[must_use]
    pub fn pass_to(self, id: FileId) -> RecordChange {
        let field = MetadataUpdate::SetXattr {
            name: TENURE_XATTR.to_vec(),
            value: Some(self.0.to_vec()),
        };
        RecordChange::Field { id, field }
    }
}

/// Returns the change that ends the tenure of a record, although its location stays.
#[must_use]
pub fn interrupt_tenure(id: FileId) -> RecordChange {
    let field = MetadataUpdate::SetXattr {
        name: TENURE_XATTR.to_vec(),
        value: None,
    };
    RecordChange::Field { id, field }
}

fn dot_bytes(stamp: Stamp) -> [u8; 16] {
    (u128::from(stamp.branch.0) << 64 | u128::from(stamp.seq)).to_be_bytes()
}

fn mark_name(branch: BranchId) -> XattrName {
    [TENURE_XATTR, &branch.0.to_be_bytes()].concat()
}

impl Record {
    /// Returns the tenure of the record's name. Concurrent locations share a tenure only if all of them continue it.
    #[must_use]
    pub fn tenure(&self) -> Option<Tenure> {
        let tenure = self.tenure_of_locations()?;
        // A later location continues the combined tenure by its mark, or begins a new one.
        let latest = self.visible_location()?.stamp;
        let interruption = self.fields.xattrs.get(TENURE_XATTR);
        Some(
            match interruption.filter(|interruption| interruption.stamp > latest) {
                Some(interruption) => Tenure::combine([tenure.0, dot_bytes(interruption.stamp)]),
                None => tenure,
            },
        )
    }

    /// Ends the tenure in the commit `stamp`.
    pub(crate) fn mark_interruption(&mut self, stamp: Stamp) {
        let mark = LwwRegister { stamp, value: None };
        self.fields.xattrs.insert(TENURE_XATTR.to_vec(), mark);
    }

    fn tenure_of_locations(&self) -> Option<Tenure> {
        if let Some(location) = &self.derived.location {
            let is_derived = true;
            return Some(Tenure::beginning_at(self.id, location, is_derived));
        }
        let all = BTreeSet::from_iter(self.location.iter().map(|each| self.tenure_at(each)));
        if all.len() > 1 {
            return Some(Tenure::combine(all.into_iter().map(|tenure| tenure.0)));
        }
        all.first().copied()
    }

    fn tenure_at(&self, location: &FileLocation) -> Tenure {
        let mark = self.fields.xattrs.get(&mark_name(location.stamp.branch));
        let mark = mark.filter(|mark| mark.stamp.seq >= location.stamp.seq);
        let continued = mark.and_then(|mark| mark.value.as_deref()?.try_into().ok());
        let is_derived = false;
        continued.map_or_else(
            || Tenure::beginning_at(self.id, location, is_derived),
            Tenure,
        )
    }

    /// Says in the commit `stamp` which tenure the location of that branch continues, if any.
    pub(crate) fn mark_tenure(&mut self, stamp: Stamp, value: Option<Vec<u8>>) {
        let own = mark_name(stamp.branch);
        let has_location = |name: &XattrName| {
            let mut branches = self.location.iter().map(|location| location.stamp.branch);
            branches.any(|branch| mark_name(branch) == *name)
        };
        // A join may bring a removed mark back. It is older than any later location of its branch, and so has no effect.
        self.fields.xattrs.retain(|name, _| {
            !name.starts_with(TENURE_XATTR) || *name != own && has_location(name)
        });
        if value.is_some() {
            self.fields.xattrs.insert(own, LwwRegister { stamp, value });
        }
    }
}

//! Branches and tags of a volume, stored as multi-value registers.
//!
//! Invariant: names and values are sorted, and every name has a value. A concurrently updated ref
//! keeps several values until a later update replaces the values.

use std::collections::BTreeMap;

use cellfs_base::id::Oid;
use cellfs_base::stamp::{Dot, Stamp};
use cellfs_storage::git::objects::{ObjectKind, ObjectStore};
use serde::{Deserialize, Serialize};

use crate::record::model::oid_bytes;
use crate::record::{RecordError, RecordResult};

const VERSION: u8 = cellfs_base::format::REFS;

/// A surviving value of a ref.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, Debug)]
pub struct RefValue {
    /// The commit setting the value.
    pub stamp: Stamp,
    /// The target object.
    #[serde(with = "oid_bytes")]
    pub to: Oid,
}

/// Maps a full ref name (`refs/heads/x`) to the surviving values, latest first.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug, Default)]
pub struct VolumeRefs(pub BTreeMap<String, Vec<RefValue>>);

impl VolumeRefs {
    /// Replaces the values in `base` with `to`. `None` only removes the values.
    pub fn set(&mut self, name: &str, base: &[Dot], own: Stamp, to: Option<Oid>) {
        let mut values = self.0.remove(name).unwrap_or_default();
        values.retain(|v| v.stamp != own && !base.contains(&v.stamp.dot()));
        values.extend(to.map(|to| RefValue { stamp: own, to }));
        values.sort_unstable_by(|a, b| b.cmp(a));
        if !values.is_empty() {
            self.0.insert(name.to_owned(), values);
        }
    }
}

/// Reads refs from a blob.
///
/// # Errors
/// Fails if the blob is missing or malformed.
pub fn get(objs: &dyn ObjectStore, id: &Oid) -> RecordResult<VolumeRefs> {
    let data = objs.get(id, ObjectKind::Blob)?;
    let bad = |why: &str| RecordError::malformed(*id, "a blob of refs", why);
    let Some((&VERSION, body)) = data.split_first() else {
        return Err(bad("its version is unknown"));
    };
    let (refs, rest): (VolumeRefs, _) =
        postcard::take_from_bytes(body).map_err(|e| bad(&e.to_string()))?;
    if !rest.is_empty() || refs.0.values().any(|v| !v.is_sorted_by(|a, b| a > b)) {
        return Err(bad("its values are not in order"));
    }
    Ok(refs)
}

/// Stores refs as a blob.
///
/// # Errors
/// Fails if the store cannot be written.
pub fn put(objs: &dyn ObjectStore, refs: &VolumeRefs) -> RecordResult<Oid> {
    let mut data = vec![VERSION];
    data.extend(postcard::to_vec(refs).map_err(RecordError::Encode)?);
    Ok(objs.put(ObjectKind::Blob, data)?)
}

#[cfg(test)]
mod tests {
    use cellfs_base::id::BranchId;
    use cellfs_base::stamp::Hlc;

    use super::*;

    fn stamp(n: u64) -> Stamp {
        Stamp {
            hlc: Hlc(n),
            branch: BranchId(n),
            seq: 1,
        }
    }

    fn oid(n: u8) -> Oid {
        Oid::from([n; 20])
    }

    #[test]
    fn delete_removes_only_seen_values() {
        let mut refs = VolumeRefs::default();
        refs.set("refs/heads/x", &[], stamp(1), Some(oid(1)));
        refs.set("refs/heads/x", &[], stamp(2), Some(oid(2)));
        refs.set("refs/heads/x", &[stamp(1).dot()], stamp(3), None);
        assert_eq!(refs.0["refs/heads/x"].len(), 1);
        refs.set("refs/heads/x", &[stamp(2).dot()], stamp(3), None);
        assert!(refs.0.is_empty());
    }
}

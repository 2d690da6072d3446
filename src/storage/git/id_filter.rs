//! A quick test of whether an id can be in a set, for passes over all entries of a wide tree.

use cellfs_base::id::Oid;

/// One bit for each value of an id's first two bytes.
pub struct IdFilter([u64; 1024]);

fn place(id: &Oid) -> (usize, u64) {
    let prefix = usize::from(id.as_slice()[0]) << 8 | usize::from(id.as_slice()[1]);
    (prefix / 64, 1 << (prefix % 64))
}

impl IdFilter {
    /// Returns `false` only for an id that is not in the set.
    #[must_use]
    pub fn may_contain(&self, id: &Oid) -> bool {
        let (word, bit) = place(id);
        self.0[word] & bit != 0
    }
}

impl FromIterator<Oid> for IdFilter {
    fn from_iter<T: IntoIterator<Item = Oid>>(ids: T) -> Self {
        let mut filter = Self([0; 1024]);
        for (word, bit) in ids.into_iter().map(|id| place(&id)) {
            filter.0[word] |= bit;
        }
        filter
    }
}

cellfs_base::opaque_debug!(IdFilter);

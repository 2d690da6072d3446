//! Objects together with their encodings, so that no step from the journal to a pack or a peer encodes them again.
//!
//! In the journal, a batch is its deltas, and then a pack of the other objects. A delta is the byte 1, the id of a tree,
//! the id of its base, the length of the delta as `u32`, and the delta.
//!
//! Invariant: the base of a delta is an earlier object of the batch, or is stored already. Plain data.

use std::collections::HashMap;
use std::io;
use std::sync::Arc;

use cellfs_base::id::Oid;

use super::incoming::{self, IncomingError};
use super::objects::{GitObject, ObjectError, ObjectKind, ObjectStore, id_of};
use super::pack::{self, PackWriter, SharedRange, delta};

/// A shorter tree stays whole, and then fits into an announcement.
const DELTA_TREE_BYTES_MIN: usize = 24 << 10;
const DELTA_MARK: u8 = 1;

/// An encoding of an object.
#[derive(Clone, Debug, Default)]
pub enum ObjectForm {
    /// There is none yet.
    #[default]
    Plain,
    /// The zlib stream of a pack entry.
    Compressed(Arc<Vec<u8>>),
    /// A base, and the delta from it.
    Delta(Oid, Arc<Vec<u8>>),
}

impl ObjectForm {
    /// Returns whether an object is to be journaled as a delta.
    #[must_use]
    pub fn is_worth_a_delta(object: &GitObject) -> bool {
        object.kind.is_tree() && object.data.len() >= DELTA_TREE_BYTES_MIN
    }

    /// Returns the form of an object that shares ranges with a base of `base_len` bytes.
    #[must_use]
    pub fn delta(object: &GitObject, base: Oid, base_len: usize, shared: &[SharedRange]) -> Self {
        Self::Delta(
            base,
            Arc::new(delta::encode(base_len, &object.data, shared)),
        )
    }

    /// Returns the form of an object as a delta from an earlier version, if the two are similar.
    #[must_use]
    pub fn find_delta(object: &GitObject, base: Oid, base_data: &[u8]) -> Self {
        let shared = delta::find_shared(base_data, &object.data, object.data.len() / 4);
        shared.map_or(Self::Plain, |shared| {
            Self::delta(object, base, base_data.len(), &shared)
        })
    }
}

/// An object of a batch.
#[derive(Clone, Debug)]
pub struct BatchedObject {
    /// The id.
    pub id: Oid,
    /// The kind and the content.
    pub object: GitObject,
    /// The encoding.
    pub form: ObjectForm,
}

impl BatchedObject {
    /// Returns about the most bytes that the object takes in the journal.
    #[must_use]
    pub fn encoded_len(&self) -> usize {
        match &self.form {
            ObjectForm::Plain => self.object.data.len(),
            ObjectForm::Compressed(bytes) | ObjectForm::Delta(_, bytes) => bytes.len(),
        }
    }

    pub(super) fn is_delta(&self) -> bool {
        matches!(self.form, ObjectForm::Delta(..))
    }
}

/// See the module documentation.
#[derive(Clone, Debug, Default)]
pub struct ObjectBatch(pub Vec<BatchedObject>);

impl From<Vec<(Oid, GitObject)>> for ObjectBatch {
    fn from(objects: Vec<(Oid, GitObject)>) -> Self {
        let plain = |(id, object)| BatchedObject {
            id,
            object,
            form: ObjectForm::Plain,
        };
        Self(objects.into_iter().map(plain).collect())
    }
}

impl ObjectBatch {
    /// Returns the objects without their encodings.
    #[must_use]
    pub fn into_objects(self) -> Vec<(Oid, GitObject)> {
        self.0
            .into_iter()
            .map(|each| (each.id, each.object))
            .collect()
    }

    /// Returns whether [`Self::encode`] gives something other than a pack.
    #[must_use]
    pub fn has_deltas(&self) -> bool {
        self.0.iter().any(BatchedObject::is_delta)
    }

    /// Returns the batch as the journal stores it, and keeps what it has compressed.
    ///
    /// # Errors
    /// Fails if the batch exceeds the limits of the format.
    pub fn encode(&mut self) -> io::Result<Vec<u8>> {
        let mut out = Vec::new();
        for each in &self.0 {
            if let ObjectForm::Delta(base, delta) = &each.form {
                let len = u32::try_from(delta.len()).map_err(io::Error::other)?;
                let parts = [
                    &[DELTA_MARK],
                    each.id.as_slice(),
                    base.as_slice(),
                    &len.to_le_bytes(),
                    delta,
                ];
                out.extend(parts.concat());
            }
        }

        let start = out.len();
        let count = self.0.iter().filter(|each| !each.is_delta()).count();
        out.extend_from_slice(&pack::encode_header(
            u32::try_from(count).map_err(io::Error::other)?,
        ));
        for each in self.0.iter_mut().filter(|each| !each.is_delta()) {
            let header = pack::whole_header(each.object.kind);
            header.write_to(each.object.data.len() as u64, &mut out)?;
            if let ObjectForm::Compressed(stream) = &each.form {
                out.extend_from_slice(stream);
            } else {
                let at = out.len();
                pack::compress(header, &each.object.data, &mut out)?;
                each.form = ObjectForm::Compressed(Arc::new(out[at..].to_vec()));
            }
        }
        let checksum = pack::checksum(&out[start..])?;
        out.extend_from_slice(checksum.as_slice());
        Ok(out)
    }

    /// Reads the result of [`Self::encode`]. Leaves out the objects that `stored` has.
    ///
    /// # Errors
    /// Fails with [`IncomingError::Objects`] if a base cannot be read, and otherwise if the bytes are malformed.
    pub fn decode(bytes: &[u8], stored: &dyn ObjectStore) -> Result<Self, IncomingError> {
        let malformed = || IncomingError::Format("a journaled delta is damaged".to_owned());
        let is_new = |id: &Oid| !stored.has(id).unwrap_or(false);
        let empty = pack::encode_header(0);
        let mut rest = bytes;
        let mut deltas = Vec::new();
        while rest.first() == Some(&DELTA_MARK) {
            deltas.push(split_delta(&mut rest).ok_or_else(malformed)?);
        }

        let mut batch = if rest.starts_with(&empty) {
            Self::default()
        } else {
            incoming::parse(rest)?.into_batch()
        };
        batch.0.retain(|each| is_new(&each.id));
        for (id, base, delta) in deltas.into_iter().filter(|(id, ..)| is_new(id)) {
            let earlier = batch.0.iter().rfind(|each| each.id == base);
            let earlier = earlier.map(|each| Ok::<_, ObjectError>(each.object.data.clone()));
            let base_data = earlier.unwrap_or_else(|| stored.get(&base, ObjectKind::Tree))?;
            let data = delta::apply(&base_data, delta).ok();
            let data = data.filter(|data| id_of(ObjectKind::Tree, data) == id);
            let data = data.ok_or_else(|| {
                ObjectError::malformed(&base, "the base of a delta", "the result differs")
            })?;
            batch.0.push(BatchedObject {
                id,
                object: GitObject::new(ObjectKind::Tree, data),
                form: ObjectForm::Delta(base, Arc::new(delta.to_vec())),
            });
        }
        Ok(batch)
    }

    /// Adds the objects to a pack. A delta stays one if its base is in the batch.
    pub(super) fn write_to(&self, writer: &mut PackWriter) -> io::Result<()> {
        let mut positions = HashMap::new();
        for (position, each) in self.0.iter().enumerate() {
            let BatchedObject { id, object, form } = each;
            match form {
                ObjectForm::Compressed(stream) => writer.add_stream(*id, object, stream)?,
                ObjectForm::Delta(base, delta) if positions.contains_key(base) => {
                    let encode = |_| delta.to_vec();
                    writer.add_delta(*id, object.kind, &object.data, positions[base], &encode)?;
                }
                _ => writer.add_with_id(*id, object.kind, &object.data)?,
            }
            if object.kind.is_tree() {
                positions.insert(*id, position);
            }
        }
        Ok(())
    }
}

/// Takes a delta with its id and its base off the beginning of `rest`.
fn split_delta<'a>(rest: &mut &'a [u8]) -> Option<(Oid, Oid, &'a [u8])> {
    let (id, after) = rest.get(1..)?.split_first_chunk::<20>()?;
    let (base, after) = after.split_first_chunk::<20>()?;
    let (len, after) = after.split_first_chunk::<4>()?;
    let (delta, after) = after.split_at_checked(u32::from_le_bytes(*len) as usize)?;
    *rest = after;
    Some((Oid::from(*id), Oid::from(*base), delta))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::git::objects::MemoryStore;
    use crate::git::repo::BareRepo;

    /// Returns a tree of 2,000 files, of which some have the content `edited`.
    fn wide_tree(edited: Oid, edited_files: &[u32]) -> GitObject {
        let mut data = Vec::new();
        for file in 0..2000 {
            let plain = id_of(ObjectKind::Blob, b"");
            let id = if edited_files.contains(&file) {
                edited
            } else {
                plain
            };
            data.extend([format!("100644 {file:04}\0").as_bytes(), id.as_slice()].concat());
        }
        GitObject::new(ObjectKind::Tree, data)
    }

    #[test]
    fn versions_of_a_wide_tree_stay_deltas_from_the_journal_to_the_pack() {
        let dir = tempfile::tempdir().unwrap();
        let repo = BareRepo::create(&dir.path().join("r")).unwrap();
        let mut base = wide_tree(repo.put(ObjectKind::Blob, Vec::new()).unwrap(), &[]);
        let mut base_id = repo.put(base.kind, base.data.to_vec()).unwrap();
        let mut journal = Vec::new();
        for version in 0..20 {
            let blob = GitObject::new(ObjectKind::Blob, format!("{version}").into());
            let blob_id = id_of(blob.kind, &blob.data);
            let tree = wide_tree(blob_id, &[version, 1999 - version]);
            let id = id_of(tree.kind, &tree.data);
            let mut batch = ObjectBatch::from(vec![(id, tree.clone()), (blob_id, blob)]);
            batch.0[0].form = ObjectForm::find_delta(&tree, base_id, &base.data);
            journal.push(batch.encode().unwrap());
            (base, base_id) = (tree, id);
        }
        assert!(journal.iter().all(|entry| entry.len() < 1000));
        let lacking = ObjectBatch::decode(&journal[0], &MemoryStore::default());
        assert!(matches!(lacking, Err(IncomingError::Objects(_))));

        for entry in &journal {
            for len in 0..entry.len() {
                assert!(
                    !ObjectBatch::decode(&entry[..len], &repo)
                        .is_ok_and(|batch| batch.0.len() == 2)
                );
            }
            let batch = ObjectBatch::decode(entry, &repo).unwrap();
            repo.hold(batch, || io::Result::Ok(1)).unwrap();
        }
        repo.flush_held().unwrap();
        assert!(
            ObjectBatch::decode(&journal[0], &repo)
                .unwrap()
                .0
                .is_empty()
        );
        let packs = std::fs::read_dir(repo.pack_dir()).unwrap();
        let stored: u64 = packs
            .map(|pack| pack.unwrap().metadata().unwrap().len())
            .sum();
        assert!(stored < 3 * base.data.len() as u64, "{stored}");
        let mut git = std::process::Command::new("git");
        let checked = git
            .args(["fsck", "--strict", "--full"])
            .current_dir(repo.path())
            .output();
        assert!(checked.unwrap().status.success());
        assert_eq!(
            BareRepo::open(repo.path()).unwrap().find(&base_id).unwrap(),
            Some(base)
        );
    }
}

//! Objects together with their encodings, so that no step from the journal to a pack or a peer encodes them again.
//!
//! In the journal and in an announcement, a batch is its deltas, and then a pack of the other objects. A delta is the byte 1, the id of a tree,
//! the id of its base, the length of the delta as `u32`, and the delta. Earlier releases read only packs.
//!
//! Invariant: the base of a delta is an earlier object of the batch, or is stored already. Plain data.

use std::collections::HashMap;
use std::io;
use std::sync::Arc;

use cellfs_base::id::Oid;

use super::incoming::{self, InMemoryPack, IncomingError};
use super::objects::{GitObject, ObjectError, ObjectKind, ObjectStore, id_of};
use super::pack::{self, PackWriter, SharedRange, delta};

/// A shorter tree stays whole, and then fits into an announcement.
const DELTA_TREE_BYTES_MIN: usize = 24 << 10;
/// The most bytes that the deltas of a received batch may stand for.
const RECEIVED_TREE_BYTES_MAX: usize = 32 << 20;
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
        let is_new = |id: &Oid| !stored.has(id).unwrap_or(false);
        let mut rest = bytes;
        let deltas = TreeDelta::split_all(&mut rest)?;
        // An earlier release journaled an empty pack when it retried a commit.
        let mut batch = if rest.starts_with(&pack::encode_header(0)) {
            Self::default()
        } else {
            incoming::parse(rest)?.into_batch()
        };
        batch.0.retain(|each| is_new(&each.id));
        for delta in deltas.into_iter().filter(|delta| is_new(&delta.id)) {
            let earlier = batch.0.iter().rfind(|each| each.id == delta.base);
            let earlier = earlier.map(|each| Ok::<_, ObjectError>(each.object.data.clone()));
            let base = earlier.unwrap_or_else(|| stored.get(&delta.base, ObjectKind::Tree))?;
            batch.0.push(delta.apply(&base, usize::MAX)?);
        }
        Ok(batch)
    }

    /// Like [`Self::decode`], for bytes from another node: checks every object, and leaves out none.
    ///
    /// # Errors
    /// See [`Self::decode`].
    pub fn receive(bytes: &[u8], stored: &dyn ObjectStore) -> Result<InMemoryPack, IncomingError> {
        let mut rest = bytes;
        let deltas = TreeDelta::split_all(&mut rest)?;
        let mut received = incoming::parse(rest)?;
        let mut room = RECEIVED_TREE_BYTES_MAX;
        for delta in deltas {
            let base = received
                .layered_over(stored)
                .get(&delta.base, ObjectKind::Tree)?;
            let tree = delta.apply(&base, room)?;
            room = room.saturating_sub(base.len().max(tree.object.data.len()));
            received.add(tree.object, tree.form)?;
        }
        Ok(received)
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

/// A delta of an encoded batch.
struct TreeDelta<'a> {
    id: Oid,
    base: Oid,
    bytes: &'a [u8],
}

impl<'a> TreeDelta<'a> {
    /// Takes the deltas off the beginning of `rest`.
    fn split_all(rest: &mut &'a [u8]) -> Result<Vec<Self>, IncomingError> {
        let malformed = || IncomingError::Format("a delta of a batch is damaged".to_owned());
        let mut deltas = Vec::new();
        while rest.first() == Some(&DELTA_MARK) {
            deltas.push(Self::split_first(rest).ok_or_else(malformed)?);
        }
        Ok(deltas)
    }

    fn split_first(rest: &mut &'a [u8]) -> Option<Self> {
        let (id, after) = rest.get(1..)?.split_first_chunk::<20>()?;
        let (base, after) = after.split_first_chunk::<20>()?;
        let (len, after) = after.split_first_chunk::<4>()?;
        let (bytes, after) = after.split_at_checked(u32::from_le_bytes(*len) as usize)?;
        *rest = after;
        Some(Self {
            id: Oid::from(*id),
            base: Oid::from(*base),
            bytes,
        })
    }

    /// Returns the tree, unless it is longer than `len_max` or does not match the id.
    fn apply(&self, base: &[u8], len_max: usize) -> Result<BatchedObject, ObjectError> {
        let data = delta::apply_within(base, self.bytes, len_max);
        let data = data.filter(|data| id_of(ObjectKind::Tree, data) == self.id);
        let data = data.ok_or_else(|| {
            ObjectError::malformed(&self.base, "the base of a delta", "the result differs")
        })?;
        Ok(BatchedObject {
            id: self.id,
            object: GitObject::new(ObjectKind::Tree, data),
            form: ObjectForm::Delta(self.base, Arc::new(self.bytes.to_vec())),
        })
    }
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
    fn a_received_delta_must_give_a_valid_tree_of_bounded_size() {
        let stored = MemoryStore::default();
        let base = wide_tree(id_of(ObjectKind::Blob, b""), &[]);
        let base_id = stored.put(base.kind, base.data.to_vec()).unwrap();
        let len = base.data.len();
        let refuse = |repeats: usize| {
            let tree = GitObject::new(ObjectKind::Tree, base.data.repeat(repeats));
            let whole = |number| SharedRange {
                at: number * len,
                from: 0,
                len,
            };
            let shared = Vec::from_iter((0..repeats).map(whole));
            let form = ObjectForm::delta(&tree, base_id, len, &shared);
            let mut batch = ObjectBatch::from(vec![(id_of(tree.kind, &tree.data), tree)]);
            batch.0[0].form = form;
            let blob = GitObject::new(ObjectKind::Blob, Vec::new());
            batch
                .0
                .extend(ObjectBatch::from(vec![(id_of(blob.kind, b""), blob)]).0);
            let received = ObjectBatch::receive(&batch.encode().unwrap(), &stored);
            received.unwrap_err().to_string()
        };
        // The repeated tree has each name twice.
        assert!(!refuse(2).contains("the base of a delta"));
        assert!(refuse(RECEIVED_TREE_BYTES_MAX / len + 1).contains("the base of a delta"));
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
            let received = ObjectBatch::receive(entry, &repo).unwrap().into_batch();
            let objects = batch.clone().into_objects();
            assert_eq!(received.into_objects(), objects);
            for at in 0..entry.len() {
                let mut damaged = entry.clone();
                damaged[at] ^= 0x40;
                // Two different deltas can give the same tree.
                if let Ok(accepted) = ObjectBatch::receive(&damaged, &repo) {
                    assert_eq!(accepted.into_batch().into_objects(), objects, "{at}");
                }
            }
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

//! Mends damage in git's `shallow` file, which has no checksum.
//!
//! Invariant: a repair removes no id from the file, because a commit is listed before it is stored. The next prune
//! writes the exact list. All functions block.

use std::collections::HashSet;
use std::io;

use cellfs_base::id::Oid;

use super::BareRepo;
use super::removal::write_shallow;
use crate::git::links::parse_commit;
use crate::git::objects::{ObjectError, ObjectKind, ObjectStore};
use crate::git::repack::{list_ids, list_indexes, open_index};
use crate::git::repair::is_damaged;

impl BareRepo {
    /// Lists every stored commit that lacks a parent as shallow, and drops the lines that are no ids. Reads all packs.
    ///
    /// # Errors
    /// Fails if the packs cannot be read, or the file cannot be written.
    pub fn complete_shallow_file(&self) -> io::Result<()> {
        let mut shallow = HashSet::new();
        for id in self.list_packed_commits()? {
            if self.lacks_parent(&id).map_err(io::Error::other)? {
                shallow.insert(id);
            }
        }
        self.edit_shallow(|all| {
            all.extend(&shallow);
            shallow.clone_from(all);
        })?;
        write_shallow(&self.path, &shallow)
    }

    /// Lists every commit in the packs, whether or not a head reaches it. Reads all packs.
    ///
    /// # Errors
    /// Fails if a pack cannot be read, or is damaged.
    pub fn list_packed_commits(&self) -> io::Result<HashSet<Oid>> {
        let mut commits = HashSet::new();
        for path in list_indexes(&self.path)? {
            // A damaged pack can hide a commit, and the next prune would then cut the history there.
            if is_damaged(&path, &mut |_| ())? {
                return Err(io::Error::other("a pack is damaged too"));
            }
            for id in list_ids(&open_index(&path)?) {
                if self.is_packed_commit(&id).map_err(io::Error::other)? {
                    commits.insert(id);
                }
            }
        }
        Ok(commits)
    }

    fn is_packed_commit(&self, id: &Oid) -> Result<bool, ObjectError> {
        let header = self.find_packed_header(id)?;
        Ok(header.is_some_and(|header| header.kind().is_commit()))
    }

    fn lacks_parent(&self, id: &Oid) -> Result<bool, ObjectError> {
        for parent in parse_commit(id, &self.get(id, ObjectKind::Commit)?)?.parents {
            if !self.has(&parent)? {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

#[cfg(test)]
mod tests {
    use super::super::removal::SHALLOW_FILE;
    use super::*;
    use crate::git::objects::{GitObject, id_of};

    fn commit(parent: Oid) -> (Oid, GitObject) {
        let tree = id_of(ObjectKind::Tree, b"");
        let text = format!(
            "tree {tree}\nparent {parent}\nauthor a <a> 1 +0000\ncommitter a <a> 1 +0000\n\n"
        );
        let object = GitObject::new(ObjectKind::Commit, text.into_bytes());
        (id_of(object.kind, &object.data), object)
    }

    #[test]
    fn every_flipped_bit_and_lost_end_of_the_shallow_file_is_mended() {
        let dir = tempfile::tempdir().unwrap();
        let oldest = commit(Oid::from([7; 20]));
        let newest = commit(oldest.0);
        let repo = BareRepo::create(dir.path()).unwrap();
        repo.add_shallow([oldest.0]).unwrap();
        repo.flush(vec![oldest.clone(), newest.clone()]).unwrap();

        let path = dir.path().join(SHALLOW_FILE);
        let intact = std::fs::read(&path).unwrap();
        let flip = |bit: usize| {
            let mut bytes = intact.clone();
            bytes[bit / 8] ^= 1 << (bit % 8);
            bytes
        };
        let flipped = (0..16).chain(8 * 40..8 * 41).map(flip);
        for damaged in flipped.chain([Vec::new(), intact[..20].to_vec()]) {
            std::fs::write(&path, &damaged).unwrap();
            let repo = BareRepo::open(dir.path()).unwrap();
            repo.complete_shallow_file().unwrap();
            let text = std::fs::read_to_string(&path).unwrap();
            assert!(
                text.lines()
                    .all(|line| Oid::from_hex(line.as_bytes()).is_ok())
            );
            assert!(text.contains(&oldest.0.to_string()) && !repo.is_shallow(&newest.0));
        }
    }
}

//! Adds the work in an adopted copy of a repository to the repository that the volume has.
//!
//! The two share no history of files, so the volume's `HEAD`, index and refs stay. The copy's further
//! refs join them, and the rest of its work goes to [saved refs](super::saved_refs). The copy's objects
//! are in the volume already. Threads: any.

use std::collections::BTreeMap;

use cellfs_base::path::join_paths;
use cellfs_model::merge::intent::IntentContext;
use cellfs_model::record::RecordResult;
use cellfs_model::record::change::{self, PENDING_STAMP, RecordChange};
use cellfs_model::record::state::RecordState;
use cellfs_storage::git::objects::ObjectKind;

use super::RepairPlanner;
use super::checkout::{is_operation_path, list_autostashes};
use super::directory::{RepositoryError, RepositoryResult, StateDirectory, if_here};
use super::format::{CONFIG, RepositoryFormat};
use super::index::GitIndex;
use super::object_ids::RepositoryObjectId;
use super::objects::RepositoryObjects;
use super::other_files::is_scratch_file;
use super::patch::TreePatch;
use super::ref_merge::{STASH, is_own_work};
use super::reflog::list_stashes;
use super::refs::{GitRefValues, GitRefs, PACKED_REFS, SYMBOLIC_PREFIX};
use super::reftable::REFTABLE_DIR;
use super::reftable_writer;
use super::saved_refs::{self, STASH_PREFIX};
use super::sides::{StateRoots, ref_component};
use super::staged::IndexTrees;

/// Returns whether an entry of a git directory says that a merge, a rebase or a bisection is unfinished.
#[must_use]
pub fn is_operation_entry(name: &[u8]) -> bool {
    is_operation_path(name)
}

/// Returns whether an entry at the top of a git directory is one that a plan reads, or a mere note.
#[must_use]
pub fn is_state_entry(name: &[u8]) -> bool {
    matches!(name, b"HEAD" | b"index" | b"logs" | b"refs")
        || [PACKED_REFS, REFTABLE_DIR].contains(&name)
        || is_operation_entry(name)
        || is_scratch_file(name)
}

/// The state of an adopted git directory.
#[derive(Debug)]
pub struct AdoptedRepository {
    /// The path of the git directory in the volume.
    pub git_dir: Vec<u8>,
    /// The content of the files at and below the [state entries](is_state_entry), by relative path.
    pub files: BTreeMap<Vec<u8>, Vec<u8>>,
    /// The name of the adopting node.
    pub node: String,
    /// The time for new files, in nanoseconds since 1970.
    pub mtime: i64,
}

/// The content that an adopted index has for each tracked file. After the plan, some ref keeps it.
#[derive(Debug)]
pub struct IndexedFiles(GitIndex);

impl IndexedFiles {
    /// Returns `None` for an index that cannot be read.
    #[must_use]
    pub fn parse(index: &[u8]) -> Option<Self> {
        GitIndex::parse(index).map(Self)
    }

    /// Returns whether git tracks a path of the working tree.
    #[must_use]
    pub fn tracks(&self, path: &[u8]) -> bool {
        self.0.paths.contains_key(path)
    }

    /// Returns whether the index has exactly this content at a path.
    #[must_use]
    pub fn has_content(&self, path: &[u8], content: &[u8]) -> bool {
        let [only] = &self.0.objects_at(path)[..] else {
            return false;
        };
        let is_same = only.id.format.id_of(ObjectKind::Blob, content) == Some(only.id);
        is_same && only.stage() == 0 && !only.is_intent_to_add()
    }
}

impl RepairPlanner<'_> {
    /// Plans the changes of `state` that keep the work in `adopted`. Returns
    /// `None` if a part of either repository cannot be read.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub fn plan_adoption(
        self,
        state: &RecordState,
        adopted: &AdoptedRepository,
    ) -> RecordResult<Option<Vec<RecordChange>>> {
        let src = self.src;
        let root = |state| StateDirectory::root(IntentContext { src, state }, self.large);
        let only = |state| StateRoots {
            base: root(state),
            sides: [root(state), root(state)],
            merged: root(state),
        };

        // The readers of refs work on states, so the files of the copy get a state in memory.
        let mut files = TreePatch::default();
        for (path, bytes) in &adopted.files {
            files.set_bytes(path.clone(), bytes.clone(), adopted.mtime);
        }
        let empty = RecordState::empty(src)?;
        let creations = files.into_changes(&only(&empty), self.mint_id)?;
        let copy = change::apply(src, self.dots, &empty, PENDING_STAMP, &creations)?;

        let git_dir = root(state).subdirectory(&adopted.git_dir)?;
        // An ignored git directory is in the folder, but in no state.
        if !git_dir.is_git_directory()? {
            return Ok(None);
        }
        let patch = AdoptedWork::new(adopted, &git_dir, &root(&copy)).and_then(AdoptedWork::plan);
        let changes = if_here(patch)?.map(|patch| patch.into_changes(&only(state), self.mint_id));
        changes.transpose()
    }
}

/// Finds the refs that the volume's repository gains.
struct AdoptedWork<'a> {
    adopted: &'a AdoptedRepository,
    /// The node's name as a part of a ref.
    node: String,
    own: GitRefs<'a>,
    copy: GitRefs<'a>,
    objects: RepositoryObjects<'a>,
    added: GitRefValues,
    patch: TreePatch,
}

impl<'a> AdoptedWork<'a> {
    fn new(
        adopted: &'a AdoptedRepository,
        git_dir: &StateDirectory<'a>,
        copy: &StateDirectory<'a>,
    ) -> RepositoryResult<Self> {
        let format = RepositoryFormat::parse(&git_dir.read(CONFIG)?);
        Ok(Self {
            adopted,
            node: ref_component(&adopted.node),
            own: GitRefs::read(git_dir)?,
            copy: GitRefs::read(copy)?,
            objects: RepositoryObjects::new(git_dir, format.objects)?,
            added: GitRefValues::new(),
            patch: TreePatch::default(),
        })
    }

    fn plan(mut self) -> RepositoryResult<TreePatch> {
        self.add_refs()?;
        self.save_stashes()?;
        self.save_checkout()?;

        let added = std::mem::take(&mut self.added);
        let mut ids = added
            .values()
            .filter_map(|id| RepositoryObjectId::from_hex(id));
        if ids.any(|id| id.format != self.objects.format) {
            return Err(RepositoryError::NotHere);
        }
        if !self.own.is_reftable {
            for (name, value) in added {
                self.write(&name, [&value, &b"\n"[..]].concat());
            }
        } else if !added.is_empty() {
            let updates = added.into_iter().map(|(name, value)| (name, Some(value)));
            let format = self.objects.format;
            let files = self.own.stack(b"").and_then(|stack| {
                let objects = std::slice::from_ref(&self.objects);
                reftable_writer::plan_files(
                    stack,
                    format,
                    updates.collect(),
                    &BTreeMap::new(),
                    objects,
                )
            });
            for (path, bytes) in files.ok_or(RepositoryError::NotHere)? {
                self.write(&path, bytes);
            }
        }
        Ok(self.patch)
    }

    fn write(&mut self, path: &[u8], bytes: Vec<u8>) {
        let path = join_paths(&self.adopted.git_dir, path);
        self.patch.set_bytes(path, bytes, self.adopted.mtime);
    }

    /// Returns whether a new ref could have a name, which no ref has as a file or as a directory.
    fn is_free(&self, name: &[u8]) -> RepositoryResult<bool> {
        let ends = (0..name.len()).filter(|end| name[*end] == b'/');
        for above in ends.map(|end| &name[..end]).chain([name]) {
            if self.own.value(above)?.is_some() || self.added.contains_key(above) {
                return Ok(false);
            }
        }
        Ok(self.own.names_below(name)?.is_empty())
    }

    /// Returns whether the volume's ref `name` leads to a commit.
    fn reaches(&self, name: &[u8], commit: &[u8]) -> RepositoryResult<bool> {
        let tip = self.own.value(name)?;
        Ok(tip.is_some_and(|tip| self.objects.is_ancestor(commit, &tip, None)))
    }

    fn save(&mut self, name: Vec<u8>, commit: &[u8]) -> RepositoryResult<()> {
        if !self.reaches(&name, commit)? {
            let name = if self.is_free(&name)? {
                name
            } else {
                saved_refs::unique_name(&name, commit)
            };
            self.added.insert(name, commit.to_vec());
        }
        Ok(())
    }

    fn add_refs(&mut self) -> RepositoryResult<()> {
        for name in self.copy.names_below(b"refs")? {
            let Some(value) = self.copy.value(&name)?.filter(|_| name != STASH) else {
                continue;
            };
            let values = [self.own.value(&name)?, Some(value.clone())];
            if self.is_free(&name)? {
                self.added.insert(name, value);
            } else if is_own_work(&name, &values) && !self.reaches(&name, &value)? {
                self.save(saved_refs::name_for_ref(&self.node, &name), &value)?;
            }
        }
        Ok(())
    }

    fn save_stashes(&mut self) -> RepositoryResult<()> {
        let known = list_stashes(&self.own)?;
        let mut stashes = list_stashes(&self.copy)?;
        stashes.extend(list_autostashes(&self.copy, b"")?);
        for id in stashes {
            if !id.is_empty() && !known.contains(&id) {
                let what = [STASH_PREFIX.as_bytes(), saved_refs::short_id(&id)].concat();
                self.save(saved_refs::name_for_work(&self.node, &what), &id)?;
            }
        }
        Ok(())
    }

    /// Saves the commits of a detached `HEAD`, and what the index stages.
    fn save_checkout(&mut self) -> RepositoryResult<()> {
        let head = self.copy.head(b"")?.unwrap_or_default();
        let commit = match head.strip_prefix(SYMBOLIC_PREFIX) {
            Some(branch) => self.copy.value(branch)?,
            None if self.own.head(b"")?.as_ref() == Some(&head) => Some(head),
            None => {
                self.save(saved_refs::name_for_work(&self.node, b"detached"), &head)?;
                Some(head)
            }
        };

        if self.copy.dir.read(b"index")?.is_empty() {
            return Ok(());
        }
        let index = GitIndex::read(&self.copy.dir)?.ok_or(RepositoryError::NotHere)?;
        let own_index = GitIndex::read(&self.own.dir)?;
        if own_index.is_some_and(|own| own.differences(&index).next().is_none()) {
            return Ok(());
        }
        let trees = IndexTrees::new(&index, self.objects.format).ok_or(RepositoryError::NotHere)?;
        let parent = commit.as_deref().and_then(RepositoryObjectId::from_hex);
        let staged = trees.changes_since(parent, &self.objects);
        if staged.is_some_and(|staged| staged.is_empty()) {
            return Ok(());
        }

        // The commit has no time, so that a repeated adoption makes the same one.
        let made = trees.commit(parent, 0, &self.objects);
        let (id, files) = made.ok_or(RepositoryError::NotHere)?;
        for (path, bytes) in files {
            self.write(&join_paths(b"objects", &path), bytes);
        }
        let name = saved_refs::name_for_work(&self.node, b"staged");
        self.save(name, &id.to_hex())
    }
}

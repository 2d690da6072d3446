//! Reads a volume from its directory without opening the volume, for `cellfs volume export`.
//!
//! The journal goes through the [`recover::replay`] of a normal start, and the resulting commit
//! stays in memory. Where a start would fail on damage, this module settles for an earlier or a
//! partial state, and says so in [`OfflineVolume::damage`].
//!
//! Invariant: nothing in the directory changes. Threads: one. A node may be running meanwhile.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use cellfs_base::clock;
use cellfs_base::id::{BranchId, FileId, NodeId, Oid};
use cellfs_base::thresholds::Thresholds;
use cellfs_commits::chain::CommitContext;
use cellfs_commits::derive;
use cellfs_commits::journal::ProposalRecord;
use cellfs_commits::journal::{Journal, JournalEntry, JournalPatch, RecoveredJournal};
use cellfs_commits::view::{HeadInfo, View};
use cellfs_model::record::cache::TrieCache;
use cellfs_model::record::model::FileKind;
use cellfs_model::record::removal::HistoryRemovals;
use cellfs_model::record::{RecordStore, git_commit};
use cellfs_storage::chunk::cut;
use cellfs_storage::git::objects::{ObjectKind, ObjectStore};
use cellfs_storage::git::repo::BareRepo;

use super::disk_full::MemoryCommitStorage;
use super::recover::{self, ReplayInput};
use crate::committing::commit::StoreContentFn;
use crate::history::counters::BranchCounters;
use crate::history::paths::place_in_state;
use crate::inodes::blobs::read_at;
use crate::inodes::inode::InodeContent;
use crate::inodes::inode_table::null_oid;
use crate::large::put_manifest;
use crate::{AuthorIdentity, VolumeResult};

/// How often a journal is read before a fault counts. A running node appends and rotates meanwhile.
const JOURNAL_READS: usize = 3;

type NumberedEntries = [(u64, JournalEntry)];

/// What a volume's directory holds.
#[derive(Debug)]
pub struct OfflineVolume {
    /// The objects, including those that are only in the journal. Every read is verified.
    pub repo: Arc<BareRepo>,
    /// The directory with the large content.
    pub content_dir: PathBuf,
    /// What a node would show.
    pub view: View,
    /// The overlay files with the content of uncommitted large files, by manifest head.
    pub overlay_files: HashMap<Oid, Arc<File>>,
    /// Files whose uncommitted writes build on lost content. The view has wrong bytes for them.
    pub incomplete_files: HashSet<FileId>,
    /// Uncommitted content that has no place in the view, with the best name that is known.
    pub unplaced_files: Vec<(Vec<u8>, InodeContent)>,
    /// Why the view may lack changes.
    pub damage: Vec<String>,
    /// The size of an incomplete entry at the end of the journal, as a crash leaves it.
    pub torn_bytes: u64,
    /// Purged blobs that the node has not removed yet.
    withheld_blobs: HashSet<Oid>,
}

impl OfflineVolume {
    /// Reads the volume in `dir`, whose large content is in `content_dir`. Without `with_uncommitted`, the view
    /// ends at the last commit.
    ///
    /// # Errors
    /// Fails if the repository cannot be opened at all.
    pub fn read(dir: &Path, content_dir: PathBuf, with_uncommitted: bool) -> VolumeResult<Self> {
        let mut damage = Vec::new();
        // A running node writes objects, then the journal, then refs. In the reverse order, each
        // step finds what the step before has named.
        let refs = recover::read_head_refs(&dir.join("git"));
        let mut journal = read_journal(&dir.join("journal"), !refs.is_empty(), &mut damage);
        let repo = Arc::new(BareRepo::open_for_salvage(&dir.join("git"))?);
        if let Err(error) = recover::hold_journaled_objects(&repo, &journal) {
            damage.push(format!("objects in the journal are unusable: {error}"));
        }

        let cache = TrieCache::default();
        let overlay = content_dir.join("overlay");
        let context = CommitContext {
            objects: repo.clone(),
            cache: &cache,
            author: &AuthorIdentity {
                node: NodeId([0; 32]),
                name: "export".to_owned(),
            },
            disk: &MemoryCommitStorage {
                repo: &repo,
                last: 0,
            },
        };
        let last_logged = last_logged_commit(&journal.entries);
        let refs = select_heads(&repo, &cache, refs, &mut journal.entries, &mut damage);
        let incomplete_files = if with_uncommitted {
            detach_lost_content(&repo, &overlay, &mut journal.entries)
        } else {
            HashSet::new()
        };
        let local = dir.join(crate::local::LOCAL_DIR);
        let input = || ReplayInput {
            entries: &journal.entries,
            refs: refs.clone(),
            overlay: &overlay,
            local: &local,
            // With a limit, recovery would move a larger file aside.
            len_max: u64::MAX,
        };
        let heads = recover::known_heads(&context, &input())?;
        let mut volume = Self {
            repo: repo.clone(),
            content_dir,
            view: derive_readable_view(&context, heads, &mut damage)?,
            overlay_files: HashMap::new(),
            incomplete_files: HashSet::new(),
            unplaced_files: Vec::new(),
            damage,
            torn_bytes: journal.torn_bytes,
            withheld_blobs: HashSet::new(),
        };
        if with_uncommitted {
            let mut used = BTreeSet::new();
            let replayed = if volume.is_ahead_of(last_logged) {
                Err("the journal ends before the last commit".to_owned())
            } else {
                volume
                    .replay(&context, input(), last_write_ns(dir), &mut used)
                    .map_err(|error| error.to_string())
            };
            match replayed {
                Ok(()) => volume.incomplete_files = incomplete_files,
                Err(why) => volume.set_uncommitted_aside(&input(), &why, &mut used),
            }
            if !volume.damage.is_empty() {
                volume.collect_overlay_files(&overlay, &used);
            }
        }
        volume.load_removals(dir);
        Ok(volume)
    }

    /// Returns whether the view has a later commit of a branch than the given one.
    fn is_ahead_of(&self, commit: Option<(BranchId, u64)>) -> bool {
        let is_later = |&(seen_branch, seen_seq): &(BranchId, u64)| {
            commit.is_some_and(|(branch, seq)| branch == seen_branch && seq < seen_seq)
        };
        self.view.seen().iter().any(is_later)
    }

    /// Adds the uncommitted changes to the view, and the overlay files that they use to `used`.
    fn replay(
        &mut self,
        context: &CommitContext<'_>,
        input: ReplayInput<'_>,
        now_ns: i64,
        used: &mut BTreeSet<u64>,
    ) -> VolumeResult<()> {
        let large_files = RefCell::new(HashMap::new());
        let numbers = RefCell::new(Vec::new());
        let store: &StoreContentFn<'_> = &|stage, kind, threshold, data, _| {
            let bytes = match data {
                InodeContent::Blob { id, chunked, .. } => {
                    return Ok((if *chunked { FileKind::Large } else { kind }, *id));
                }
                InodeContent::Memory(bytes) => bytes.to_vec(),
                InodeContent::Overlay(overlay) => {
                    numbers.borrow_mut().push(overlay.number);
                    let file = overlay.file()?;
                    let len = overlay.metadata()?.len();
                    if len > threshold.unwrap_or_else(|| Thresholds::current().large_file_bytes) {
                        let head = put_manifest(stage, &cut::chunk_file(&file)?)?;
                        large_files.borrow_mut().insert(head, file);
                        return Ok((FileKind::Large, head));
                    }
                    read_at(&file, 0, len)?
                }
                InodeContent::None => Vec::new(),
            };
            Ok((kind, stage.put(ObjectKind::Blob, bytes)?))
        };
        let random = getrandom::u64().map_err(|error| std::io::Error::other(error.to_string()))?;
        let mut counters = BranchCounters::begin(random);
        self.view = recover::replay(context, input, &mut counters, now_ns, store)?.view;
        self.overlay_files = large_files.take();
        used.extend(numbers.take());
        Ok(())
    }

    /// Keeps the content of the uncommitted files when their changes do not fit on the view.
    fn set_uncommitted_aside(
        &mut self,
        input: &ReplayInput<'_>,
        why: &str,
        used: &mut BTreeSet<u64>,
    ) {
        self.damage
            .push(format!("changes after the last commit are left out: {why}"));
        let files = recover::uncommitted_files(&*self.repo, input);
        for recover::JournaledFile { id, name, content } in files.unwrap_or_default() {
            if let InodeContent::Overlay(overlay) = &content {
                used.insert(overlay.number);
            }
            let cache = TrieCache::default();
            let name = name.or_else(|| {
                let records = RecordStore::new(&*self.view.stage, &cache);
                Some(place_in_state(records, &self.view.state, id).ok()??.1)
            });
            let name = name.map_or_else(|| id.to_string().into(), |name| name.as_bytes().to_vec());
            self.unplaced_files.push((name, content));
        }
    }

    /// Keeps the overlay files whose journal entries may be lost.
    fn collect_overlay_files(&mut self, dir: &Path, used: &BTreeSet<u64>) {
        for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
            let number = entry
                .file_name()
                .to_str()
                .and_then(|name| name.parse().ok());
            if let Some(number) = number.filter(|number| !used.contains(number))
                && let Ok(file) = crate::inodes::overlay_file::OverlayFile::open(dir, number)
            {
                let name = format!("overlay-{number}").into();
                self.unplaced_files
                    .push((name, InodeContent::Overlay(file.into())));
            }
        }
    }

    fn load_removals(&mut self, dir: &Path) {
        // Only past states depend on the removals, and selecting such a state reads the notes again.
        let Ok(removals) = HistoryRemovals::read(&*self.view.stage, [self.view.state.refs]) else {
            return;
        };
        self.withheld_blobs = cellfs_removal::read_withheld_blobs(dir, &removals);
        self.repo.declare_removed(removals.objects);
    }

    /// Returns whether a past version was purged, even if the disk still has some of its content.
    #[must_use]
    pub fn is_purged(&self, kind: FileKind, blob: Oid) -> bool {
        let purged = &self.repo.declared_removed().blobs;
        !purged.is_empty()
            && cellfs_removal::git_blob(&*self.repo, kind, blob).is_ok_and(|id| {
                let is_rewritten = || self.repo.has(&id).unwrap_or(false);
                self.withheld_blobs.contains(&id) || purged.contains(&id) && !is_rewritten()
            })
    }
}

fn read_journal(dir: &Path, has_commits: bool, damage: &mut Vec<String>) -> RecoveredJournal {
    let mut found = Journal::read(dir);
    for _ in 1..JOURNAL_READS {
        if !found.as_ref().is_ok_and(|segment| segment.damage.is_none()) {
            found = Journal::read(dir);
        }
    }
    damage.extend(match &found {
        Err(error) => Some(format!("{} is unreadable: {error}", dir.display())),
        Ok(found) if found.entries.is_empty() && has_commits && found.damage.is_none() => {
            Some(format!("{} has lost its entries", dir.display()))
        }
        Ok(found) => found.damage.as_ref().map(|damage| {
            format!(
                "{} is damaged at byte {}; the {} operations after that are used only if a commit \
                 has them",
                damage.file.display(),
                damage.offset,
                damage.skipped_ops
            )
        }),
    });
    found.unwrap_or_default()
}

/// Returns when the journal was last written, which dates the uncommitted changes.
fn last_write_ns(dir: &Path) -> i64 {
    let segments = fs::read_dir(dir.join("journal")).into_iter().flatten();
    let times = segments.filter_map(|entry| {
        let metadata = entry.ok()?.metadata().ok()?;
        metadata
            .mtime()
            .checked_mul(1_000_000_000)?
            .checked_add(metadata.mtime_nsec())
    });
    times.max().unwrap_or(i64::MAX).min(clock::now_ns())
}

/// Returns the branch of the last run, and the number of its last commit in the journal.
fn last_logged_commit(entries: &NumberedEntries) -> Option<(BranchId, u64)> {
    let branch = entries.iter().rev().find_map(|(_, entry)| match entry {
        JournalEntry::Started(branch) => Some(*branch),
        _ => None,
    })?;
    let numbers = entries.iter().filter_map(|(_, entry)| match entry {
        JournalEntry::Committed(commit) if commit.stamp.branch == branch => Some(commit.stamp.seq),
        _ => None,
    });
    Some((branch, numbers.max().unwrap_or(0)))
}

/// Removes the unreadable heads from the journal, and returns the readable heads of `refs`. If a
/// head is lost, also returns the latest commit of each branch that the packs have.
fn select_heads(
    repo: &BareRepo,
    cache: &TrieCache,
    mut refs: Vec<Oid>,
    entries: &mut Vec<(u64, JournalEntry)>,
    damage: &mut Vec<String>,
) -> Vec<Oid> {
    let read_head = |id| derive::read_head(RecordStore::new(repo, cache), id).ok();
    let head_of = |entry: &JournalEntry| match entry {
        JournalEntry::Committed(record) => Some(record.head),
        JournalEntry::Admitted(id) => Some(*id),
        _ => None,
    };
    let mut lost: BTreeSet<Oid> = refs.extract_if(.., |id| read_head(*id).is_none()).collect();
    let mut earlier = entries.iter().rev().map(|(_, entry)| entry).peekable();
    for entry in earlier.by_ref() {
        match head_of(entry).filter(|id| read_head(*id).is_none()) {
            Some(id) => drop(lost.insert(id)),
            None if matches!(entry, JournalEntry::Committed(_)) => break,
            None => {}
        }
    }

    // A commit descends from all earlier heads, except from those that open a segment.
    let admitted = |entry: &&JournalEntry| matches!(entry, JournalEntry::Admitted(_));
    let opening: Vec<_> = std::iter::from_fn(|| earlier.next_if(admitted)).collect();
    if matches!(earlier.next(), Some(JournalEntry::Started(_))) {
        let ids = opening.into_iter().filter_map(head_of);
        lost.extend(ids.filter(|id| read_head(*id).is_none()));
    }
    entries.retain(|(_, entry)| head_of(entry).is_none_or(|id| !lost.contains(&id)));
    if let Some(first) = lost.first() {
        damage.push(format!(
            "{} of the latest commits cannot be read, such as {first}; files may be missing or \
             outdated",
            lost.len()
        ));
    }
    if !lost.is_empty() || !damage.is_empty() && refs.is_empty() {
        let mut latest = BTreeMap::new();
        for head in repo.salvaged_ids().filter_map(read_head) {
            let candidate = (head.stamp.seq, head.id);
            let best = latest.entry(head.stamp.branch).or_insert(candidate);
            *best = candidate.max(*best);
        }
        refs.extend(latest.into_values().map(|(_, head)| head));
    }
    refs
}

/// Returns the merge of the heads or, if damage prevents the merge, the state of the latest head.
fn derive_readable_view(
    context: &CommitContext<'_>,
    heads: Vec<HeadInfo>,
    damage: &mut Vec<String>,
) -> VolumeResult<View> {
    let error = match derive::derive_view(context.objects.clone(), context.cache, heads.clone()) {
        Ok(view) => return Ok(view),
        Err(error) => error,
    };
    let Some(latest) = heads.iter().max_by_key(|head| head.stamp) else {
        return Err(error);
    };
    for other in heads.iter().filter(|head| head.id != latest.id) {
        damage.push(format!(
            "the changes of a concurrent commit are left out, because they cannot be merged: \
             {error}; export them with --at {}",
            other.id
        ));
    }

    let content = latest
        .content
        .and_then(|id| git_commit::read(&*context.objects, &id).ok());
    Ok(View {
        heads: Arc::new(vec![latest.clone()]),
        state: latest.state,
        tree: content.map_or_else(null_oid, |commit| commit.tree),
        commit: latest.content,
        stage: context.stage(),
    })
}

/// Returns the files whose uncommitted writes build on an unreadable blob or are in a missing
/// overlay file. Lets those writes start from an empty file, so that the replay goes on.
fn detach_lost_content(
    repo: &BareRepo,
    overlay: &Path,
    entries: &mut NumberedEntries,
) -> HashSet<FileId> {
    // The same selection as in the replay: a patch waits until a commit covers it.
    let mut waiting: Vec<(u64, FileId, &mut JournalPatch)> = Vec::new();
    for (number, entry) in entries {
        match entry {
            JournalEntry::Op(patches) => {
                let about_files = patches
                    .iter_mut()
                    .filter_map(|patch| Some((patch.id()?, patch)));
                waiting.extend(about_files.map(|(id, patch)| (*number, id, patch)));
            }
            JournalEntry::Committed(commit)
            | JournalEntry::Proposed(ProposalRecord { head: commit, .. }) => {
                let held: HashSet<_> = commit.held.iter().collect();
                waiting.retain(|(number, id, _)| *number > commit.upto || held.contains(id));
            }
            _ => {}
        }
    }

    let mut incomplete = HashSet::new();
    for (_, id, patch) in waiting {
        let is_lost = match patch {
            JournalPatch::Open { blob, .. } => {
                let is_lost = !blob.is_null() && !repo.has(blob).unwrap_or(false);
                if is_lost {
                    *blob = null_oid();
                }
                is_lost
            }
            JournalPatch::Overlay { file, .. } => !overlay.join(file.to_string()).exists(),
            _ => continue,
        };
        if is_lost {
            incomplete.insert(id)
        } else {
            incomplete.remove(&id)
        };
    }
    incomplete
}

#[cfg(test)]
mod tests {
    use cellfs_base::stamp::Stamp;
    use cellfs_commits::journal::HeadRecord;

    use super::*;
    use crate::inodes::inode_table::null_oid;

    #[test]
    fn only_an_uncommitted_patch_needs_its_overlay_file() {
        let dir = tempfile::tempdir().unwrap();
        let repo = BareRepo::create(dir.path()).unwrap();
        let id = FileId { branch: 1, n: 1 };
        let commit = |held| {
            JournalEntry::Committed(HeadRecord {
                stamp: Stamp::default(),
                head: null_oid(),
                births: 1,
                upto: 1,
                held,
            })
        };
        for (commits, is_incomplete) in [
            (vec![], true),
            (vec![commit(vec![id])], true),
            (vec![commit(vec![])], false),
            // A later commit holds the file back for another reason, such as a rename.
            (vec![commit(vec![]), commit(vec![id])], false),
        ] {
            let write = JournalEntry::Op(vec![JournalPatch::Overlay { id, file: 7 }]);
            let mut entries: Vec<_> = (1..).zip([write].into_iter().chain(commits)).collect();
            let incomplete = detach_lost_content(&repo, dir.path(), &mut entries);
            assert_eq!(incomplete.contains(&id), is_incomplete, "{entries:?}");
        }
    }
}

//! Finds the originals that the cell has outlived, and that an adoption therefore skips.
//!
//! An original is outdated if its path once had its content, has lost that version, and the original was not written
//! afterwards. A repository, a store or a database is outdated only as a whole, because a part of one is of no use.
//! Threads: any that may block, except where a function is async.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::os::fd::OwnedFd;
use std::sync::Arc;

use cellfs_base::id::Oid;
use cellfs_base::name::EntryName;
use cellfs_base::path::VolumePath;
use cellfs_cell::blocking::Blocking;
use cellfs_control::failure::CommandResult;
use cellfs_model::merge::intent::IntentContext;
use cellfs_model::merge::visible::VisibleEntry;
use cellfs_model::record::model::{FileKind, TypedBlob};
use cellfs_past::snapshot::VolumeSnapshot;
use cellfs_programs::stores::finder::{StoreFinder, StorePlace};
use cellfs_volume::Volume;
use cellfs_volume::error::VolumeError;
use cellfs_volume::fs::history_tip;
use rustix::fs::FileType;

use super::AdoptionService;
use super::commands::{OriginalFate, OriginalsPlace, OtherCopy, OutdatedOriginal};
use super::former::{FormerPaths, FormerVersion};
use super::ledger::{AdoptedFacts, AdoptionFact};
use super::originals::{
    EntryDigest, GIT_DIRECTORY, OriginalStat, database_name, is_git_directory, list_names,
    open_below, open_callers_directory, open_parent, sidecar_names, visit_files,
};
use super::versions::{context_of, digest_of, entries_at};

/// An original that equals a version of its path.
#[derive(Clone, Debug)]
struct KnownOriginal {
    marker: Vec<u8>,
    fate: OriginalFate,
    /// The content of the version, unless that is a current one.
    former: Option<TypedBlob>,
}

type OutdatedPaths = BTreeMap<VolumePath, KnownOriginal>;

/// Returns a version that has an original's content, and that ended only after the original was written.
fn find_outlived<'a>(
    versions: impl IntoIterator<Item = &'a FormerVersion>,
    written_ms: i64,
    has_content: impl Fn(TypedBlob) -> bool,
) -> Option<&'a FormerVersion> {
    let ended_later = |version: &FormerVersion| i128::from(written_ms) < version.ended_ms.into();
    let mut versions = versions.into_iter();
    versions.find(|version| ended_later(version) && has_content(version.content))
}

/// Compares the originals with a volume's present and past.
struct OriginalsJudge<'a> {
    volume: &'a Volume,
    originals: &'a OwnedFd,
    now: IntentContext<'a>,
    snapshot: VolumeSnapshot,
    /// The SHA-256 of each purged blob, which may be all that is left of it.
    purged: HashMap<Oid, [u8; 32]>,
}

/// An original that is read only if a version has its length.
struct ComparedOriginal {
    dir: OwnedFd,
    name: EntryName,
    stat: OriginalStat,
    digest: OnceCell<Option<EntryDigest>>,
}

impl ComparedOriginal {
    fn open(originals: &OwnedFd, path: &VolumePath) -> Option<Self> {
        let (dir, name) = open_parent(originals, path).ok()?;
        Some(Self {
            stat: OriginalStat::read(&dir, name.as_bytes()).ok()?,
            dir,
            name,
            digest: OnceCell::new(),
        })
    }

    fn is_directory(&self) -> bool {
        self.stat.kind() == FileType::Directory
    }
}

impl OriginalsJudge<'_> {
    fn current_entries(&self, path: &VolumePath) -> CommandResult<Vec<VisibleEntry>> {
        Ok(entries_at(self.now, path).map_err(VolumeError::from)?)
    }

    /// Returns false also if one of the two cannot be read.
    fn has_content(&self, original: &ComparedOriginal, content: TypedBlob) -> bool {
        let (kind, blob) = content;
        if original.is_directory() || kind == FileKind::Dir {
            return original.is_directory() && kind == FileKind::Dir;
        }
        let large = &self.volume.large;
        let len = match kind {
            FileKind::File => self.volume.repo.size(&blob).ok(),
            FileKind::Large => large.manifest_head(&blob).ok().map(|head| head.len),
            _ => None,
        };
        if len.is_some_and(|len| len != original.stat.0.stx_size) {
            return false;
        }

        let purged = || Some(EntryDigest::of_file(self.purged.get(&blob)?));
        let theirs = digest_of(&self.snapshot, content).ok().or_else(purged);
        let read = || EntryDigest::read(&original.dir, &original.name, &original.stat).ok();
        theirs.is_some() && theirs == *original.digest.get_or_init(read)
    }

    /// Returns whether the original at `path` equals the folder's file, or one of its conflict copies.
    fn is_current(&self, path: &VolumePath, original: &ComparedOriginal) -> CommandResult<bool> {
        let mut entries = self.current_entries(path)?.into_iter();
        Ok(entries.any(|entry| self.has_content(original, entry.content())))
    }

    /// Judges each original by itself.
    fn list_outlived(&self, former: &FormerPaths) -> CommandResult<OutdatedPaths> {
        let mut outdated = OutdatedPaths::new();
        for (path, versions) in &former.versions {
            let Some(original) = ComparedOriginal::open(self.originals, path) else {
                continue;
            };
            // The entries of a directory decide about it, if it has any.
            let has_entries = original.is_directory()
                && open_below(self.originals, path)
                    .and_then(|dir| list_names(dir, path))
                    .is_ok_and(|names| !names.is_empty());
            let written_ms = if has_entries {
                i64::MIN
            } else {
                original.stat.modified_ms()
            };
            let has_content = |content| self.has_content(&original, content);
            let Some(version) = find_outlived(versions.values(), written_ms, has_content) else {
                continue;
            };
            if self.is_current(path, &original)? {
                continue;
            }

            let record = self.now.state.record(self.now.src, version.file);
            let record = record.map_err(VolumeError::from)?;
            let fate = if !self.current_entries(path)?.is_empty() {
                OriginalFate::Replaced
            } else if record.is_some_and(|record| record.is_visible()) {
                OriginalFate::Moved
            } else {
                OriginalFate::Deleted
            };
            let known = KnownOriginal {
                marker: original.stat.change_marker(),
                fate,
                former: Some(version.content),
            };
            outdated.insert(path.clone(), known);
        }
        Ok(outdated)
    }

    /// Lists the originals below a directory. An entry that cannot be read counts as a file.
    fn list_files(&self, dir: &VolumePath) -> Vec<VolumePath> {
        let mut files = Vec::new();
        if let Ok(opened) = open_below(self.originals, dir) {
            visit_files(&opened, dir, &mut |path, _| files.push(path));
        }
        files
    }

    /// Lists the members of each store and database that has an outdated member.
    fn list_stores(
        &self,
        outdated: &OutdatedPaths,
        mut stores: BTreeMap<VolumePath, StorePlace>,
    ) -> CommandResult<Vec<Vec<VolumePath>>> {
        let mut finder = StoreFinder::new(self.now);
        let mut groups = BTreeSet::new();
        for path in outdated.keys() {
            let store = finder.store_of(path).map_err(VolumeError::from)?;
            stores.extend(store.map(|store| (store.path.clone(), store)));

            let Some((dir, name)) = path.split_last() else {
                continue;
            };
            let database = database_name(&name).unwrap_or(name);
            let names = sidecar_names(&database).chain([database.clone()]);
            let mut members = Vec::from_iter(names.map(|name| dir.join(&name)));
            members.retain(|member| ComparedOriginal::open(self.originals, member).is_some());
            if members.len() > 1 {
                groups.insert(members);
            }
        }

        for store in stores.values() {
            let mut members = self.list_files(&store.directory());
            members.retain(|member| store.part_of(member).is_some());
            groups.insert(members);
        }
        groups.retain(|members| members.iter().any(|member| outdated.contains_key(member)));
        Ok(Vec::from_iter(groups))
    }

    /// Lists the git directories that have an outdated original.
    fn list_git_directories(&self, outdated: &OutdatedPaths) -> BTreeSet<VolumePath> {
        let mut dirs = BTreeSet::new();
        for path in outdated.keys() {
            let names = path.names();
            dirs.extend((0..names.len()).map(|depth| VolumePath::from_names(&names[..depth])));
        }
        dirs.retain(|dir| open_below(self.originals, dir).is_ok_and(|dir| is_git_directory(&dir)));
        dirs
    }

    /// Returns the `members` that are not outdated, or `None` unless each of them equals the folder's file.
    fn find_equal_rest(
        &self,
        members: &[VolumePath],
        outdated: &OutdatedPaths,
    ) -> CommandResult<Option<OutdatedPaths>> {
        let mut rest = OutdatedPaths::new();
        for path in members.iter().filter(|path| !outdated.contains_key(path)) {
            let marker = match ComparedOriginal::open(self.originals, path) {
                Some(original) if self.is_current(path, &original)? => {
                    original.stat.change_marker()
                }
                _ => return Ok(None),
            };
            let known = KnownOriginal {
                marker,
                fate: OriginalFate::Equal,
                former: None,
            };
            rest.insert(path.clone(), known);
        }
        Ok(Some(rest))
    }

    fn judge(&self, former: FormerPaths) -> CommandResult<OutdatedPaths> {
        let outlived = self.list_outlived(&former)?;
        let mut outdated = outlived.clone();
        let mut needed = HashSet::new();
        for members in self.list_stores(&outlived, former.stores)? {
            match self.find_equal_rest(&members, &outlived)? {
                // By themselves, the unchanged members would look like another state of the store.
                Some(rest) => outdated.extend(rest),
                None => needed.extend(members),
            }
        }
        outdated.retain(|path, _| !needed.contains(path));

        for git_dir in self.list_git_directories(&outlived) {
            // Two repositories at one path are combined, and the original's refs need all their objects.
            let is_shared = git_dir.is_root() || !self.current_entries(&git_dir)?.is_empty();
            if !is_shared
                && self
                    .find_equal_rest(&self.list_files(&git_dir), &outlived)?
                    .is_some()
            {
                continue;
            }
            // A repository that returns brings its working tree.
            let whole = match git_dir.split_last() {
                Some((tree, name)) if !is_shared && name.as_bytes() == GIT_DIRECTORY => tree,
                _ => git_dir.clone(),
            };
            // The repository works without a purged file of its working tree, which must not reach the cell again.
            outdated.retain(|path, known| {
                !path.starts_with(&whole) || !path.starts_with(&git_dir) && self.is_purged(known)
            });
        }
        Ok(outdated)
    }

    fn is_purged(&self, known: &KnownOriginal) -> bool {
        known.former.is_some_and(|(kind, blob)| {
            kind.has_bytes()
                && matches!(
                    self.volume.check_readable(kind, blob),
                    Err(VolumeError::Purged)
                )
        })
    }
}

impl AdoptionService {
    /// Serves [`super::commands::OutdatedCommand`].
    pub(super) async fn list_outdated(
        self: Arc<Self>,
        place: OriginalsPlace,
    ) -> CommandResult<Vec<OutdatedOriginal>> {
        let volume = self.volume_of(&place.folder)?;
        let judge = self.blocking_with(&volume, move |this, volume| {
            let originals = open_callers_directory(place.pid, place.descriptor)?;
            let judge = || this.judge_originals(volume, &originals);
            let outdated = volume.repo.read_across_prunes(judge)?;
            this.find_other_copies(volume, outdated)
        });
        let mut outdated = judge.await?;

        let absent: HashSet<Oid> = outdated.iter().filter_map(|(_, head)| *head).collect();
        if !absent.is_empty() {
            let members = self.members.connected();
            let inquiry = self.promises.find_obtainable(&volume, &absent, &members);
            let obtainable = inquiry.await;
            for (original, head) in &mut outdated {
                if head.is_some_and(|head| !obtainable.contains(&head)) {
                    original.other_copy = OtherCopy::Unreachable;
                }
            }
        }
        Ok(outdated.into_iter().map(|(original, _)| original).collect())
    }

    fn judge_originals(
        &self,
        volume: &Arc<Volume>,
        originals: &OwnedFd,
    ) -> CommandResult<OutdatedPaths> {
        let view = volume.settled_view(VolumePath::ROOT);
        let adopted = AdoptedFacts::read(&AdoptedFacts::path_in(volume.dir()))?;
        let is_wanted = |path: &VolumePath| {
            ComparedOriginal::open(originals, path)
                .is_some_and(|original| !adopted.has(path, AdoptionFact::Unchanged(&original.stat)))
        };
        let former = FormerPaths::collect(volume, &view, &is_wanted)?;

        let mut purged = HashMap::new();
        for (sha256, blobs) in &volume.remover.removals()?.by_sha256 {
            purged.extend(blobs.iter().map(|blob| (*blob, *sha256)));
        }
        let history = self.volumes.history(volume);
        let judge = OriginalsJudge {
            volume,
            originals,
            now: context_of(volume, &view),
            snapshot: history.current_snapshot(&history_tip(&view)),
            purged,
        };
        judge.judge(former)
    }

    /// Says where the cell has the content of each original. Adds the manifest head if only other nodes can have it.
    fn find_other_copies(
        &self,
        volume: &Arc<Volume>,
        outdated: OutdatedPaths,
    ) -> CommandResult<Vec<(OutdatedOriginal, Option<Oid>)>> {
        let large = &volume.large;
        let mut contents = outdated.values().filter_map(|known| known.former);
        let has_policy = contents.any(|(kind, _)| kind == FileKind::Large)
            && self.surveyor.refresh_expired(volume)?;

        let mut found = Vec::new();
        for (path, known) in outdated {
            let mut other_copy = OtherCopy::Kept;
            let mut absent = None;
            if let Some((kind, blob)) = known.former.filter(|(kind, _)| kind.has_bytes()) {
                match volume.check_readable(kind, blob) {
                    Err(VolumeError::Purged) => other_copy = OtherCopy::Purged,
                    Err(VolumeError::Expired) => other_copy = OtherCopy::Expired,
                    Err(error) => return Err(error.into()),
                    Ok(()) if kind == FileKind::Large => {
                        if has_policy && !large.with_file_list(|list| list.has(&blob))? {
                            other_copy = OtherCopy::Expiring;
                        }
                        absent = (!large.is_complete(&blob)?).then_some(blob);
                    }
                    Ok(()) => {}
                }
            }
            let original = OutdatedOriginal {
                path,
                marker: known.marker,
                fate: known.fate,
                other_copy,
            };
            found.push((original, absent));
        }
        Ok(found)
    }
}

#[cfg(test)]
mod tests {
    use cellfs_base::id::FileId;

    use super::*;

    #[test]
    fn only_a_version_with_the_same_content_that_ended_later_outlives_an_original() {
        let content = |byte: u8| (FileKind::File, Oid::from([byte; 20]));
        let versions = [(1, 100), (2, 200), (1, 300)].map(|(byte, ended_ms)| FormerVersion {
            file: FileId::ROOT,
            content: content(byte),
            ended_ms,
        });
        for (byte, written_ms, ended_ms) in [
            (1, -5, Some(100)),
            (1, 150, Some(300)),
            (1, 300, None),
            (2, 199, Some(200)),
            (2, 250, None),
            (3, 0, None),
        ] {
            let found = find_outlived(&versions, written_ms, |other| other == content(byte));
            assert_eq!(found.map(|version| version.ended_ms), ended_ms);
        }
    }
}

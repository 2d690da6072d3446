//! Keeps the pack count low, because commits add packs and a lookup may search every pack. Also turns
//! the versions of a file or directory that changes often into deltas.
//!
//! git searches for deltas during a repack, at the lowest priority, and only among versions (`super::object_list`). For
//! multi-MiB files under constant modification, new packs arrive faster than the search proceeds. If the backlog grows
//! too large, the merge restarts without the search among large objects, leaving those deltas to a later repack.

mod choice;

use std::collections::{BTreeSet, HashSet};
use std::ffi::OsString;
use std::fs;
use std::io::{self, Seek};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::time::Duration;

use cellfs_base::disk_reserve::HELD_BYTES;
use cellfs_base::disk_space;
use cellfs_base::git_program::require_git;
use cellfs_base::id::Oid;
use cellfs_base::io_error::ignore_not_found;
use cellfs_base::sync::lock;
use rustix::process::{Pid, setpriority_process};

use self::choice::{MergeablePack, choose_geometric, count_fitting, list_mergeable};
use super::gc::{install_packs, pack_objects};
use super::object_list::{ATTRIBUTES, write_object_list};
use super::objects::ObjectStore;
use super::pack::PackWriter;
use super::repair::{is_damaged, is_intact_index};
use super::repo::BareRepo;
use super::tether::TetheredGroup;

/// A higher pack count disables the delta search.
const DELTA_SEARCH_PACKS_MAX: usize = if cfg!(test) { 100 } else { 1000 };
/// A higher pack count makes the repack run at normal priority.
const LOW_PRIORITY_PACKS_MAX: usize = 3000;
/// Interval for checking the pack count during a repack.
const POLL_INTERVAL: Duration = Duration::from_millis(if cfg!(test) { 5 } else { 500 });

/// A pack with more objects is probably new content, for which there are no deltas to find.
const REWRITE_OBJECTS_MAX: usize = 32;
/// So many packs of single changes, with so many bytes, trigger a repack.
const REWRITE_PACKS_MIN: u32 = 8;
const REWRITE_BYTES_MIN: u64 = 8 << 20;

/// A volume at rest repacks for so many bytes in packs of many commits.
const UNSEARCHED_BYTES_MIN: u64 = 2 << 20;

/// The journal's objects go into packs below this size.
const SMALL_PACK_BYTES: u64 = 8 << 20;
/// Without git, small packs are merged once there are so many of them.
const SMALL_PACKS_MIN: usize = 32;

/// Counts the packs of single changes since the last repack. Each has whole versions of what changed.
#[derive(Debug, Default)]
pub(super) struct RewriteCount {
    packs: u32,
    bytes: u64,
}

impl RewriteCount {
    pub(super) fn count_pack(&mut self, objects: usize, bytes: u64) {
        if objects <= REWRITE_OBJECTS_MAX {
            self.packs = self.packs.saturating_add(1);
            self.bytes += bytes;
        }
    }
}

/// Returns whether a repack is likely to save much space.
#[must_use]
pub fn has_many_rewrites(repo: &BareRepo) -> bool {
    let count = lock(&repo.rewrites);
    count.packs >= REWRITE_PACKS_MIN && count.bytes >= REWRITE_BYTES_MIN
}

/// Counts the packs of a repository that a repack may merge. Those that are large enough do not count.
///
/// # Errors
/// Fails on I/O errors.
pub fn count_packs(repo: &Path) -> io::Result<usize> {
    Ok(list_mergeable(repo)?.len())
}

pub(super) fn list_indexes(repo: &Path) -> io::Result<BTreeSet<PathBuf>> {
    list_indexes_in(&repo.join("objects/pack"))
}

fn list_indexes_in(dir: &Path) -> io::Result<BTreeSet<PathBuf>> {
    let mut out = BTreeSet::new();
    for e in fs::read_dir(dir)? {
        let p = e?.path();
        if p.extension().is_some_and(|x| x == "idx") {
            out.insert(p);
        }
    }
    Ok(out)
}

/// Merges small packs geometrically, leaving few packs without copying most of the data. Keeps
/// unreachable objects.
///
/// Safe against concurrent readers, writers and power loss. git does not fsync the directory, so
/// cellfs removes the old packs itself.
///
/// # Errors
/// Fails if git cannot start or reports an error.
pub fn repack(repo: &BareRepo) -> io::Result<()> {
    let _guard = repo.lock_packing();
    *lock(&repo.rewrites) = RewriteCount::default();
    if require_git().is_err() {
        return merge_small_packs(repo);
    }

    // Packs that arrive meanwhile wait for the next repack, so that this one ends.
    let mut packs = list_mergeable(repo.path())?;
    search_new_packs(repo, &mut packs)?;
    loop {
        packs.sort();
        let count = choose_geometric(&packs, measure_room(repo));
        if count < 2 {
            return Ok(());
        }
        let old = Vec::from_iter(packs.drain(..count));
        packs.extend(merge_despite_backlog(repo, &old)?);
    }
}

/// Returns the bytes that a merge may write. The other half of the free space is for the writes that arrive meanwhile.
fn measure_room(repo: &BareRepo) -> u64 {
    disk_space::measure_usable(repo.path()).saturating_sub(HELD_BYTES) / 2
}

/// Returns whether a small pack has many objects, and git has not written it. Only git writes a reverse index.
fn is_unsearched(pack: &MergeablePack) -> bool {
    pack.bytes < SMALL_PACK_BYTES
        && pack.objects > REWRITE_OBJECTS_MAX as u64
        && !pack.index.with_extension("rev").exists()
}

/// Returns whether a repack would probably save much space in packs of many commits.
#[must_use]
pub fn has_many_unsearched_packs(repo: &BareRepo) -> bool {
    let mut packs = list_mergeable(repo.path()).unwrap_or_default();
    packs.retain(is_unsearched);
    packs.len() > 1 && packs.iter().map(|pack| pack.bytes).sum::<u64>() >= UNSEARCHED_BYTES_MIN
}

/// Replaces the unsearched ones among `packs` by merged packs. In any other merge, git takes the objects of one pack for
/// compared already, and so would find only a part of the deltas.
fn search_new_packs(repo: &BareRepo, packs: &mut Vec<MergeablePack>) -> io::Result<()> {
    let mut new = Vec::from_iter(packs.extract_if(.., |pack| is_unsearched(pack)));
    // The versions of a file are most alike in packs that follow each other.
    new.sort_by_key(|pack| pack.modified);
    loop {
        let count = count_fitting(&new, measure_room(repo));
        if count < 2 {
            break;
        }
        let Some(merged) = merge_packs(repo, &new[..count], DeltaSearch::Afresh)? else {
            break;
        };
        new.drain(..count);
        packs.extend(merged);
    }
    packs.append(&mut new);
    Ok(())
}

/// Merges packs with as much search as the backlog of other packs allows. Returns the result if it may be merged again.
fn merge_despite_backlog(repo: &BareRepo, old: &[MergeablePack]) -> io::Result<Vec<MergeablePack>> {
    if let Some(merged) = merge_packs(repo, old, DeltaSearch::AcrossPacks)? {
        return Ok(merged);
    }
    Ok(merge_packs(repo, old, DeltaSearch::SmallObjectsOnly)?.unwrap_or_default())
}

/// Replaces the small packs by one, without git and without deltas. A repository cannot open more
/// than a few thousand packs.
fn merge_small_packs(repo: &BareRepo) -> io::Result<()> {
    let mut small = list_indexes(repo.path())?;
    small.retain(|index| {
        let pack = fs::metadata(index.with_extension("pack"));
        pack.is_ok_and(|metadata| metadata.len() < SMALL_PACK_BYTES)
            && !index.with_extension("keep").exists()
    });
    if small.len() < SMALL_PACKS_MIN {
        return Ok(());
    }

    let mut ids = BTreeSet::new();
    for index in &small {
        ids.extend(list_ids(&open_index(index)?));
    }
    let count = u32::try_from(ids.len()).map_err(io::Error::other)?;
    let mut writer = PackWriter::create(&repo.incoming_dir(), count)?;
    for id in ids {
        let object = repo.find(&id).map_err(io::Error::other)?;
        let object =
            object.ok_or_else(|| io::Error::other(format!("object {id} is unreadable")))?;
        if writer.add(object.kind, &object.data)? != id {
            return Err(io::Error::other(format!("object {id} is damaged")));
        }
    }

    let before = list_indexes(repo.path())?;
    writer.finish()?.install(&repo.pack_dir())?;
    // A merged pack that equals one of the small ones has that pack's name, and is not new.
    let new = list_indexes(repo.path())?
        .difference(&before)
        .cloned()
        .collect();
    let old = redundant_packs(small, &new)?;
    repo.replace_packs(|| old.iter().try_for_each(|p| remove(p)))
}

/// Gives a git that has started the lowest CPU priority.
///
/// No thread of the node gets that priority. A busy machine pauses such a thread for seconds, and with it the locks that
/// it holds, the start of its children, and the release of a killed node's sockets.
fn lower_priority(git: &Child) {
    if let Err(e) = setpriority_process(Some(Pid::from_child(git)), 19) {
        tracing::debug!(error = %e, "cannot lower the priority; repacking at normal priority");
    }
}

/// Builds a single-threaded git command ignoring system and user configuration.
pub(super) fn git(repo: &Path) -> Command {
    let mut c = Command::new(cellfs_base::git_program::git_program());
    c.env_clear()
        .env("PATH", std::env::var_os("PATH").unwrap_or_default())
        .env("GIT_CONFIG_NOSYSTEM", "1")
        .env("GIT_CONFIG_GLOBAL", "/dev/null")
        .arg("--git-dir")
        .arg(repo)
        .args(["-c", "core.fsync=all", "-c", "pack.threads=1"])
        .args(["-c", "pack.writeReverseIndex=true"])
        .stdin(Stdio::null());
    c
}

/// Runs git and returns stdout.
pub(super) fn run(command: &mut Command) -> io::Result<String> {
    require_git()?;
    stdout_or_error(command.output()?)
}

/// Like [`run`], at the lowest CPU priority.
pub(super) fn run_at_low_priority(command: &mut Command) -> io::Result<String> {
    require_git()?;
    let git = command
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()?;
    lower_priority(&git);
    stdout_or_error(git.wait_with_output()?)
}

pub(super) fn stdout_or_error(out: Output) -> io::Result<String> {
    if out.status.success() {
        return Ok(String::from_utf8_lossy(&out.stdout).into_owned());
    }
    let said = String::from_utf8_lossy(&out.stderr).trim().to_owned();
    Err(io::Error::other(format!("git: {said}")))
}

/// Runs git while `should_continue` returns true. Otherwise terminates git, removes its temporary files from `repo`,
/// and returns `None`.
fn run_while(
    git: &mut Command,
    repo: &Path,
    should_continue: impl Fn() -> bool,
) -> io::Result<Option<Output>> {
    let group = TetheredGroup::start()?;
    let mut child = group.spawn(git.stdout(Stdio::piped()).stderr(Stdio::piped()))?;
    if count_packs(repo).is_ok_and(|count| count <= LOW_PRIORITY_PACKS_MAX) {
        lower_priority(&child);
    }
    while child.try_wait()?.is_none() {
        if !should_continue() {
            drop(group);
            child.wait()?;
            discard_partial_packs(repo);
            return Ok(None);
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    child.wait_with_output().map(Some)
}

/// Removes what a failed `pack-objects` has written. On a full disk, that is all the free space.
pub(super) fn discard_partial_packs(path: &Path) {
    let entries = fs::read_dir(path.join("objects/pack"));
    for entry in entries.into_iter().flatten().flatten() {
        if entry.file_name().to_string_lossy().starts_with("tmp_") {
            // The next start removes what stays.
            let _ = fs::remove_file(entry.path());
        }
    }
}

/// How hard git searches for deltas while it merges packs.
#[derive(Clone, Copy, PartialEq, Eq)]
enum DeltaSearch {
    /// git also compares the objects of one pack, and replaces existing deltas.
    Afresh,
    AcrossPacks,
    SmallObjectsOnly,
}

/// Durably replaces packs by one. Returns that pack if it may be merged again, or `None` if the search was abandoned.
fn merge_packs(
    repo: &BareRepo,
    packs: &[MergeablePack],
    search: DeltaSearch,
) -> io::Result<Option<Vec<MergeablePack>>> {
    let should_continue = || {
        search == DeltaSearch::SmallObjectsOnly
            || count_packs(repo.path()).map_or(true, |count| count <= DELTA_SEARCH_PACKS_MAX)
    };
    if !should_continue() {
        return Ok(None);
    }

    // A damaged pack stays for the scrub, and must not keep the others from being merged.
    let mut old = BTreeSet::new();
    for pack in packs {
        if pack.index.exists() && !is_damaged(&pack.index, &mut |_| ())? {
            old.insert(pack.index.clone());
        }
    }
    if old.len() < 2 {
        return Ok(Some(Vec::new()));
    }

    let scratch = tempfile::tempdir_in(repo.incoming_dir())?;
    let list = scratch.path().join("objects");
    write_object_list(&old, &mut io::BufWriter::new(fs::File::create(&list)?))?;
    let attributes = std::path::absolute(scratch.path().join("attributes"))?;
    fs::write(&attributes, ATTRIBUTES)?;

    let mut attributes_setting = OsString::from("core.attributesFile=");
    attributes_setting.push(attributes);
    let mut settings = vec![attributes_setting];
    let mut options = Vec::new();
    match search {
        DeltaSearch::Afresh => options.push("--no-reuse-delta"),
        DeltaSearch::AcrossPacks => {}
        DeltaSearch::SmallObjectsOnly => settings.push("core.bigFileThreshold=64k".into()),
    }
    let mut git = pack_objects(repo, scratch.path(), &settings, &options);
    git.stdin(fs::File::open(list)?);
    let Some(output) = run_while(&mut git, repo.path(), should_continue)? else {
        return Ok(None);
    };

    let new = install_packs(repo, scratch.path(), stdout_or_error(output))?;
    let redundant = redundant_packs(&old - &new, &new)?;
    repo.replace_packs(|| redundant.iter().try_for_each(|index| remove(index)))?;
    Ok(Some(
        new.into_iter().filter_map(MergeablePack::at).collect(),
    ))
}

/// Returns the `old` packs fully contained in the `new` packs and not protected by a `.keep` file.
pub(super) fn redundant_packs(
    old: BTreeSet<PathBuf>,
    new: &BTreeSet<PathBuf>,
) -> io::Result<Vec<PathBuf>> {
    let larger = new.iter().map(|path| open_index(path));
    let larger = larger.collect::<io::Result<Vec<_>>>()?;
    let mut out = Vec::new();
    for p in old {
        // git copies the ids from an index unchecked, so only the old pack can still give the right ones.
        if !p.with_extension("keep").exists()
            && is_within(&open_index(&p)?, &larger)
            && is_intact_index(&p)
        {
            out.push(p);
        }
    }
    Ok(out)
}

/// Returns those of `ids` that a pack in `dir` has.
///
/// # Errors
/// Fails if an index cannot be read.
pub fn find_in_packs(dir: &Path, ids: &HashSet<Oid>) -> io::Result<Vec<Oid>> {
    let mut found = Vec::new();
    if ids.is_empty() || !dir.exists() {
        return Ok(found);
    }
    for path in list_indexes_in(dir)? {
        let index = open_index(&path)?;
        found.extend(ids.iter().filter(|id| index.lookup(id).is_some()));
    }
    Ok(found)
}

/// Returns an object of the packs in `dir` that is longer than `len_max`, with its length. An object counts even if
/// nothing refers to it, because it can be the base of a delta.
///
/// # Errors
/// Fails if a pack cannot be read.
pub fn find_longer_in_packs(dir: &Path, len_max: u64) -> io::Result<Option<(Oid, u64)>> {
    if !dir.exists() {
        return Ok(None);
    }
    for path in list_indexes_in(dir)? {
        let entries = list_by_offset(&open_index(&path)?)?;
        let mut pack =
            io::BufReader::with_capacity(1 << 10, fs::File::open(path.with_extension("pack"))?);
        for (at, id) in entries {
            pack.seek(io::SeekFrom::Start(at))?;
            let len = super::object_files::measure_entry(&mut pack, at)?;
            if len > len_max {
                return Ok(Some((id, len)));
            }
        }
    }
    Ok(None)
}

/// Removes a pack, index first, because readers find packs through the index.
pub(super) fn remove(index: &Path) -> io::Result<()> {
    for ext in ["idx", "rev", "pack"] {
        ignore_not_found(fs::remove_file(index.with_extension(ext)))?;
    }
    Ok(())
}

type GitPackIndex = gix_pack::index::File<gix_pack::MMap>;

pub(super) fn open_index(path: &Path) -> io::Result<GitPackIndex> {
    GitPackIndex::at(path, gix_hash::Kind::Sha1).map_err(io::Error::other)
}

/// Returns the ids in an index, in their order.
pub(super) fn list_ids(index: &GitPackIndex) -> impl Iterator<Item = Oid> {
    (0..index.num_objects()).map(|row| index.oid_at_index(row).to_owned())
}

/// Returns the offset and the id of each object, in the order of the pack.
pub(super) fn list_by_offset(index: &GitPackIndex) -> io::Result<Vec<(u64, Oid)>> {
    let mut entries = index
        .iter()
        .map(|entry| entry.map(|entry| (entry.pack_offset, entry.oid)))
        .collect::<Result<Vec<_>, _>>()
        .map_err(io::Error::other)?;
    entries.sort_unstable();
    Ok(entries)
}

fn is_within(old: &GitPackIndex, new: &[GitPackIndex]) -> bool {
    list_ids(old).all(|id| new.iter().any(|n| n.lookup(id).is_some()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::git::objects::{ObjectKind, ObjectStore};

    #[test]
    fn git_searches_only_among_the_versions_of_a_path() {
        let dir = tempfile::tempdir().unwrap();
        let repo = BareRepo::create(&dir.path().join("r")).unwrap();
        let object = |kind, data: Vec<u8>| {
            let id = crate::git::objects::id_of(kind, &data);
            (id, crate::git::objects::GitObject::new(kind, data))
        };
        // All files are alike, so any search would find deltas.
        let mut is_version = std::collections::HashMap::new();
        for number in 0..6 {
            let mut objects = Vec::new();
            let mut tree = Vec::new();
            for name in ["edited".to_owned(), format!("new {number}")] {
                let data = [&testkit::noise(1, 20_000), name.as_bytes(), &[number]].concat();
                let blob = object(ObjectKind::Blob, data);
                tree.extend([b"100644 ", name.as_bytes(), b"\0", blob.0.as_slice()].concat());
                is_version.insert(blob.0, name == "edited");
                objects.push(blob);
            }
            objects.push(object(ObjectKind::Tree, tree));
            repo.flush(objects).unwrap();
        }

        repack(&repo).unwrap();
        let [index] = &Vec::from_iter(list_indexes(repo.path()).unwrap())[..] else {
            panic!("the packs are not merged");
        };
        let bundle = gix_pack::Bundle::at(index, gix_hash::Kind::Sha1).unwrap();
        let mut deltas = Vec::new();
        for entry in bundle.index.iter().map(Result::unwrap) {
            if bundle
                .pack
                .entry(entry.pack_offset)
                .unwrap()
                .header
                .is_delta()
            {
                deltas.extend(is_version.get(&entry.oid).copied());
            }
        }
        assert_eq!(deltas, [true; 5]);
    }

    #[test]
    fn a_damaged_pack_stays_and_the_others_are_merged() {
        let dir = tempfile::tempdir().unwrap();
        let repo = BareRepo::create(&dir.path().join("r")).unwrap();
        for number in 0..6 {
            repo.put(ObjectKind::Blob, vec![number; 50]).unwrap();
        }
        let index = list_indexes(repo.path()).unwrap().pop_first().unwrap();
        let pack = index.with_extension("pack");
        let mut bytes = fs::read(&pack).unwrap();
        bytes[30] ^= 1;
        fs::remove_file(&pack).unwrap();
        fs::write(&pack, bytes).unwrap();

        repack(&repo).unwrap();
        assert!(index.exists());
        assert_eq!(count_packs(repo.path()).unwrap(), 2);
    }

    #[test]
    fn versions_of_a_growing_file_become_deltas_long_before_packs_are_many() {
        let dir = tempfile::tempdir().unwrap();
        let repo = BareRepo::create(&dir.path().join("r")).unwrap();
        let mut log = vec![0; 1 << 20];
        blake3::Hasher::new().finalize_xof().fill(&mut log);
        for version in 0..8 {
            assert!(!has_many_rewrites(&repo));
            log.push(version);
            let kind = ObjectKind::Blob;
            let data = std::sync::Arc::new(log.clone());
            let id = crate::git::objects::id_of(kind, &data);
            repo.flush(vec![(id, crate::git::objects::GitObject { kind, data })])
                .unwrap();
        }
        assert!(has_many_rewrites(&repo));
        repack(&repo).unwrap();
        let files = fs::read_dir(repo.pack_dir()).unwrap();
        let bytes: u64 = files
            .map(|entry| entry.unwrap().metadata().unwrap().len())
            .sum();
        assert!(bytes < 2 << 20 && !has_many_rewrites(&repo), "{bytes}");
    }

    #[test]
    fn versions_in_one_pack_become_deltas_of_each_other() {
        let dir = tempfile::tempdir().unwrap();
        let repo = BareRepo::create(&dir.path().join("r")).unwrap();
        for file in 0..4 {
            let mut text = vec![0; 16 << 10];
            blake3::Hasher::new()
                .update(&[file])
                .finalize_xof()
                .fill(&mut text);
            let version = |number| {
                text.push(number);
                let kind = ObjectKind::Blob;
                let data = std::sync::Arc::new(text.clone());
                let id = crate::git::objects::id_of(kind, &data);
                (id, crate::git::objects::GitObject { kind, data })
            };
            repo.flush(Vec::from_iter((0..50).map(version))).unwrap();
        }
        assert!(has_many_unsearched_packs(&repo));
        repack(&repo).unwrap();
        let size = crate::git::gc::size(repo.path()).unwrap();
        assert!(size.objects == 200 && size.bytes < 200 << 10, "{size:?}");
        assert!(!has_many_unsearched_packs(&repo));
    }

    #[test]
    fn repack_reduces_pack_count_and_keeps_objects_readable() {
        check_merge(repack);
    }

    #[test]
    fn small_packs_are_merged_without_git() {
        check_merge(merge_small_packs);
    }

    fn check_merge(merge: fn(&BareRepo) -> io::Result<()>) {
        let dir = tempfile::tempdir().unwrap();
        let repo = BareRepo::create(&dir.path().join("r")).unwrap();
        let ids: Vec<_> = (0..60u32)
            .map(|n| {
                repo.put(ObjectKind::Blob, n.to_le_bytes().to_vec())
                    .unwrap()
            })
            .collect();
        assert_eq!(count_packs(repo.path()).unwrap(), 60);
        merge(&repo).unwrap();
        run(git(repo.path()).args(["fsck", "--strict", "--no-dangling"])).unwrap();
        assert!(count_packs(repo.path()).unwrap() < 5);
        let fresh = BareRepo::open(repo.path()).unwrap();
        for (n, id) in (0..60u32).zip(&ids) {
            for r in [&repo, &fresh] {
                let got = r.get(id, ObjectKind::Blob).unwrap();
                assert_eq!(got.as_slice(), n.to_le_bytes());
            }
        }
    }

    #[test]
    fn repack_finishes_under_a_stream_of_similar_blobs() {
        let dir = tempfile::tempdir().unwrap();
        let repo = BareRepo::create(&dir.path().join("r")).unwrap();
        // The delta search takes git about 100 ms per blob.
        let mut bytes: Vec<u8> = (0..1_500_000_u32)
            .map(|n| (n.wrapping_mul(n) >> 7).to_le_bytes()[0])
            .collect();
        let mut ids = Vec::new();
        let mut put = |n: usize| {
            bytes[n * 1_000] ^= 255;
            ids.push((
                repo.put(ObjectKind::Blob, bytes.clone()).unwrap(),
                bytes[n * 1_000],
            ));
        };
        (0..=DELTA_SEARCH_PACKS_MAX).for_each(&mut put);
        let packs = list_mergeable(repo.path()).unwrap();
        let late = merge_packs(&repo, &packs, DeltaSearch::AcrossPacks).unwrap();
        assert_eq!(late, None, "there are too many to look for deltas");
        std::thread::scope(|s| {
            let rolled = s.spawn(|| repack(&repo));
            (DELTA_SEARCH_PACKS_MAX + 1..DELTA_SEARCH_PACKS_MAX + 20).for_each(&mut put);
            rolled.join().unwrap().unwrap();
        });
        assert!(count_packs(repo.path()).unwrap() < 30);
        let left: Vec<_> = fs::read_dir(repo.path().join("objects/pack"))
            .unwrap()
            .collect();
        let names = left
            .into_iter()
            .map(|e| e.unwrap().file_name().into_string().unwrap());
        assert!(names.into_iter().all(|n| !n.contains("tmp")));
        let fresh = BareRepo::open(repo.path()).unwrap();
        for (n, (id, byte)) in ids.iter().enumerate() {
            assert_eq!(fresh.get(id, ObjectKind::Blob).unwrap()[n * 1_000], *byte);
        }
    }

    #[test]
    fn objects_are_never_missing_while_packs_are_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let repo = BareRepo::create(&dir.path().join("r")).unwrap();
        // Too large for the object cache, so every read goes to the packs.
        let bytes = |n: u8| vec![n; 70_000];
        let put = |n| repo.put(ObjectKind::Blob, bytes(n)).unwrap();
        let ids: Vec<_> = (0..20).map(put).collect();
        // After the refresh no pack is open, and gix knows only the small packs.
        repo.refresh();
        let old = list_indexes(repo.path()).unwrap();
        run(git(repo.path()).args(["repack", "--geometric=2", "-q", "--no-write-bitmap-index"]))
            .unwrap();
        let new = &list_indexes(repo.path()).unwrap() - &old;
        let old = redundant_packs(old, &new).unwrap();
        assert!(old.len() > 10);
        let (go, gone) = std::sync::mpsc::channel();
        std::thread::scope(|s| {
            let ids = &ids;
            let repo = &repo;
            let reader = s.spawn(move || {
                gone.recv().unwrap();
                for (n, id) in (0..20).zip(ids) {
                    assert_eq!(repo.size(id).unwrap(), 70_000);
                    assert!(repo.has(id).unwrap());
                    assert_eq!(*repo.get(id, ObjectKind::Blob).unwrap(), bytes(n));
                }
            });
            repo.replace_packs(|| {
                old.iter().try_for_each(|p| remove(p))?;
                go.send(()).unwrap();
                std::thread::sleep(Duration::from_millis(100));
                Ok(())
            })
            .unwrap();
            reader.join().unwrap();
        });
    }
}

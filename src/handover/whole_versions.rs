//! Finds the `cellfs restore` that takes a file with lost content back to its last whole version.
//!
//! Invariant: a named revision has only content that a remaining member holds. A database, a store and a git
//! repository go back as a whole. Threads: a blocking thread of the runtime.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use cellfs_base::id::{FileId, NodeId, Oid};
use cellfs_base::name::EntryName;
use cellfs_base::path::VolumePath;
use cellfs_base::stamp::Stamp;
use cellfs_cell::inventory::InventoryItem;
use cellfs_cell::inventory::kinds::{ContentKind, CopyHolding};
use cellfs_commits::view::View;
use cellfs_control::failure::CommandResult;
use cellfs_model::merge::intent::IntentContext;
use cellfs_model::record::ancestry::{Ancestry, AncestryOrder};
use cellfs_model::record::model::FileKind;
use cellfs_model::record::{git_commit, git_tree};
use cellfs_past::VolumeHistory;
use cellfs_programs::groups::{FileGroup, GroupFinder};
use cellfs_programs::sqlite::sidecar_names;
use cellfs_programs::stores::finder::StoreFinder;
use cellfs_storage::git::objects::{ObjectKind, id_of};
use cellfs_volume::fs::history_tip;
use cellfs_volume::history::paths::ViewPathResolver;
use cellfs_volume::{Volume, VolumeResult};
use tokio::runtime::Handle;

use super::holdings::{self, HoldingCheck, HoldingFinder};
use super::wire::ContentName;

/// How many commits before the oldest lost write are searched. The last of them stands for all earlier ones.
const EARLIER_COMMITS_MAX: usize = 500;

/// What goes back in one `cellfs restore`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct RestoreUnit {
    /// The path in the command.
    path: VolumePath,
    /// The journal and the logs of a database, which the command restores too.
    logs: Vec<VolumePath>,
}

/// A record commit that has files.
struct PastCommit {
    id: Oid,
    stamp: Stamp,
    tree: Oid,
    parents: Vec<Oid>,
}

/// The path of a lost file, or of what the file belongs to, with the latest commit in which that path is whole.
pub(super) type WholeVersion = (VolumePath, Option<Oid>);

/// Searches one volume.
pub(super) struct WholeVersionSearch<'a> {
    pub(super) volume: &'a Arc<Volume>,
    pub(super) history: &'a VolumeHistory,
    pub(super) holdings: &'a Arc<HoldingFinder>,
    /// The other connected members that remain.
    pub(super) others: &'a [NodeId],
    /// Whether this node remains.
    pub(super) counts_own_copies: bool,
}

/// Groups lost files by what goes back together. Each unit comes with its earliest lost write.
fn list_units(
    volume: &Volume,
    view: &View,
    files: &[FileId],
) -> VolumeResult<BTreeMap<RestoreUnit, Stamp>> {
    let src = volume.source(view);
    let at = IntentContext {
        src,
        state: &view.state,
    };
    let mut groups = GroupFinder::new(at, &*volume.large);
    let mut stores = StoreFinder::new(at);
    let mut resolver = ViewPathResolver::new(&volume.store, view);
    let mut path_of = |id: FileId| -> VolumeResult<VolumePath> {
        let bytes = resolver.path(id)?.unwrap_or_default();
        Ok(VolumePath::new(&bytes)?)
    };

    let mut units: BTreeMap<RestoreUnit, Stamp> = BTreeMap::new();
    for id in files {
        let record = view.state.record(src, *id)?;
        let Some(version) = record.iter().flat_map(|record| &record.content).next() else {
            continue;
        };
        let mut path = path_of(*id)?;
        let mut logs = Vec::new();
        let member = groups.group_of(*id)?.filter(|member| member.is_essential);
        match member.map(|member| member.group) {
            Some(FileGroup {
                dir,
                database: Some(name),
            }) => {
                let dir = path_of(dir)?;
                path = dir.join(&name);
                logs.extend(sidecar_names(&name).map(|log| dir.join(&log)));
            }
            Some(repository) => {
                let mut names = path_of(repository.dir)?.names();
                // The index must match the working tree.
                names.pop_if(|name| name.as_bytes() == b".git");
                path = VolumePath::from_names(&names);
            }
            None if stores.needs_matching_files(*id)? => {
                if let Some(store) = stores.store_of(&path)? {
                    path = store.directory();
                }
            }
            None => {}
        }
        let earliest = units.entry(RestoreUnit { path, logs });
        let earliest = earliest.or_insert(version.stamp);
        *earliest = version.stamp.min(*earliest);
    }
    Ok(units)
}

/// Lists the commits of a view, latest first, until some time before `oldest`.
fn list_commits(view: &View, oldest: Stamp) -> VolumeResult<Vec<PastCommit>> {
    let objs = &*view.stage;
    let mut walk = Ancestry::new(objs, view.head_ids(), AncestryOrder::LatestFirst);
    let mut commits = Vec::new();
    let mut earlier_count = 0;
    while earlier_count < EARLIER_COMMITS_MAX
        && let Some(record) = walk.try_next()?
    {
        let stamp = record.head.stamp;
        earlier_count += usize::from(stamp < oldest);
        if let Some(content) = record.head.content {
            commits.push(PastCommit {
                id: record.id,
                stamp,
                tree: git_commit::read(objs, &content)?.tree,
                parents: record.frontier,
            });
        }
    }
    Ok(commits)
}

impl RestoreUnit {
    fn list_paths(&self) -> impl Iterator<Item = &VolumePath> {
        std::iter::once(&self.path).chain(&self.logs)
    }

    /// Returns the blob or the tree that each of the unit's paths has in a tree.
    fn read_state(&self, view: &View, tree: Oid) -> VolumeResult<Vec<Option<Oid>>> {
        let mut ids = Vec::new();
        for path in self.list_paths() {
            let names = path.names();
            let names = names.iter().map(EntryName::as_bytes);
            ids.push(git_tree::find_path(&*view.stage, tree, names)?.map(|(_, id)| id));
        }
        Ok(ids)
    }
}

impl WholeVersionSearch<'_> {
    /// Finds the last whole version of each of the lost files.
    pub(super) fn run(&self, files: &[FileId]) -> CommandResult<Vec<WholeVersion>> {
        let view = self.volume.view();
        let units = list_units(self.volume, &view, files)?;
        let Some(oldest) = units.values().min() else {
            return Ok(Vec::new());
        };
        let commits = list_commits(&view, *oldest)?;
        let trees = HashMap::from_iter(commits.iter().map(|commit| (commit.id, commit.tree)));

        let mut versions = Vec::new();
        for (unit, lost) in units {
            let mut found = None;
            for commit in commits.iter().filter(|commit| commit.stamp < lost) {
                if sets_version(&view, &unit, commit, &trees)?
                    && self.is_whole(&view, &unit, commit.id)?
                {
                    found = Some(commit.id);
                    break;
                }
            }
            versions.push((unit.path, found));
        }
        Ok(versions)
    }

    /// Returns whether the remaining members have all content of a unit at a commit.
    fn is_whole(&self, view: &View, unit: &RestoreUnit, commit: Oid) -> CommandResult<bool> {
        let past = self
            .history
            .snapshot_at(&history_tip(view), &commit.to_string())?;
        let mut entries = Vec::new();
        for path in unit.list_paths() {
            entries.extend(past.find(path)?);
        }

        let mut lacking = Vec::new();
        while let Some(entry) = entries.pop() {
            if let Some(dir) = &entry.dir {
                entries.extend(past.list(dir)?);
            } else if self.volume.check_readable(entry.kind, entry.blob).is_err() {
                return Ok(false);
            } else if entry.kind == FileKind::Large {
                let Ok(manifest) = self.volume.large.manifest_head(&entry.blob) else {
                    return Ok(false);
                };
                let kind = ContentKind::OldVersion;
                let item = InventoryItem::new(self.volume, kind, manifest.sha256, Some(entry.blob));
                let is_here = item.own_holding(self.volume) != CopyHolding::Incomplete;
                if !(is_here && self.counts_own_copies) {
                    lacking.push(ContentName::of(&item));
                }
            }
        }
        let asking =
            self.holdings
                .ask_members(self.volume, &lacking, HoldingCheck::LookUp, self.others);
        let answers = Handle::current().block_on(asking);
        Ok(answers.iter().all(holdings::is_held))
    }
}

/// Returns whether a commit gives a unit a version. A later commit that only carries a version along may not have seen a
/// better one. `trees` has the tree of each searched commit.
fn sets_version(
    view: &View,
    unit: &RestoreUnit,
    commit: &PastCommit,
    trees: &HashMap<Oid, Oid>,
) -> VolumeResult<bool> {
    let state = unit.read_state(view, commit.tree)?;
    // An empty file is usually the beginning of a write.
    if state[0].is_none_or(|id| id == id_of(ObjectKind::Blob, b"")) {
        return Ok(false);
    }
    for tree in commit.parents.iter().filter_map(|parent| trees.get(parent)) {
        if unit.read_state(view, *tree)? == state {
            return Ok(false);
        }
    }
    Ok(true)
}

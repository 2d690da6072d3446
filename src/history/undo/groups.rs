//! Lets a store, a SQLite database or a git repository go back whole, or not at all.
//!
//! Whole means that each of its files becomes what it was before the entry, also those that the entry has not touched.
//! Threads: any that may block, or the volume's.

use std::collections::{BTreeMap, HashMap};

use cellfs_base::id::FileId;
use cellfs_base::name::EntryName;
use cellfs_base::path::VolumePath;
use cellfs_commits::view::View;
use cellfs_model::merge::intent::IntentContext;
use cellfs_model::record::model::TypedBlob;
use cellfs_programs::groups::{FileGroup, GroupFinder};
use cellfs_programs::sqlite::database_name;
use cellfs_programs::stores::finder::{StoreFinder, StorePlace};
use cellfs_programs::stores::formats::{MemberPart, StoreFormat};
use cellfs_volume::{Volume, VolumeResult};

use super::plan::FileReversal;
use super::present::PresentFiles;
use crate::entries::changes::{AppearanceReader, FileAppearance, NameInDirectory, compare_views};
use crate::entries::reports::UndoObstacle;

/// Names a group in all states: a directory, or a file in it with its logs.
type UndoGroupKey = (FileId, Option<EntryName>);

/// How much a group depends on a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum GroupRole {
    /// The file must match all others of this role.
    Data,
    /// A file that git tracks. It goes back with its repository, and may have later edits.
    Tracked,
    /// A lock or a cache, which never keeps its group from going back.
    Uncounted,
}

struct UndoGroupMember {
    key: UndoGroupKey,
    role: GroupRole,
    /// The path of the group.
    path: VolumePath,
    store: Option<StorePlace>,
}

/// Finds the groups of files in one state.
struct UndoGroupFinder<'a> {
    at: IntentContext<'a>,
    stores: StoreFinder<'a>,
    groups: GroupFinder<'a>,
    paths: HashMap<FileId, VolumePath>,
}

impl<'a> UndoGroupFinder<'a> {
    fn new(volume: &'a Volume, view: &'a View) -> Self {
        let at = AppearanceReader::new(volume, view).at;
        Self {
            at,
            stores: StoreFinder::new(at),
            groups: GroupFinder::new(at, &*volume.large),
            paths: HashMap::new(),
        }
    }

    fn find_store(&mut self, file: &FileAppearance) -> VolumeResult<Option<UndoGroupMember>> {
        let Some(store) = self.stores.store_of(&file.path)? else {
            return Ok(None);
        };
        let dir = self.at.lookup_path(&store.directory().names())?;
        let name = store
            .path
            .names()
            .pop()
            .filter(|_| !store.format.is_directory());
        Ok(Some(UndoGroupMember {
            key: (dir.map_or(FileId::ROOT, |dir| dir.id()), name),
            role: match store.part_of(&file.path) {
                Some(MemberPart::Data) => GroupRole::Data,
                _ => GroupRole::Uncounted,
            },
            path: store.path.clone(),
            store: Some(store),
        }))
    }

    fn find_group(&mut self, file: &FileAppearance) -> VolumeResult<Option<UndoGroupMember>> {
        let own_git_dir = file.is_dir().then(|| self.groups.git_dir_of(file.record));
        let (group, is_essential) = match own_git_dir.transpose()? {
            Some(Some(git_dir)) => (FileGroup::of_repository(git_dir), true),
            Some(None) => return Ok(None),
            None => match self.groups.group_of(file.record)? {
                Some(membership) => (membership.group, membership.is_essential),
                None => return Ok(None),
            },
        };
        let dir = group.dir;
        let name = group.database;
        if !self.paths.contains_key(&dir) {
            self.paths
                .insert(dir, self.at.path_of(dir)?.unwrap_or_default());
        }

        let above = &self.paths[&dir];
        let path = name
            .as_ref()
            .map_or_else(|| above.clone(), |name| above.join(name));
        let is_cache =
            database_name(&file.place.name).is_some() && file.path.as_bytes().ends_with(b"-shm");
        let format = StoreFormat::find("sqlite").filter(|_| name.is_some());
        Ok(Some(UndoGroupMember {
            key: (dir, name),
            role: match (is_essential, is_cache) {
                (false, _) => GroupRole::Tracked,
                (true, true) => GroupRole::Uncounted,
                (true, false) => GroupRole::Data,
            },
            store: format.map(|format| StorePlace {
                format,
                path: path.clone(),
            }),
            path,
        }))
    }

    fn list_groups(
        &mut self,
        present: &mut PresentFiles<'_>,
        file: Option<&FileAppearance>,
    ) -> VolumeResult<Vec<UndoGroupMember>> {
        let Some(file) = file else {
            return Ok(Vec::new());
        };
        let mut members = Vec::from_iter(self.find_store(file)?);
        members.extend(self.find_group(file)?);
        for member in &mut members {
            member.key.0 = present.resolve(member.key.0)?;
        }
        Ok(members)
    }
}

/// A group of which the entry has changed data.
#[derive(Debug, Default)]
pub(super) struct UndoGroup {
    /// The present path, or else the one before the entry.
    pub(super) path: VolumePath,
    /// The store, if the present state has one.
    pub(super) store: Option<StorePlace>,
    /// The positions of the reversals.
    members: Vec<(usize, GroupRole)>,
    /// The content from before the entry, at each place whose present content differs.
    wanted: Vec<(NameInDirectory, Option<TypedBlob>)>,
    pub(super) is_in_use: bool,
}

/// Lists the groups that the reversals touch.
pub(super) fn find_groups(
    present: &mut PresentFiles<'_>,
    before: &View,
    reversals: &[FileReversal],
) -> VolumeResult<Vec<UndoGroup>> {
    let volume = present.volume;
    let view = present.reader.view;
    let [mut past, mut now] = [before, view].map(|view| UndoGroupFinder::new(volume, view));

    let mut groups = BTreeMap::<UndoGroupKey, UndoGroup>::new();
    for (position, reversal) in reversals.iter().enumerate() {
        let old = past.list_groups(present, reversal.original.as_ref())?;
        let new = now.list_groups(present, reversal.now.as_ref())?;
        let old = old.into_iter().map(|member| (member, false));
        for (member, is_present) in old.chain(new.into_iter().map(|member| (member, true))) {
            let group = groups.entry(member.key).or_default();
            if is_present || group.members.is_empty() {
                group.path = member.path;
            }
            if is_present && member.store.is_some() {
                group.store = member.store;
            }
            group.members.push((position, member.role));
        }
    }

    for group in groups.values_mut() {
        // Even `git status` rewrites the index. That must not tie the edits of a working tree to its repository.
        let is_more_than_index = |(position, role): &(usize, GroupRole)| {
            let name = reversals[*position].now.as_ref().map(|now| &now.place.name);
            *role == GroupRole::Data && name.is_none_or(|name| name.as_bytes() != b"index")
        };
        if !group.members.iter().any(is_more_than_index) {
            group
                .members
                .retain(|(_, role)| *role != GroupRole::Tracked);
        }
    }
    groups.retain(|_, group| {
        group
            .members
            .iter()
            .any(|(_, role)| *role == GroupRole::Data)
    });
    if groups.is_empty() {
        return Ok(Vec::new());
    }

    // For each place of a group, the content before the entry and the present one.
    let mut contents = BTreeMap::<_, [Option<TypedBlob>; 2]>::new();
    for transition in compare_views(volume, before, view)?.into_values() {
        let mut members = past.list_groups(present, transition.before.as_ref())?;
        members.extend(now.list_groups(present, transition.after.as_ref())?);
        for member in members
            .iter()
            .filter(|member| member.role == GroupRole::Data)
        {
            for (side, file) in [&transition.before, &transition.after]
                .into_iter()
                .enumerate()
            {
                // A git directory is no member of itself: it can move as a whole.
                if let Some(file) = file.as_ref().filter(|file| !file.is_dir()) {
                    let place = present.resolve_place(&file.place)?;
                    contents.entry((member.key.clone(), place)).or_default()[side] =
                        Some(file.content);
                }
            }
        }
    }
    for ((key, place), [old, new]) in contents {
        if let Some(group) = groups.get_mut(&key).filter(|_| old != new) {
            group.wanted.push((place, old));
        }
    }
    Ok(groups.into_values().collect())
}

/// Blocks all reversals of each group that would not be whole, and returns whether that has blocked any.
pub(super) fn block_broken_groups(groups: &[UndoGroup], reversals: &mut [FileReversal]) -> bool {
    let active = reversals.iter().filter(|reversal| reversal.is_active());
    let mut planned = HashMap::new();
    for file in active.clone().filter_map(FileReversal::departure) {
        planned.insert(file.place.clone(), None);
    }
    for file in active.filter_map(|reversal| reversal.target.as_ref()) {
        planned.insert(file.place.clone(), Some(file.content));
    }

    let mut has_blocked = false;
    for group in groups {
        // An ignore file stays in any case, and an empty directory harms no program.
        let holds_up = |(position, role): &(usize, GroupRole)| {
            let obstacle = reversals[*position].obstacle;
            let is_harmless = obstacle == Some(UndoObstacle::NotEmpty)
                || *role == GroupRole::Tracked && obstacle == Some(UndoObstacle::IgnoreRules);
            *role != GroupRole::Uncounted && obstacle.is_some() && !is_harmless
        };
        let is_planned = |(place, content): &(_, _)| planned.get(place) == Some(content);
        let obstacle = if group.is_in_use {
            UndoObstacle::InUse
        } else if group.members.iter().any(holds_up) || !group.wanted.iter().all(is_planned) {
            UndoObstacle::NotWhole
        } else {
            continue;
        };

        for (position, role) in &group.members {
            let reversal = &mut reversals[*position];
            has_blocked |= reversal.is_active();
            // One line stands for the group's own files, unless a file has a cause that the user can remove.
            let is_explained = matches!(reversal.obstacle, Some(UndoObstacle::Content(_)));
            if *role != GroupRole::Tracked && !is_explained {
                reversal.shown.clone_from(&group.path);
                reversal.obstacle = Some(obstacle);
            }
            reversal.block(obstacle);
        }
    }
    has_blocked
}

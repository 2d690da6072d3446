//! Serves `cellfs resolve` for a store: gives it the whole state of one side, or accepts the mixture.
//!
//! Invariant: the command changes all of the store or nothing. Threads: a blocking thread of the runtime.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use cellfs_base::id::Oid;
use cellfs_base::path::VolumePath;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_model::merge::intent::{self, IntentContext};
use cellfs_model::record::change::RecordChange;
use cellfs_model::record::model::FileKind;
use cellfs_past::conflicts::PathConflict;
use cellfs_past::stores::{StoreChoice, path_in_revision};
use cellfs_past::{HistoryError, HistoryTip, VolumeHistory};
use cellfs_programs::stores::contents::StoreContents;
use cellfs_programs::stores::finder::{StoreFinder, StorePlace};
use cellfs_programs::stores::formats::MemberPart;
use cellfs_programs::stores::note::{StoreSide, UnsettledStore};
use cellfs_storage::git::objects::ObjectStore;
use cellfs_volume::committing::overtaken::find_open_path;
use cellfs_volume::fs::history_tip;
use cellfs_volume::removal::unfinished::require_at_rest;
use cellfs_volume::{ChangeRequest, Volume, VolumeResult};

use super::commands::RequestedResolution;
use super::reports::{ChangeReport, SettledStore, SkipReason};
use super::{HistoryService, commit_plan};

/// A shorter start of a node's id could be meant as a name.
const NODE_ID_DIGITS_MIN: usize = 4;
/// The names in `.cellfs/at/COMMIT`.
const REVISION_DEPTH: usize = 3;

/// The state that `--take` names.
enum ChosenState {
    Mixture,
    Side(StoreSide),
    /// The choice concerns only the file at the store's path.
    SingleFile,
}

pub(super) fn find_store(
    history: &VolumeHistory,
    now: &HistoryTip,
    path: &VolumePath,
) -> CommandResult<Option<UnsettledStore>> {
    let stores = history.unsettled_stores(now)?;
    let store = stores.iter().find(|store| store.identity.path() == *path);
    let offered = store.map(|store| history.offer_copies(now, store));
    Ok(offered.transpose()?)
}

/// Returns the positions of the sides that have the content of a conflict copy beside the store's file.
fn match_conflict_copy(
    history: &VolumeHistory,
    now: &HistoryTip,
    store: &UnsettledStore,
    place: &StorePlace,
    copy: &VolumePath,
) -> CommandResult<Option<Vec<usize>>> {
    let name = copy.names().pop().filter(|_| !place.format.is_directory());
    let path = name.map(|name| place.directory().join(&name));
    let copy = path.map(|path| history.current_snapshot(now).find(&path));
    let Some(copy) = copy.transpose()?.flatten() else {
        return Ok(None);
    };
    let mut positions = Vec::new();
    for (position, side) in store.sides.iter().enumerate() {
        let contents = history
            .side_contents(side, place.format)?
            .unwrap_or_default();
        let file = contents.0.first().filter(|member| member.key.is_empty());
        positions.extend(
            file.filter(|file| file.entry.blob == copy.blob)
                .map(|_| position),
        );
    }
    Ok(Some(positions))
}

fn refuse_missing(place: &StorePlace, key: &[u8], reason: SkipReason) -> CommandError {
    let member = place.path_of(key).unwrap_or_default();
    let hint = match reason {
        SkipReason::Unavailable => reason.hint(),
        _ => {
            "take another side, or copy what is left of this one from the path that cellfs conflicts shows"
        }
    };
    let what = format!(
        "that side lacks {member}, so nothing was changed: {}",
        reason.describe()
    );
    CommandError::failed(what).hint(hint)
}

fn refuse_link(place: &StorePlace, side: &StoreSide, key: &[u8]) -> CommandError {
    let link = place.path_of(key).unwrap_or_default();
    let what = format!(
        "{link} is a symbolic link, and that side lacks the data behind it, so nothing was changed"
    );
    CommandError::failed(what).hint(format!(
        "if the link stays in the folder, run `cellfs restore DIR --at {}` for the store and for the link's target, \
         and then resolve with --take main",
        side.commit
    ))
}

/// Checks the small files of a side, and returns the manifest heads of its large files with their keys.
fn check_side(
    volume: &Volume,
    history: &VolumeHistory,
    place: &StorePlace,
    side: &StoreSide,
) -> CommandResult<Vec<(Oid, Vec<u8>)>> {
    let Some(contents) = history.side_contents(side, place.format)? else {
        return Err(refuse_missing(place, b"", SkipReason::Expired));
    };
    let mut large = Vec::new();
    for member in contents.0 {
        let (kind, blob) = member.entry.content();
        if !kind.has_bytes() || member.part == MemberPart::Uncounted {
            continue;
        }
        if kind == FileKind::Symlink && place.format.follows_links() {
            return Err(refuse_link(place, side, &member.key));
        }
        if let Some(reason) = find_loss(volume, kind, blob) {
            return Err(refuse_missing(place, &member.key, reason));
        }
        large.extend((kind == FileKind::Large).then_some((blob, member.key)));
    }
    Ok(large)
}

/// Refuses a side that has data at a local path, or a file in the place of a directory above one.
fn refuse_local_obstacle(
    history: &VolumeHistory,
    place: &StorePlace,
    side: &StoreSide,
    local_paths: &[VolumePath],
) -> CommandResult<()> {
    let inside = local_paths
        .iter()
        .filter(|path| place.part_of(path).is_some());
    let inside = Vec::from_iter(inside);
    let contents = history
        .side_contents(side, place.format)?
        .unwrap_or_default();
    for member in contents.data() {
        let path = place.path_of(&member.key).unwrap_or_default();
        let is_dir = member.entry.kind == FileKind::Dir;
        let is_in_way =
            |local: &&&VolumePath| ***local == path || !is_dir && local.starts_with(&path);
        if let Some(local) = inside.iter().find(is_in_way) {
            let what = format!(
                "the local entry {local} is in the way of that side, so nothing was changed"
            );
            return Err(CommandError::failed(what).hint("move it out of the store, and try again"));
        }
    }
    Ok(())
}

pub(super) fn find_loss(volume: &Volume, kind: FileKind, blob: Oid) -> Option<SkipReason> {
    if !kind.has_bytes() {
        None
    } else if volume.remover.check_not_purged(kind, blob).is_err() {
        Some(SkipReason::Purged)
    } else {
        matches!(volume.repo.has(&blob), Ok(false)).then_some(SkipReason::Expired)
    }
}

fn require_closed(volume: &Volume, place: &StorePlace) -> CommandResult<()> {
    if let Some(open) = find_open_member(volume, place)? {
        let what = format!("a program has {open} open, so nothing was changed");
        return Err(CommandError::failed(what).hint("end that program, and try again"));
    }
    Ok(())
}

/// Refuses to change a store that a program has open on this node, or has locked on any node.
pub(super) fn require_unused(
    volume: &Volume,
    history: &VolumeHistory,
    now: &HistoryTip,
    place: &StorePlace,
) -> CommandResult<()> {
    require_closed(volume, place)?;
    if let Some(lock) = history.find_session_lock(now, place)? {
        let what = format!("a program has locked the store with {lock}, so nothing was changed");
        return Err(CommandError::failed(what)
            .hint("end that program on all nodes. If none runs, remove the lock"));
    }
    Ok(())
}

/// Returns the removals that must accompany the `resolution` of the file at `path`. A store's logs fit only the version
/// that its program has opened.
pub(super) fn remove_replaced_logs(
    volume: &Volume,
    history: &VolumeHistory,
    now: &HistoryTip,
    path: &VolumePath,
    resolution: &[RecordChange],
) -> CommandResult<Vec<RecordChange>> {
    let src = volume.store.source_of(&*now.stage);
    let at = IntentContext {
        src,
        state: &now.state,
    };
    let place = StoreFinder::new(at)
        .store_of(path)
        .map_err(HistoryError::from)?;
    let Some(place) = place.filter(|place| place.path == *path) else {
        return Ok(Vec::new());
    };
    let contents = StoreContents::read(at, &place).map_err(HistoryError::from)?;
    let chosen = resolution.iter().find_map(RecordChange::blob);
    let mut removals = Vec::new();
    // The logs of an unsettled store may belong to any of its sides.
    if contents.0.first().map(|main| main.entry.blob) != chosen
        && find_store(history, now, path)?.is_none()
    {
        for log in contents.data().filter(|member| !member.key.is_empty()) {
            require_unused(volume, history, now, &place)?;
            removals.extend(intent::delete(at, &log.entry).map_err(HistoryError::from)?);
        }
    }
    Ok(removals)
}

impl HistoryService {
    fn choose_state(
        &self,
        history: &VolumeHistory,
        now: &HistoryTip,
        store: &UnsettledStore,
        place: &StorePlace,
        take: &RequestedResolution,
    ) -> CommandResult<ChosenState> {
        let PathConflict { copies, .. } = history.describe_store(now, store)?;
        let names = self.members.names();
        let name_of = |position: usize| {
            names
                .get(&copies[position].node)
                .unwrap_or(&copies[position].name)
        };
        let by_node = |node: &str| {
            let fits = |position: &usize| {
                name_of(*position) == node
                    || node.len() >= NODE_ID_DIGITS_MIN && copies[*position].node.starts_with(node)
            };
            Vec::from_iter((0..copies.len()).filter(fits))
        };
        let (text, positions) = match take {
            RequestedResolution::Main => return Ok(ChosenState::Mixture),
            RequestedResolution::Edited { .. } => return Ok(ChosenState::SingleFile),
            RequestedResolution::Node(node) => (node.clone(), by_node(node)),
            RequestedResolution::Copy(path) if path.names().len() >= REVISION_DEPTH => {
                let fits = |position: &usize| copies[*position].path.starts_with(path);
                (path.to_string(), (0..copies.len()).filter(fits).collect())
            }
            RequestedResolution::Copy(path) => {
                match match_conflict_copy(history, now, store, place, path)? {
                    Some(positions) if positions.len() != 1 => return Ok(ChosenState::SingleFile),
                    Some(positions) => (path.to_string(), positions),
                    // The command line takes the name of a former member for that of a copy.
                    None => (path.to_string(), by_node(&path.to_string())),
                }
            }
        };

        let describe =
            |position: usize| format!("{} ({})", name_of(position), copies[position].path);
        let path = place.path.clone();
        let error = match positions[..] {
            [only] => return Ok(ChosenState::Side(store.sides[only].clone())),
            [] => HistoryError::NoVersion {
                path,
                take: text,
                have: (0..copies.len())
                    .map(describe)
                    .chain(["main".to_owned()])
                    .collect(),
            },
            _ => HistoryError::ManyVersions {
                path,
                take: text,
                have: positions.into_iter().map(describe).collect(),
            },
        };
        Err(error.into())
    }

    /// Settles the store at `path`. Returns `None` if the request concerns a single file.
    pub(super) fn resolve_store(
        &self,
        volume: &Arc<Volume>,
        path: &VolumePath,
        take: &RequestedResolution,
    ) -> CommandResult<Option<ChangeReport>> {
        let history = self.volumes.history(volume);
        let now = history_tip(&volume.view());
        let Some(store) = find_store(&history, &now, path)? else {
            return Ok(None);
        };
        let place = store.identity.place().ok_or_else(|| {
            let what = format!("only a later version of cellfs knows the kind of store at {path}");
            CommandError::failed(what).hint("upgrade this node, or run the command on a newer one")
        })?;
        let side = match self.choose_state(&history, &now, &store, &place, take)? {
            ChosenState::Mixture => None,
            ChosenState::Side(side) => Some(side),
            ChosenState::SingleFile => return Ok(None),
        };
        await_closed_store(volume, &place)?;
        require_closed(volume, &place)?;
        volume.flush_for_command(&place.directory())?;

        let large = side
            .as_ref()
            .map(|side| check_side(volume, &history, &place, side));
        let large = large.transpose()?.unwrap_or_default();
        let heads = BTreeSet::from_iter(large.iter().map(|(head, _)| *head));
        let (_holds, verdicts) = self.secure_large(volume, heads)?;
        for (head, key) in &large {
            if let Some(Some(reason)) = verdicts.get(head) {
                return Err(refuse_missing(&place, key, *reason));
            }
        }
        commit_choice(volume, history, store, place, side).map(Some)
    }
}

fn commit_choice(
    volume: &Arc<Volume>,
    history: VolumeHistory,
    store: UnsettledStore,
    place: StorePlace,
    side: Option<StoreSide>,
) -> CommandResult<ChangeReport> {
    let local_paths = volume.local_rules.paths()?;
    let own = volume.clone();
    commit_plan(volume, &place.path.clone(), move |view, stage, mint| {
        let now = history_tip(view);
        let path = &place.path;
        let current = find_store(&history, &now, path)?;
        let Some(current) = current.filter(|current| current.sides == store.sides) else {
            let what = format!("the conflict of {path} has just changed, so nothing was done");
            return Err(CommandError::failed(what).hint("look at it again: cellfs conflicts"));
        };
        require_unused(&own, &history, &now, &place)?;
        require_at_rest(&own, path)?;
        // A purge can have arrived since the first check.
        if let Some(side) = &side {
            check_side(&own, &history, &place, side)?;
            refuse_local_obstacle(&history, &place, side, &local_paths)?;
        }

        let choice = StoreChoice {
            place: &place,
            side: side.as_ref(),
            local_paths: &local_paths,
            is_readable: &|(kind, blob)| find_loss(&own, kind, blob).is_none(),
        };
        let plan = history.settle_store(&now, choice, stage, mint)?;
        let details = history.describe_store(&now, &current)?.store;
        let revision = history.version_of(&history.current_snapshot(&now))?;
        let settled = SettledStore {
            advice: place.format.advice_after_settling().map(str::to_owned),
            changed: details.is_some_and(|details| details.changed),
            previous: revision
                .map(|revision| path_in_revision(&revision, path.as_bytes()))
                .unwrap_or_default(),
        };
        Ok(ChangeRequest {
            changes: plan.changes,
            message: format!("resolve {path}"),
            output: ChangeReport {
                path: path.clone(),
                made: plan.made,
                changed: plan.changed,
                removed: plan.removed,
                store: Some(settled),
                ..ChangeReport::default()
            },
        })
    })
}

/// The kernel reports the last close of a file after the program has ended.
const CLOSE_REPORTED_WITHIN: Duration = Duration::from_secs(1);
const CLOSE_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Returns a member of a store that a program has open.
fn find_open_member(volume: &Volume, place: &StorePlace) -> VolumeResult<Option<VolumePath>> {
    find_open_path(volume, |path| place.part_of(path).is_some())
}

/// Gives a program that has just ended the time to be seen closing a store.
pub(super) fn await_closed_store(volume: &Volume, place: &StorePlace) -> VolumeResult<()> {
    let deadline = Instant::now() + CLOSE_REPORTED_WITHIN;
    while find_open_member(volume, place)?.is_some() && Instant::now() < deadline {
        std::thread::sleep(CLOSE_POLL_INTERVAL);
    }
    Ok(())
}

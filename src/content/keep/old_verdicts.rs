//! Computes the verdicts as they were before `rules::verdict`, and panics where the present ones differ.
//!
//! This file and its calls are temporary: they go once the simulation has found no difference.

use std::cmp::Reverse;
use std::fmt::Debug;
use std::sync::Arc;

use cellfs_base::config::KeepPolicy;
use cellfs_base::copy_number::CopyNumber;
use cellfs_base::id::{NodeId, Oid};
use cellfs_volume::history::paths::ViewPathResolver;
use cellfs_volume::{Volume, VolumeResult};

use super::KeepService;
use super::contents::{StoredItem, StoredItems};
use super::rules::KeepRuleReason;
use super::state::FileRule;
use crate::promises::DropTerms;
use crate::rules::claims::{CopyClaim, KeepStance};
use crate::rules::plan::PlacementPass;
use crate::rules::verdict::{ContentVerdict, ItemAssignment, KeepBasis, LocalCopy};
use crate::rules::{PlacedContent, object_slot, slot_of};

#[track_caller]
fn compare<T: Debug + PartialEq>(old: T, new: T, inputs: impl Debug) {
    assert!(
        old == new,
        "the verdicts differ: old {old:?}, new {new:?}, inputs {inputs:?}"
    );
}

fn was_kept(reason: &KeepRuleReason) -> bool {
    match reason {
        KeepRuleReason::Pin(_) | KeepRuleReason::Voter | KeepRuleReason::Tag(_) => true,
        KeepRuleReason::Drop(_) | KeepRuleReason::NoTag(_) => false,
        KeepRuleReason::Keep(keep) => matches!(keep, KeepPolicy::All | KeepPolicy::Share),
    }
}

/// Checks the scan's verdict on a file.
pub(super) fn check_file(
    basis: KeepBasis,
    reason: &KeepRuleReason,
    rule: &FileRule,
    is_wanted: bool,
) {
    let is_kept = was_kept(reason);
    let stance = match (is_kept, reason) {
        (false, KeepRuleReason::Drop(_)) => KeepStance::Declines,
        (false, _) | (_, KeepRuleReason::Keep(KeepPolicy::Share)) => KeepStance::Neutral,
        (true, _) if basis.is_draining => KeepStance::Neutral,
        (true, _) => KeepStance::Keeps,
    };
    let was_wanted = match rule.number.unwrap_or(basis.number) {
        CopyNumber::All => is_kept,
        CopyNumber::Count(_) => stance == KeepStance::Keeps,
    };
    let new = (reason.is_kept(), rule.stance, is_wanted);
    compare((is_kept, stance, was_wanted), new, (basis, reason, rule));
}

/// Checks the verdict on objects, and on other content without a path.
pub(super) fn check_basis(basis: KeepBasis) {
    let stance = if basis.keep == KeepPolicy::All && !basis.is_draining {
        KeepStance::Keeps
    } else {
        KeepStance::Neutral
    };
    let was_wanted = matches!(basis.keep, KeepPolicy::All | KeepPolicy::Share);
    let new = (basis.stance_without_path(), basis.wants_by_default());
    compare((stance, was_wanted), new, basis);
}

/// Checks the eviction's verdict on content that no file wants.
pub(crate) fn check_unwanted(basis: KeepBasis, local: LocalCopy) {
    let old = match local {
        LocalCopy::Complete => ContentVerdict::Drop(None),
        _ => ContentVerdict::Ignore,
    };
    let new = basis.judge(KeepStance::Declines, ItemAssignment::Everyone, local);
    compare(old, new, (basis, local));
}

/// Checks what the write levels and the holds learn about an item with a number.
pub(crate) fn check_ownership(basis: KeepBasis, item: &StoredItem, assignment: &ItemAssignment) {
    let old = match item.stance {
        KeepStance::Neutral => *assignment == ItemAssignment::ThisNode,
        stance => stance == KeepStance::Keeps,
    };
    compare(
        old,
        basis.wants(item.stance, assignment),
        (basis, item, assignment),
    );
}

/// Checks the verdict of a pass, with the owners, the claims and the room that the pass leaves.
pub(crate) fn check_pass(
    pass: &PlacementPass<'_>,
    content: &PlacedContent<'_>,
    local: LocalCopy,
    claims: &[CopyClaim],
) {
    let mut old_pass = PlacementPass { ..*pass };
    let mut old_claims = claims.to_vec();
    let old = plan(&mut old_pass, content, local, &mut old_claims);
    let mut new_pass = PlacementPass { ..*pass };
    let mut new_claims = claims.to_vec();
    let new = new_pass.plan(content, local, &mut new_claims);
    compare(
        (old, old_claims, old_pass.room, old_pass.declined_bytes),
        (new, new_claims, new_pass.room, new_pass.declined_bytes),
        (pass, content, local, claims),
    );
}

fn plan(
    pass: &mut PlacementPass<'_>,
    content: &PlacedContent<'_>,
    local: LocalCopy,
    claims: &mut [CopyClaim],
) -> (ContentVerdict, Vec<usize>) {
    let own = pass.own;
    claims[own].is_held = local == LocalCopy::Complete;
    let mut owners = pass.layout.owners(content, pass.conditions, claims);
    let by_rule = claims[own].stance == KeepStance::Keeps;
    if owners.contains(&own) && local == LocalCopy::Absent && !by_rule {
        if let Some(room) = pass.room.checked_sub(content.len) {
            pass.room = room;
        } else {
            pass.declined_bytes = pass.declined_bytes.saturating_add(content.len);
            claims[own].stance = KeepStance::Declines;
            owners = pass.layout.owners(content, pass.conditions, claims);
        }
    }

    let promises = pass.promises_min.max(content.copies.into());
    let may_ask = |at: &usize| owners.contains(at) || owners.len() < promises as usize;
    let peers: Vec<NodeId> = (0..claims.len())
        .filter(|at| *at != own && claims[*at].is_held)
        .filter(|at| pass.conditions[*at].is_connected)
        .filter(may_ask)
        .map(|at| pass.layout.nodes()[at].id)
        .collect();
    let verdict = match (by_rule || owners.contains(&own), local) {
        (true, LocalCopy::Complete) => ContentVerdict::Keep,
        (true, _) => ContentVerdict::Fetch,
        (false, LocalCopy::Absent | LocalCopy::Arriving) => ContentVerdict::Ignore,
        (false, _) if peers.len() < promises as usize => ContentVerdict::HandOver,
        (false, _) => ContentVerdict::Drop(Some(DropTerms {
            promises,
            peers,
            counts_for_number: true,
        })),
    };
    (verdict, owners)
}

/// The fields of an old version that a download or a pass uses.
#[derive(Debug, PartialEq)]
struct ListedVersion {
    sha256: [u8; 32],
    head: Option<Oid>,
    previous: Option<Oid>,
    slot: u16,
    len: u64,
    /// The number of copies, the stance and the tags.
    placement: Option<(u8, KeepStance, Arc<[String]>)>,
}

impl ListedVersion {
    fn of(item: &StoredItem) -> Self {
        Self {
            sha256: item.sha256,
            head: item.head,
            previous: item.previous,
            slot: item.slot,
            len: item.len,
            placement: item
                .copies
                .map(|copies| (copies, item.stance, item.tags.clone())),
        }
    }
}

/// Compares two lists. The view, the rules and the clock can change between them, so only a lasting difference counts.
fn compare_lists(
    keep: &KeepService,
    volume: &Arc<Volume>,
    list_both: impl Fn() -> VolumeResult<[Vec<ListedVersion>; 2]>,
) {
    let heads = volume.view().head_ids();
    for attempt in 1.. {
        let Ok([old, new]) = list_both() else {
            return;
        };
        if old == new || volume.view().head_ids() != heads || keep.scan_now(volume).is_err() {
            return;
        }
        if attempt == 3 {
            compare(old, new, (volume.name(), keep.keep_basis(volume.name())));
        }
    }
}

/// Checks the list of the wanted old versions without a number.
pub(crate) fn check_wanted_versions(keep: &KeepService, volume: &Arc<Volume>) {
    compare_lists(keep, volume, || {
        let new = keep.list_wanted_old_versions(volume)?;
        let new: Vec<_> = new.iter().map(ListedVersion::of).collect();
        Ok([list_wanted_versions(keep, volume)?, new])
    });
}

/// Checks the list of the old versions with a number.
pub(super) fn check_placed_versions(
    keep: &KeepService,
    volume: &Arc<Volume>,
    files: &StoredItems,
    basis: KeepBasis,
) {
    compare_lists(keep, volume, || {
        if volume.is_waiting_for_space() {
            return Ok([Vec::new(), Vec::new()]);
        }
        let new = keep.list_old_versions(volume, files, basis)?;
        let new: Vec<_> = new.items.iter().map(ListedVersion::of).collect();
        Ok([list_placed_versions(keep, volume, files, basis)?, new])
    });
}

fn list_wanted_versions(keep: &KeepService, volume: &Volume) -> VolumeResult<Vec<ListedVersion>> {
    let basis = keep.keep_basis(volume.name());
    let keeps_old_versions = matches!(basis.keep, KeepPolicy::All | KeepPolicy::Share);
    if !keeps_old_versions || volume.is_waiting_for_space() {
        return Ok(Vec::new());
    }
    let mut kept = keep.inventory.kept_versions(volume, |_| false)?;
    kept.sort_unstable_by_key(|version| (version.file, Reverse(version.removed), version.sha256));

    let view = volume.view();
    let mut paths = ViewPathResolver::new(&volume.store, &view);
    let mut wanted = Vec::new();
    for versions in kept.chunk_by(|a, b| a.file == b.file) {
        let mut number = basis.number;
        let mut successor = None;
        if let Some(id) = versions[0].file {
            let deleted = versions[0].deleted.as_deref();
            let (rule, _) = keep.rule_of_file(volume, id, deleted, &mut paths)?;
            let path = paths.path(id)?;
            let path = path.as_deref().or_else(|| Some(&deleted?.path));
            let reason = path.map(|path| keep.evaluate_keep_rules(volume, path, &mut paths));
            if reason.transpose()?.is_some_and(|reason| !was_kept(&reason)) {
                continue;
            }
            number = rule.number.unwrap_or(number);
            successor = volume.large.with_file_list(|list| list.head_of(id))?;
        }
        if number != CopyNumber::All {
            continue;
        }

        for version in versions {
            wanted.push(ListedVersion {
                sha256: version.sha256.0,
                head: version.head,
                previous: successor,
                slot: match version.file {
                    Some(id) => slot_of(id.branch, id.n),
                    None => object_slot(&version.sha256.0),
                },
                len: 0,
                placement: None,
            });
            if version.file.is_some() {
                successor = version.head.or(successor);
            }
        }
    }
    Ok(wanted)
}

fn list_placed_versions(
    keep: &KeepService,
    volume: &Arc<Volume>,
    files: &StoredItems,
    basis: KeepBasis,
) -> VolumeResult<Vec<ListedVersion>> {
    let known = keep.known_old_versions(volume);
    let mut kept = keep
        .inventory
        .kept_versions(volume, |head| files.contains_key(head))?;
    kept.sort_unstable_by_key(|version| (version.file, Reverse(version.removed), version.sha256));

    let view = volume.view();
    let large = &volume.large;
    let mut list = Vec::new();
    let mut paths = ViewPathResolver::new(&volume.store, &view);
    let measure = |head: Oid, successor: Option<Oid>| match (known.find(&head), successor) {
        (Some(known), _) if known.previous == successor => Ok(known.len),
        (_, Some(successor)) => large.bytes_lacking_in(&head, &successor),
        (_, None) => large.manifest_head(&head).map(|manifest| manifest.len),
    };
    for versions in kept.chunk_by(|a, b| a.file == b.file) {
        let deleted = versions[0].deleted.as_deref();
        let (rule, mut successor) = match versions[0].file {
            Some(id) => keep.rule_of_file(volume, id, deleted, &mut paths)?,
            None => (FileRule::without_path(basis), None),
        };
        let Some(copies) = rule.number.unwrap_or(basis.number).count() else {
            continue;
        };
        let stance = match basis.keep {
            KeepPolicy::All | KeepPolicy::Share => rule.stance,
            KeepPolicy::Tagged => KeepStance::Declines,
            KeepPolicy::Pinned | KeepPolicy::None => KeepStance::Neutral,
        };
        for version in versions {
            let head = match version.head {
                None => keep.objects.object_head(volume, version.sha256.0)?,
                head => head,
            };
            let is_object = keep.live_object(volume, &version.sha256.0)?.is_some();
            if is_object && basis.number != CopyNumber::All
                || head.is_some_and(|head| files.contains_key(&head))
            {
                continue;
            }
            let Ok(len) = head.map_or(Ok(0), |head| measure(head, successor)) else {
                continue;
            };
            list.push(ListedVersion {
                sha256: version.sha256.0,
                head,
                previous: successor,
                slot: match version.file {
                    Some(id) => slot_of(id.branch, id.n),
                    None => object_slot(&version.sha256.0),
                },
                len,
                placement: Some((copies, stance, rule.tags.clone())),
            });
            if version.file.is_some() {
                successor = head.or(successor);
            }
        }
    }
    Ok(list)
}

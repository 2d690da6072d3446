//! Merges the logs of refs, and the list of stashes, which is the log of `refs/stash`.
//!
//! A line has the form `OLD NEW NAME <ADDRESS> SECONDS ZONE`, a tab, and a message. Threads: any.

use std::collections::HashSet;

use bstr::ByteSlice;

use super::directory::{RepositoryResult, StateDirectory, strip_directory};
use super::layout::split_checkout;
use super::patch::TreePatch;
use super::ref_merge::{RefMerge, STASH};
use super::reftable::{ReftableStack, TABLE_LIST};
use super::saved_refs::{self, STASH_PREFIX};
use super::sides::{BOTH_SIDES, RepositorySide, RepositorySides, for_both};

const STASH_LOG: &[u8] = b"logs/refs/stash";

/// The side whose state each checkout takes, by the path of the checkout.
pub(super) type CheckoutWinners = [(Vec<u8>, RepositorySide)];

/// Returns the line without the old value, which git rewrites when it drops a stash.
fn without_old_value(line: &[u8]) -> &[u8] {
    line.split_once_str(" ").map_or(line, |(_, rest)| rest)
}

fn new_value(line: &[u8]) -> &[u8] {
    line.split_str(" ").nth(1).unwrap_or_default()
}

fn seconds_of(line: &[u8]) -> u64 {
    let before_message = line.split_str("\t").next().unwrap_or_default();
    let word = before_message.rsplit_str(" ").nth(1).unwrap_or_default();
    word.to_str_lossy().parse().unwrap_or(0)
}

/// Merges the lines of two logs. A line that one side removed stays removed. The new lines of the
/// side `last` come last, so that the log ends with the value that the ref keeps.
fn merge_lines<'a>(base: &[u8], sides: [&'a [u8]; 2], last: RepositorySide) -> Vec<&'a [u8]> {
    let keys = |text| HashSet::<&[u8]>::from_iter(ByteSlice::lines(text).map(without_old_value));
    let in_base = keys(base);
    let in_side = sides.map(keys);
    let is_new_on = |side: RepositorySide, line: &[u8]| {
        let key = without_old_value(line);
        !in_side[side.other()].contains(key) && !in_base.contains(key)
    };

    let is_common = |line: &&[u8]| in_side[last.other()].contains(without_old_value(line));
    let mut lines = Vec::from_iter(sides[last].lines().filter(is_common));
    for side in [last.other(), last] {
        lines.extend(sides[side].lines().filter(|line| is_new_on(side, line)));
    }
    lines
}

fn join_lines(lines: impl IntoIterator<Item = impl AsRef<[u8]>>) -> Vec<u8> {
    let mut text = Vec::new();
    for line in lines {
        text.extend_from_slice(line.as_ref());
        text.push(b'\n');
    }
    text
}

/// Merges the logs that both sides have changed, and removes those of removed refs.
pub(super) fn merge_logs(
    repo: &RepositorySides<'_>,
    refs: &RefMerge<'_, '_>,
    winners: &CheckoutWinners,
    patch: &mut TreePatch,
) -> RepositoryResult<()> {
    for path in &repo.changed {
        let (checkout, inner) = split_checkout(path);
        let Some(name) = strip_directory(inner, b"logs").filter(|_| path != STASH_LOG) else {
            continue;
        };
        let files = for_both(|side| repo.sides[side].file(path))?;
        let Some(mtime) = files.iter().flatten().map(|entry| entry.mtime).max() else {
            continue;
        };
        let is_shared_ref = checkout.is_empty() && name.starts_with(b"refs/");
        if is_shared_ref && refs.chosen_side(name).is_some() && refs.value(name)?.is_none() {
            patch.set_entry(repo.full_path(path), None);
            continue;
        }

        let versions = repo.versions(path)?;
        let last = if is_shared_ref {
            refs.chosen_side(name)
        } else {
            let winner = winners.iter().find(|(other, _)| other == checkout);
            winner.map(|(_, side)| *side)
        };
        // The removal of a linked checkout has decided about its log.
        if versions.merge().is_some() || last.is_none() && !is_shared_ref {
            continue;
        }
        let last = last.unwrap_or_else(|| versions.later_side());
        let texts = for_both(|side| repo.sides[side].read(path))?;
        let sides = texts.each_ref().map(|text| text.as_slice());
        let lines = merge_lines(&repo.base.read(path)?, sides, last);
        patch.set_bytes(repo.full_path(path), join_lines(lines), mtime);
    }
    Ok(())
}

/// Lists the commits of the stash.
pub(super) fn list_stashes(dir: &StateDirectory<'_>) -> RepositoryResult<Vec<Vec<u8>>> {
    if let Some(stack) = ReftableStack::read(dir)? {
        return Ok(stack.stashes.into_values().collect());
    }
    let log = dir.read(STASH_LOG)?;
    Ok(log.lines().map(|line| new_value(line).to_vec()).collect())
}

/// Merges the lists of stashes. If both sides have added stashes, those of the side that is not
/// `winner` also get saved refs. A reftable keeps the winner's list, so there they always do.
pub(super) fn merge_stashes(
    repo: &RepositorySides<'_>,
    refs: &mut RefMerge<'_, '_>,
    winner: RepositorySide,
    patch: &mut TreePatch,
) -> RepositoryResult<()> {
    let base = list_stashes(&repo.base)?;
    let stashes = for_both(|side| list_stashes(&repo.sides[side]))?;
    let is_reftable = refs.sides[winner].is_reftable;
    let added = BOTH_SIDES.map(|side| {
        let is_added = |id: &&Vec<u8>| !base.contains(id) && !stashes[side.other()].contains(id);
        Vec::from_iter(stashes[side].iter().filter(is_added))
    });

    let loser = winner.other();
    if is_reftable || !added[winner].is_empty() {
        for id in &added[loser] {
            let node = repo.author_of(loser, &[STASH_LOG, TABLE_LIST])?;
            let what = [STASH_PREFIX.as_bytes(), saved_refs::short_id(id)].concat();
            refs.save(loser, saved_refs::name_for_work(&node, &what), id)?;
        }
    }
    if is_reftable {
        refs.set(STASH, refs.sides[winner].value(STASH)?);
        return Ok(());
    }
    if repo.versions(STASH_LOG)?.merge().is_some() {
        return Ok(());
    }

    let texts = for_both(|side| repo.sides[side].read(STASH_LOG))?;
    let sides = texts.each_ref().map(|text| text.as_slice());
    let mut lines = merge_lines(&repo.base.read(STASH_LOG)?, sides, winner);
    lines.sort_by_key(|line| seconds_of(line));
    write_stashes(&lines, refs, patch)
}

fn write_stashes(
    lines: &[&[u8]],
    refs: &mut RefMerge<'_, '_>,
    patch: &mut TreePatch,
) -> RepositoryResult<()> {
    let path = refs.repo.full_path(STASH_LOG);
    let top = lines.last().map(|line| new_value(line).to_vec());
    let Some(id_len) = top.as_ref().map(Vec::len) else {
        refs.set(STASH, None);
        patch.set_entry(path, None);
        return Ok(());
    };

    let mut old = vec![b'0'; id_len];
    let chained = lines.iter().map(|line| {
        let old = std::mem::replace(&mut old, new_value(line).to_vec());
        [&old, without_old_value(line)].join(&b' ')
    });
    patch.set_bytes(path, join_lines(chained), refs.latest_change()?);
    refs.set(STASH, top);
    Ok(())
}

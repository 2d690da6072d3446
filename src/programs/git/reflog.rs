//! Merges the logs of refs, and the list of stashes, which is the log of `refs/stash`.
//!
//! A line has the form `OLD NEW NAME <ADDRESS> SECONDS ZONE`, a tab, and a message. Threads: any.

use std::collections::{BTreeSet, HashSet};

use bstr::ByteSlice;
use cellfs_base::path::{join_paths, strip_directory};

use super::checkout::{KeptCheckout, own_paths};
use super::directory::RepositoryResult;
use super::ref_merge::{RefMerge, STASH};
use super::refs::{GitRefs, LOGS, seconds_of};
use super::reftable::TABLE_LIST;
use super::saved_refs::{self, STASH_PREFIX};
use super::sides::{BOTH_SIDES, RepositorySide, for_both};

const STASH_LOG: &[u8] = b"logs/refs/stash";

/// Returns the line without the old value, which git rewrites when it drops a stash.
fn without_old_value(line: &[u8]) -> &[u8] {
    line.split_once_str(" ").map_or(line, |(_, rest)| rest)
}

fn new_value(line: &[u8]) -> &[u8] {
    line.split_str(" ").nth(1).unwrap_or_default()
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

/// Merges the logs of a checkout that both sides have, and removes those of removed refs.
pub(super) fn merge_logs(
    refs: &mut RefMerge<'_, '_>,
    checkout: &KeptCheckout,
) -> RepositoryResult<()> {
    let repo = refs.repo;
    let changed = own_paths(repo, &checkout.path);
    let changed = changed.filter_map(|(_, inner)| strip_directory(inner, LOGS));
    let mut names = BTreeSet::from_iter(changed.map(<[u8]>::to_vec));
    for side in refs.sides.iter().filter(|side| side.is_reftable) {
        names.extend(side.logged_names(&checkout.path)?);
    }
    names.remove(STASH);

    let has_only_files = refs.sides.iter().all(|side| !side.is_reftable);
    for name in names {
        let path = join_paths(&checkout.path, &join_paths(LOGS, &name));
        let is_shared = checkout.path.is_empty() && name.starts_with(b"refs/");
        if is_shared && refs.chosen_side(&name).is_some() && refs.value(&name)?.is_none() {
            refs.set_log(&path, None);
            continue;
        }
        // A log that one side has changed can be a large file, and need not be read.
        let versions = repo.versions(&path)?;
        if has_only_files && versions.merge().is_some() {
            continue;
        }

        let mut texts = for_both(|side| refs.sides[side].log(&path))?;
        if texts[0] == texts[1] {
            continue;
        }
        let base = refs.base.log(&path)?;
        if let Some(side) = RepositorySide::merge(&base, &texts) {
            refs.set_log(&path, texts[side].take());
            continue;
        }

        let sides = texts
            .each_ref()
            .map(|text| text.as_deref().unwrap_or_default());
        let last = if is_shared {
            let ranks = sides.map(|text| (text.lines().next_back().map(seconds_of), text));
            let chosen = refs.chosen_side(&name);
            chosen.unwrap_or_else(|| RepositorySide::greater(&ranks))
        } else {
            checkout.winner()
        };
        let lines = merge_lines(&base.unwrap_or_default(), sides, last);
        refs.set_log(&path, Some(join_lines(lines)));
    }
    Ok(())
}

fn list_values(log: Option<&[u8]>) -> Vec<Vec<u8>> {
    let lines = log.unwrap_or_default().lines();
    lines.map(|line| new_value(line).to_vec()).collect()
}

/// Lists the commits of the stash.
pub(super) fn list_stashes(refs: &GitRefs<'_>) -> RepositoryResult<Vec<Vec<u8>>> {
    Ok(list_values(refs.log(STASH_LOG)?.as_deref()))
}

/// Merges the lists of stashes. If both sides have added stashes, those of the side that is not
/// `winner` also get saved refs.
pub(super) fn merge_stashes(
    refs: &mut RefMerge<'_, '_>,
    winner: RepositorySide,
) -> RepositoryResult<()> {
    let base = refs.base.log(STASH_LOG)?;
    let mut texts = for_both(|side| refs.sides[side].log(STASH_LOG))?;
    if let Some(side) = RepositorySide::merge(&base, &texts) {
        if texts[0] != texts[1] {
            refs.set_log(STASH_LOG, texts[side].take());
        }
        return Ok(());
    }

    let inherited = list_values(base.as_deref());
    let stashes = texts.each_ref().map(|text| list_values(text.as_deref()));
    let added = BOTH_SIDES.map(|side| {
        let is_added =
            |id: &&Vec<u8>| !inherited.contains(id) && !stashes[side.other()].contains(id);
        Vec::from_iter(stashes[side].iter().filter(is_added))
    });
    let loser = winner.other();
    if !added[winner].is_empty() {
        for id in &added[loser] {
            let node = refs.repo.author_of(loser, &[STASH_LOG, TABLE_LIST])?;
            let what = [STASH_PREFIX.as_bytes(), saved_refs::short_id(id)].concat();
            refs.save(loser, saved_refs::name_for_work(&node, &what), id)?;
        }
    }

    let sides = texts
        .each_ref()
        .map(|text| text.as_deref().unwrap_or_default());
    let mut lines = merge_lines(&base.unwrap_or_default(), sides, winner);
    lines.sort_by_key(|line| seconds_of(line));
    let top = lines.last().map(|line| new_value(line).to_vec());
    refs.set_log(STASH_LOG, top.as_ref().map(|top| chain(&lines, top.len())));
    refs.set(STASH, top);
    Ok(())
}

/// Returns a log in which each line has the previous line's value as its old one.
fn chain(lines: &[&[u8]], id_len: usize) -> Vec<u8> {
    let mut old = vec![b'0'; id_len];
    join_lines(lines.iter().map(|line| {
        let old = std::mem::replace(&mut old, new_value(line).to_vec());
        [&old, without_old_value(line)].join(&b' ')
    }))
}

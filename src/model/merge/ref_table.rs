//! Derives the refs that git clients see from the replicated ref values, and maps updates back.
//!
//! Invariants: the table depends on the refs alone, so all nodes agree. Every name in the table can
//! be stored as a file next to all others. A value that cannot have its name gets a conflict name.

use std::collections::{BTreeMap, BTreeSet};

use cellfs_base::id::Oid;
use cellfs_base::ref_name::{self, BRANCHES, TAGS};
use cellfs_base::stamp::{Dot, Stamp};

use crate::record::RecordResult;
use crate::record::change::RecordChange;
use crate::record::commit_graph::CommitGraph;
use crate::record::ref_markers::DEFAULT;
use crate::record::refs::{RefValue, VolumeRefs};

/// Characters of a pushed name that a flattened conflict name keeps.
const FLAT_NAME_CHARS: usize = 200;

/// A ref that clients see.
#[derive(Debug, Clone)]
pub struct VisibleRef {
    /// The object that the ref points to.
    pub to: Oid,
    /// The record commit of the push.
    pub stamp: Stamp,
    /// The name that was pushed. In a conflict, the name in the table differs.
    pub pushed_as: String,
    /// The key in [`VolumeRefs`] that holds the value.
    pub stored_as: String,
    /// The stored values that this ref stands for.
    dots: Vec<Dot>,
}

/// The refs of a volume.
#[derive(Debug)]
pub struct RefTable {
    /// The full name of the default branch, whose value is the view.
    pub default: String,
    /// All other refs by their full names.
    pub visible: BTreeMap<String, VisibleRef>,
    /// The replicated values, markers included.
    pub stored: VolumeRefs,
}

impl RefTable {
    /// Derives the table.
    ///
    /// # Errors
    /// If an object that a ref points to cannot be read.
    pub fn derive(graph: CommitGraph<'_>, stored: VolumeRefs) -> RecordResult<Self> {
        let default = stored.default_branch(graph.objs)?;
        let mut candidates = Vec::new();
        for (name, values) in stored
            .0
            .iter()
            .filter(|(name, _)| !ref_name::is_internal(name))
        {
            candidates.extend(distinct_values(graph, name, name, values)?);
        }

        // A branch that lost the race to become the default remains an ordinary branch.
        for choice in stored.default_choices(graph.objs)? {
            if choice.name != default {
                let values = choice.value.as_slice();
                candidates.extend(distinct_values(graph, &choice.name, DEFAULT, values)?);
            }
        }

        let mut taken = BTreeSet::from([default.clone()]);
        let mut visible = BTreeMap::new();
        let mut displaced = Vec::new();
        for entry in candidates {
            // git cannot clone a repository in which a branch is not a commit.
            let fits = !entry.pushed_as.starts_with(BRANCHES) || graph.is_commit(entry.to)?;
            if fits && claim_name(&mut taken, &entry.pushed_as) {
                visible.insert(entry.pushed_as.clone(), entry);
            } else {
                displaced.push((entry, fits));
            }
        }
        for (entry, fits) in displaced {
            visible.insert(claim_conflict_name(&mut taken, &entry, fits), entry);
        }
        Ok(Self {
            default,
            visible,
            stored,
        })
    }

    /// Lists the refs that have a conflict name.
    pub fn conflicts(&self) -> impl Iterator<Item = (&String, &VisibleRef)> {
        self.visible
            .iter()
            .filter(|(name, entry)| **name != entry.pushed_as)
    }

    /// Returns the changes that give visible refs new values. `None` deletes a ref.
    ///
    /// # Errors
    /// If a commit cannot be read.
    pub fn plan_updates(
        &self,
        graph: CommitGraph<'_>,
        mut updates: BTreeMap<String, Option<Oid>>,
    ) -> RecordResult<Vec<RecordChange>> {
        for (name, copy) in self.conflicts() {
            let Some(new) = updates.get(&copy.pushed_as).copied() else {
                continue;
            };
            let value = match new {
                Some(new) if supersedes(graph, name, new, copy.to)? => None,
                Some(new) if !supersedes(graph, name, copy.to, new)? => continue,
                // The copy would take over the pushed name, so the copy becomes a ref of its own.
                _ => Some(copy.to),
            };
            updates.entry(name.clone()).or_insert(value);
        }

        // Removals come first: a change also removes what the same commit stored under its key.
        let old = updates.keys().filter_map(|name| self.visible.get(name));
        let removals = old.map(|old| RecordChange::Ref {
            name: old.stored_as.clone(),
            base: old.dots.clone(),
            to: None,
        });
        let new = updates.iter().filter(|(_, to)| to.is_some());
        let additions = new.map(|(name, to)| RecordChange::Ref {
            name: name.clone(),
            base: Vec::new(),
            to: *to,
        });
        Ok(removals.chain(additions).collect())
    }
}

/// Returns whether `new` makes the value `old` redundant. Tags never fast-forward.
fn supersedes(graph: CommitGraph<'_>, name: &str, new: Oid, old: Oid) -> RecordResult<bool> {
    Ok(new == old
        || !name.starts_with(TAGS)
            && graph.is_commit(new)?
            && graph.is_commit(old)?
            && graph.contains(new, &[old])?)
}

/// Returns the values that no other value supersedes, latest first.
fn distinct_values(
    graph: CommitGraph<'_>,
    name: &str,
    key: &str,
    values: &[RefValue],
) -> RecordResult<Vec<VisibleRef>> {
    let mut out: Vec<VisibleRef> = Vec::new();
    for value in values {
        let mut is_redundant = out.iter().any(|entry| entry.to == value.to);
        let mut dots = Vec::new();
        for other in values {
            if supersedes(graph, name, value.to, other.to)? {
                dots.push(other.stamp.dot());
            } else {
                is_redundant |= supersedes(graph, name, other.to, value.to)?;
            }
        }
        if !is_redundant {
            out.push(VisibleRef {
                to: value.to,
                stamp: value.stamp,
                pushed_as: name.to_owned(),
                stored_as: key.to_owned(),
                dots,
            });
        }
    }
    Ok(out)
}

fn claim_name(taken: &mut BTreeSet<String>, name: &str) -> bool {
    ref_name::check(name).is_ok()
        && ref_name::find_blocker(taken, name).is_none()
        && taken.insert(name.to_owned())
}

/// Claims `NAME.conflict-HEX`. If that fails, flattens `NAME` into one short, plain component.
fn claim_conflict_name(taken: &mut BTreeSet<String>, entry: &VisibleRef, fits: bool) -> String {
    let pushed = &entry.pushed_as;
    let suffix = format!(".conflict-{}", entry.to.to_hex_with_len(8));
    let beside = format!("{pushed}{suffix}");
    if fits && claim_name(taken, &beside) {
        return beside;
    }
    let is_branch = fits && pushed.starts_with(BRANCHES);
    let prefix = if is_branch { BRANCHES } else { TAGS };
    let short = pushed.strip_prefix(prefix).unwrap_or(pushed);
    let plain = |c: char| if c.is_ascii_alphanumeric() { c } else { '-' };
    let flat: String = short.chars().map(plain).take(FLAT_NAME_CHARS).collect();
    let mut name = format!("{prefix}{flat}{suffix}");
    let mut attempt = 1_u64;
    while !claim_name(taken, &name) {
        attempt += 1;
        name = format!("{prefix}{flat}-{attempt}{suffix}");
    }
    name
}

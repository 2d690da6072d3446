//! Generates random histories of nodes writing, deleting and moving visible entries.

use std::collections::{BTreeMap, BTreeSet};

use cellfs_base::format::MergeRules;
use testkit::SeededRng;

use crate::merge::intent::is_plain_file;
use crate::merge::visible::{EntryRole, VisibleEntry};
use crate::record::change::RecordChange;
use crate::record::conflict;
use crate::record::model::FileKind;
use crate::record::state::RecordState;
use crate::test_kit::{MergeTestWorld, name};

/// Returns one of the choices. Draws a number even if there is none, as the regression seeds expect.
fn pick<T: Clone>(rng: &mut SeededRng, choices: &[T]) -> Option<T> {
    choices.get(rng.below(choices.len())).cloned()
}

/// The listing expected after a commit: path to content, with `/` for a directory.
pub(super) type TextListing = BTreeMap<String, String>;

/// A generated history with the listing expected after every commit.
pub(super) struct RandomHistory {
    pub(super) world: MergeTestWorld,
    pub(super) expected: Vec<(usize, TextListing)>,
    pub(super) rng: SeededRng,
    /// The kinds of steps to draw from.
    weights: &'static [(&'static str, usize)],
    /// The kinds of steps that the history has.
    pub(super) taken: BTreeSet<&'static str>,
}

/// Selects the kind of generated files.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum HistoryFlavour {
    /// Single words: nothing merges.
    Words,
    /// Several lines: edits may merge.
    Texts,
    /// Like `Texts`, with changing `.gitattributes` files.
    Drivers,
    /// Single words and hard links. Records no expected listings.
    Links,
}

impl HistoryFlavour {
    fn has_texts(self) -> bool {
        matches!(self, Self::Texts | Self::Drivers)
    }
}

impl From<bool> for HistoryFlavour {
    fn from(texts: bool) -> Self {
        if texts { Self::Texts } else { Self::Words }
    }
}

const ATTRIBUTES: &str = ".gitattributes";
const RULES: [&str; 5] = [
    "* merge=union\n",
    "p merge=lww\n",
    "d/* merge=union\nq merge=lww\n",
    "* -merge\n",
    "*.x merge=union\n* merge=unheard-of\n",
];

/// A file long enough for non-overlapping edits.
const LINES: &str = "1\n2\n3\n4\n5\n6\n7\n8\n9\n";

/// Operations and weights. A step draws until an operation is applicable.
pub(super) const WEIGHTS: [(&str, usize); 12] = [
    ("link", 5),
    ("write", 6),
    ("create", 3),
    ("delete", 3),
    ("copy", 4),
    ("rename", 4),
    ("mkdir", 2),
    ("mvdir", 4),
    ("rmdir", 2),
    ("noop", 2),
    ("seal", 2),
    ("save", 4),
];

impl RandomHistory {
    /// Generates the history for `seed`. A further kind of step gives every seed another history,
    /// so recorded seeds leave out the saves.
    pub(super) fn random(seed: u64, flavour: HistoryFlavour, with_saves: bool) -> Self {
        let texts = flavour.has_texts();
        let mut h = Self {
            world: MergeTestWorld::default(),
            expected: Vec::new(),
            rng: SeededRng::new(seed),
            weights: &WEIGHTS[..WEIGHTS.len() - usize::from(!with_saves)],
            taken: BTreeSet::new(),
        };
        let nodes = 3 + h.rng.below(3);
        let steps = 6 + h.rng.below(9);
        let (p, q) = if texts { (LINES, LINES) } else { ("O", "O2") };
        let first = format!("+/p={p}");
        // A third of the histories keep the old rules, a third begin with the new ones, and in the
        // others some nodes switch on their own. No number is drawn, so seeds keep their steps.
        h.world.switches = (seed % 3 == 1).then_some(MergeRules::LATEST);
        let root = h.world.act(0, &[], 1, &[&first, "^/d", "^/e"]);
        let base = h.world.act(0, &[root], 2, &[&format!("+/d/q={q}")]);
        let mut known = vec![BTreeSet::from([root, base]); nodes];
        let mut own = vec![base; nodes];
        for step in 0..steps {
            let node = h.rng.below(nodes);
            for other in own.clone() {
                if h.rng.percent(35) {
                    known[node].extend(h.world.ancestors[other].clone());
                }
            }
            let parents: Vec<usize> = h.world.maximal(&known[node]).into_iter().collect();
            h.world.switches = (seed % 3 == 2 && step % 4 == 2).then_some(MergeRules::LATEST);
            let commit = h.step(node as u64 + 1, &parents, step, flavour);
            known[node].insert(commit);
            own[node] = commit;
        }
        h
    }

    pub(super) fn time_after(&mut self, parents: &[usize]) -> u64 {
        let latest = parents
            .iter()
            .map(|p| self.world.heads[*p].stamp.hlc.0 >> 16);
        latest.max().unwrap_or(0) + 1 + self.rng.below(4)
    }

    fn step(
        &mut self,
        node: u64,
        parents: &[usize],
        step: usize,
        flavour: HistoryFlavour,
    ) -> usize {
        let time = self.time_after(parents);
        let state = self.world.state(parents);
        let sum: usize = self.weights.iter().map(|(_, w)| w).sum();
        for _ in 0..8 {
            let mut at = self.rng.below(sum);
            let mut kind = "noop";
            for &(what, weight) in self.weights {
                if at < weight {
                    kind = what;
                    break;
                }
                at -= weight;
            }
            if kind == "seal" && parents.len() > 1 {
                self.taken.insert(kind);
                return self.world.checkpoint(node, parents, time);
            }
            if kind == "save"
                && let Some(commit) = self.save(node, parents, time, step, flavour)
            {
                self.taken.insert(kind);
                return commit;
            }
            if let Some((note, changes, disk)) = self.act(kind, &state, step, flavour) {
                // With a single parent there is nothing to seal.
                self.taken
                    .insert(if kind == "seal" { "noop" } else { kind });
                let commit = self.world.commit(node, parents, time, &note, &changes);
                if flavour != HistoryFlavour::Links {
                    self.expected.push((commit, disk));
                }
                return commit;
            }
        }
        self.world.commit(node, parents, time, "nothing", &[])
    }

    /// Saves like an editor: one commit creates a temporary file with the edited text, and the next
    /// renames that file over the original. Returns the second commit.
    fn save(
        &mut self,
        node: u64,
        parents: &[usize],
        time: u64,
        step: usize,
        flavour: HistoryFlavour,
    ) -> Option<usize> {
        let state = self.world.state(parents);
        let tree = self.world.tree(&state);
        let mut disk = disk_of(&self.world, &tree);
        let path = pick(&mut self.rng, &paths(&tree, is_plain_file))?;
        let text = if path.ends_with(ATTRIBUTES) {
            pick(&mut self.rng, &RULES)?.to_owned()
        } else {
            new_text(&mut self.rng, &disk[&path], step, flavour.has_texts())
        };
        let w = &mut self.world;
        let temporary = format!("{path}~");
        let changes = w.create(&state, &temporary, Some(&text));
        let created = w.commit(
            node,
            parents,
            time,
            &format!("create {temporary}={text:?}"),
            &changes,
        );
        let changes = w.save(&w.state(&[created]), &temporary, &path);
        let saved = w.commit(
            node,
            &[created],
            time + 1,
            &format!("save {temporary} over {path}"),
            &changes,
        );
        if flavour != HistoryFlavour::Links {
            disk.insert(path, text);
            self.expected.push((saved, disk));
        }
        Some(saved)
    }

    fn act(
        &mut self,
        kind: &str,
        state: &RecordState,
        step: usize,
        flavour: HistoryFlavour,
    ) -> Option<(String, Vec<RecordChange>, TextListing)> {
        let tree = self.world.tree(state);
        let mut disk = disk_of(&self.world, &tree);
        let files: Vec<String> = paths(&tree, |s| s.kind != FileKind::Dir);
        let copies: Vec<String> = paths(&tree, |s| s.role != EntryRole::Main);
        let dirs: Vec<String> = paths(&tree, |s| s.kind == FileKind::Dir);
        let free = |names: &[&str], rng: &mut SeededRng| {
            let mut all = vec![String::new()];
            all.extend(dirs.iter().filter(|d| d.matches('/').count() < 3).cloned());
            let dir = pick(rng, &all)?;
            let path = format!("{dir}/{}", pick(rng, names)?);
            (!tree.contains_key(&path)).then_some(path)
        };
        let w = &mut self.world;
        let rng = &mut self.rng;
        let texts = flavour.has_texts();
        let rules = flavour == HistoryFlavour::Drivers && rng.percent(30);
        match kind {
            "write" => {
                let path = pick(rng, &files)?;
                let text = if path.ends_with(ATTRIBUTES) {
                    pick(rng, &RULES)?.to_owned()
                } else {
                    new_text(rng, &disk[&path], step, texts)
                };
                let changes = w.write(state, &path, &text);
                disk.insert(path.clone(), text.clone());
                Some((format!("write {path}={text:?}"), changes, disk))
            }
            "create" => {
                let names: &[&str] = if rules { &[ATTRIBUTES] } else { &["p", "q"] };
                let path = free(names, rng)?;
                let text = if rules {
                    pick(rng, &RULES)?.to_owned()
                } else if rng.percent(80) {
                    format!("v{step}")
                } else {
                    "O".into()
                };
                let changes = w.create(state, &path, Some(&text));
                disk.insert(path.clone(), text.clone());
                Some((format!("create {path}={text}"), changes, disk))
            }
            "delete" | "rmdir" => {
                let path = pick(rng, if kind == "delete" { &files } else { &dirs })?;
                let changes = w.delete(state, &path);
                disk.retain(|p, _| *p != path && !p.starts_with(&format!("{path}/")));
                Some((format!("rm -r {path}"), changes, disk))
            }
            "copy" => {
                let path = pick(rng, &copies)?;
                if rng.percent(50) {
                    let changes = w.delete(state, &path);
                    disk.remove(&path);
                    return Some((format!("rm copy {path}"), changes, disk));
                }
                let text = format!("v{step}");
                let changes = w.write(state, &path, &text);
                disk.insert(path.clone(), text.clone());
                Some((format!("edit copy {path}={text}"), changes, disk))
            }
            "rename" => {
                let from = pick(rng, &files)?;
                let to = free(&["p", "q"], rng).or_else(|| pick(rng, &files))?;
                if to == from {
                    return None;
                }
                let changes = w.rename(state, &from, &to);
                follow(&mut disk, &tree, &from, &to);
                Some((format!("mv {from} {to}"), changes, disk))
            }
            "link" if flavour == HistoryFlavour::Links => {
                let from = pick(rng, &files)?;
                let to = free(&["p", "q", "r"], rng)?;
                let changes = w.link(state, &from, &to);
                Some((format!("ln {from} {to}"), changes, disk))
            }
            "link" | "save" => None,
            "mkdir" => {
                let path = free(&["d", "e", "p"], rng)?;
                let changes = w.create(state, &path, None);
                disk.insert(path.clone(), "/".into());
                Some((format!("mkdir {path}"), changes, disk))
            }
            "mvdir" => {
                let from = pick(rng, &dirs)?;
                let to = free(&["d", "e", "p"], rng)?;
                if format!("{to}/").starts_with(&format!("{from}/")) {
                    return None;
                }
                let changes = w.rename(state, &from, &to);
                for (path, text) in disk.clone() {
                    if let Some(rest) = path.strip_prefix(&from)
                        && (rest.is_empty() || rest.starts_with('/'))
                    {
                        disk.remove(&path);
                        disk.insert(format!("{to}{rest}"), text);
                    }
                }
                Some((format!("mvdir {from} {to}"), changes, disk))
            }
            "noop" | "seal" => Some(("nothing".into(), Vec::new(), disk)),
            _ => unreachable!("no step for {kind}"),
        }
    }
}

fn new_text(rng: &mut SeededRng, old: &str, step: usize, texts: bool) -> String {
    if texts && old.contains('\n') && rng.percent(90) {
        let mut lines: Vec<String> = old.lines().map(str::to_owned).collect();
        let at = rng.below(lines.len());
        lines[at] = format!("{step}");
        return lines.join("\n") + "\n";
    }
    match rng.below(4) {
        0 => format!("v{}", rng.below(step + 1)),
        _ => format!("v{step}"),
    }
}

pub(super) fn disk_of(
    world: &MergeTestWorld,
    tree: &BTreeMap<String, VisibleEntry>,
) -> TextListing {
    let text = |s: &VisibleEntry| match s.kind {
        FileKind::Dir => "/".to_owned(),
        _ => world.text(&s.blob),
    };
    tree.iter().map(|(p, s)| (p.clone(), text(s))).collect()
}

fn paths(
    tree: &BTreeMap<String, VisibleEntry>,
    keep: impl Fn(&VisibleEntry) -> bool,
) -> Vec<String> {
    let kept = tree.iter().filter(|(_, s)| keep(s));
    kept.map(|(p, _)| p.clone()).collect()
}

/// Updates the expected listing for a rename. The file's conflict copies move along.
fn follow(disk: &mut TextListing, tree: &BTreeMap<String, VisibleEntry>, from: &str, to: &str) {
    let moved = &tree[from];
    let keeper = match moved.role {
        EntryRole::Main => moved.versions.first(),
        EntryRole::Copy { .. } => moved.versions.iter().find(|v| v.is_latest),
    };
    let over = tree.get(to).map(|s| s.versions.clone()).unwrap_or_default();
    let text = disk.remove(from).expect("it is there");
    if let Some(keeper) = keeper
        && !over
            .first()
            .is_some_and(|v| moved.versions.iter().any(|m| m.id == v.id))
    {
        for (n, (path, s)) in tree.iter().enumerate() {
            let follows = s.versions.iter().any(|v| v.id == keeper.id);
            let stays = s.versions.iter().any(|v| v.id != keeper.id);
            if s.role == EntryRole::Main || path == from || path == to || !follows {
                continue;
            }
            let (dir, last) = to.rsplit_once('/').expect("absolute");
            let hex = format!("{:08x}", n + 0x1000);
            let there = format!("{dir}/{}", conflict::name(&name(last), &hex));
            let bytes = disk[path].clone();
            if !stays {
                disk.remove(path);
            }
            disk.insert(there, bytes);
        }
    }
    disk.insert(to.to_owned(), text);
}

//! The invariants checked by the simulator.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use cellfs_base::id::{NodeId, Oid};
use cellfs_base::stamp::Dot;
use cellfs_commits::view::HeadInfo;
use cellfs_model::record::commit;
use cellfs_model::record::commit::has_seen;
use cellfs_network::replicator::HeadAnnouncement;
use cellfs_storage::git::closure;
use cellfs_storage::git::objects::ObjectStore;

use super::author::{ACTION_KINDS, UserAction, text, tokens, tree};
use super::node::SimMachine;
use super::plan::Ms;
use super::world::SimWorld;

/// Record of attempted commits, acknowledged writes and disk rollbacks.
#[derive(Debug, Default)]
pub(super) struct SimLedger {
    /// The machine and action of every attempted commit. An attempt succeeded if the dot is in the
    /// history.
    tried: BTreeMap<Dot, (usize, UserAction)>,
    /// The commit announced for a dot.
    announced: BTreeMap<Dot, Oid>,
    /// Acknowledged tokens, with the machine and the time.
    acknowledged: Vec<(u64, usize, Ms)>,
    /// Machines that lost the data written since the given time.
    forgot: Vec<(usize, Ms)>,
    /// Former members.
    pub(super) gone: BTreeSet<NodeId>,
    /// Number of nodes that joined after the start.
    pub(super) joined: usize,
    /// Announcements received by dishonest nodes.
    pub(super) overheard: Vec<(HeadAnnouncement, Option<Vec<u8>>)>,
}

impl SimLedger {
    pub(super) fn tried(&mut self, dot: Dot, m: usize, act: UserAction) {
        self.tried.insert(dot, (m, act));
    }

    pub(super) fn tries(&self) -> usize {
        self.tried.len()
    }

    /// Counts the attempted commits for each of [`ACTION_KINDS`].
    pub(super) fn count_actions(&self) -> [usize; ACTION_KINDS.len()] {
        let notes = || self.tried.values().map(|(_, act)| &act.note);
        ACTION_KINDS.map(|kind| notes().filter(|note| note.starts_with(kind)).count())
    }

    pub(super) fn acknowledged(&mut self, m: usize, now: Ms, act: &UserAction) {
        let all = act.wrote.iter().map(|t| (*t, m, now));
        self.acknowledged.extend(all);
    }

    pub(super) fn forgot(&mut self, m: usize, since: Ms) {
        self.forgot.push((m, since));
    }

    /// Checks that a dot is never reused, even after a disk rollback.
    pub(super) fn announced(&mut self, head: &HeadAnnouncement) -> Result<(), String> {
        let dot = Dot {
            branch: head.branch,
            seq: head.seq,
        };
        let first = *self.announced.entry(dot).or_insert(head.id);
        if first != head.id {
            return Err(format!("{} and {first} are both called {dot:?}", head.id));
        }
        Ok(())
    }

    pub(super) fn overheard(&mut self, head: HeadAnnouncement, pack: Option<&Vec<u8>>) {
        self.overheard.push((head, pack.cloned()));
    }
}

/// Checks that the closure of a node's heads is on the node's disk.
pub(super) fn check_closure(n: &SimMachine) -> Result<BTreeSet<Oid>, String> {
    let mut seen = HashSet::new();
    let run = n.run.as_ref().ok_or("it does not run")?;
    let mut stack: Vec<Oid> = run.view.heads.iter().map(|h| h.id).collect();
    while let Some(id) = stack.pop() {
        if !seen.insert(id) {
            continue;
        }
        let found = n.disk.find(&id).map_err(|e| e.to_string())?;
        let Some(o) = found else {
            return Err(format!("{}: a head without {id}", n.author.name));
        };
        closure::children(&id, &o, &mut stack).map_err(|e| e.to_string())?;
    }
    Ok(seen.into_iter().collect())
}

fn honest(w: &SimWorld) -> impl Iterator<Item = &SimMachine> {
    w.nodes.iter().filter(|n| !n.liar && !n.left)
}

/// Checks that the honest nodes have the same view. The error names a differing node.
pub(super) fn agree(w: &SimWorld) -> Result<(), String> {
    let mut first: Option<&SimMachine> = None;
    for n in honest(w) {
        let Some(run) = &n.run else {
            return Err(format!("{} does not run", n.author.name));
        };
        let Some(f) = first.and_then(|f| f.run.as_ref()) else {
            first = Some(n);
            continue;
        };
        let ids =
            |v: &cellfs_commits::view::View| -> Vec<Oid> { v.heads.iter().map(|h| h.id).collect() };
        let a = &f.view;
        let b = &run.view;
        let same = a.state == b.state && a.commit == b.commit && a.tree == b.tree;
        if !same || ids(a) != ids(b) {
            let heads = |v| {
                let short = |id: &Oid| id.to_string().chars().take(8).collect::<String>();
                ids(v).iter().map(short).collect::<Vec<_>>()
            };
            return Err(format!(
                "{} shows {:?} and {} shows {:?}",
                first.map_or("", |f| f.author.name.as_str()),
                heads(a),
                n.author.name,
                heads(b)
            ));
        }
    }
    Ok(())
}

/// Counts the commits made by honest nodes.
pub(super) fn commits(w: &SimWorld) -> u64 {
    honest(w).map(|n| n.disk.commits()).sum()
}

/// Checks the invariants that must hold at quiescence.
pub(super) fn final_invariants(w: &SimWorld) -> Result<(), String> {
    agree(w)?;
    let few = honest(w).take(if w.nodes.len() > 100 { 5 } else { usize::MAX });
    let mut objects = BTreeSet::new();
    for n in few {
        objects = check_closure(n)?;
    }
    let Some(n) = honest(w).next() else {
        return Ok(());
    };
    let Some(run) = &n.run else { return Ok(()) };
    let branches: BTreeSet<_> = run.view.heads.iter().map(|h| h.stamp.branch).collect();
    if branches.len() != run.view.heads.len() {
        return Err("two heads of one branch".to_owned());
    }
    // A machine has at most one head, plus one per rollback.
    let most = w.nodes.len() + w.ledger.forgot.len();
    if branches.len() > most {
        return Err(format!("{} heads of {most} machines", branches.len()));
    }
    let seen = run.view.seen();
    check_authorship(w, n)?;

    // No acknowledged write is lost.
    let all = tree(&run.view, &run.cache);
    let mut shown = BTreeSet::new();
    for s in all.values().filter(|s| s.dirs.is_empty()) {
        shown.extend(tokens(&text(&*run.view.stage, &s.blob)));
    }
    let mut wrote = BTreeSet::new();
    let mut ended = BTreeSet::new();
    let came = w.ledger.tried.iter().filter(|(d, _)| has_seen(&seen, **d));
    for (_, (_, act)) in came {
        wrote.extend(act.wrote.iter().copied());
        ended.extend(act.ended.iter().copied());
        let missing = act.blobs.iter().find(|b| {
            let kind = cellfs_storage::git::objects::ObjectKind::Blob;
            !objects.contains(&cellfs_storage::git::objects::id_of(kind, b))
        });
        // An action without effect need not leave a blob.
        if missing.is_some() && act.wrote.iter().any(|t| shown.contains(t)) {
            return Err(format!("{} is shown and not in the history", act.note));
        }
    }
    let fixed = wrote.iter().map(|t| (*t, usize::MAX, 0));
    for (token, m, at) in w.ledger.acknowledged.iter().copied().chain(fixed) {
        let forgotten = w
            .ledger
            .forgot
            .iter()
            .any(|(of, when)| *of == m && *when <= at);
        if forgotten && !wrote.contains(&token) {
            continue;
        }
        if !shown.contains(&token) && !ended.contains(&token) {
            return Err(format!("t{token}, written at machine {m}, is lost"));
        }
    }
    Ok(())
}

/// Checks that every commit in the history was attempted by the stated author.
fn check_authorship(w: &SimWorld, n: &SimMachine) -> Result<(), String> {
    let run = n.run.as_ref().ok_or("it does not run")?;
    let mut visited = BTreeSet::new();
    let mut stack: Vec<Oid> = run.view.heads.iter().map(|h| h.id).collect();
    while let Some(id) = stack.pop() {
        if !visited.insert(id) {
            continue;
        }
        let c = commit::decode(&*n.disk, &id).map_err(|e| e.to_string())?;
        let dot = c.head.stamp.dot();
        let Some((by, _)) = w.ledger.tried.get(&dot) else {
            return Err(format!("commit {id} was made for nothing"));
        };
        if w.nodes[*by].id() != c.head.node {
            return Err(format!("commit {id} was made in the name of another"));
        }
        stack.extend(c.frontier);
    }
    Ok(())
}

/// Formats a head: commit id, author's machines, branch and sequence number.
fn name_of(w: &SimWorld, h: &HeadInfo) -> String {
    let id = h.id.to_string();
    let by: Vec<usize> = (0..w.nodes.len())
        .filter(|m| w.nodes[*m].id() == h.node)
        .collect();
    let at = h.stamp.branch.0 % 1000;
    format!("{:.8} by {by:?} ..{at}/{}", id, h.stamp.seq)
}

/// Describes the plan and the machines' heads, for failure messages.
pub(super) fn describe_run(w: &SimWorld) -> String {
    let plan = format!("{:?}", w.plan);
    let nodes = w.nodes.iter().enumerate().map(|(m, n)| {
        let heads = n.run.iter().flat_map(|r| r.view.heads.iter());
        let heads: Vec<String> = heads.map(|h| name_of(w, h)).collect();
        let what = [(n.liar, "liar"), (n.left, "left"), (!n.is_up(), "down")];
        let what: Vec<&str> = what.iter().filter(|(is, _)| *is).map(|(_, s)| *s).collect();
        format!(
            "machine {m} {}: {} {what:?}",
            n.id().short(),
            heads.join(", ")
        )
    });
    let nodes: Vec<String> = nodes.collect();
    format!("{plan}\n{}", nodes.join("\n"))
}

//! Builds test histories from user operations, with arbitrary commit parents.

#![allow(missing_docs, missing_debug_implementations)]

use std::collections::{BTreeMap, BTreeSet};

use cellfs_base::format::MergeRules;
use cellfs_base::id::{BranchId, FileId, NodeId, Oid};
use cellfs_base::name::EntryName;
use cellfs_base::stamp::{Dot, Hlc, Stamp};
use cellfs_storage::git::objects::{MemoryStore, ObjectKind, ObjectStore};

use crate::merge::intent;
use crate::merge::intent::{EntryTarget, IntentContext};
use crate::merge::join::{MergeHead, join};
use crate::merge::visible::{EntryRole, VersionRef, VisibleEntry, list};
use crate::record::cache::TrieCache;
use crate::record::change::{MetadataUpdate, RecordChange, apply};
use crate::record::commit::{NewRecordCommit, join_seen};
use crate::record::draft::DotResolver;
use crate::record::model::{FileKind, Record};
use crate::record::state::RecordState;
use crate::record::trie::{TrieEntry, visit_differing};
use crate::record::{RecordResult, RecordStore, commit};

/// An in-memory volume history. Commits are addressed by index.
#[derive(Default)]
pub struct MergeTestWorld {
    pub objs: MemoryStore,
    pub cache: TrieCache,
    pub heads: Vec<MergeHead>,
    pub ancestors: Vec<BTreeSet<usize>>,
    dots: BTreeMap<Dot, Oid>,
    seqs: BTreeMap<BranchId, u64>,
    births: u64,
    /// The rules of each commit.
    pub rules: Vec<MergeRules>,
    /// Makes the next commit a switch to these rules. Other commits inherit their rules.
    pub switches: Option<MergeRules>,
    /// The content commit referenced by new record commits.
    pub content: Option<Oid>,
    /// A description per commit, for failure messages.
    pub notes: Vec<String>,
    /// Per commit: file, blob, and whether the blob was written rather than re-asserted.
    pub written: Vec<Vec<(FileId, Oid, bool)>>,
    /// Per commit: file and blob of the removed versions.
    pub ended: Vec<BTreeSet<(FileId, Oid)>>,
}

impl DotResolver for MergeTestWorld {
    fn record_commit(&self, dot: Dot) -> RecordResult<Option<Oid>> {
        Ok(self.dots.get(&dot).copied())
    }
}

/// The history below a new commit with the given rules.
struct CommitDots<'a>(&'a MergeTestWorld, MergeRules);

impl DotResolver for CommitDots<'_> {
    fn record_commit(&self, dot: Dot) -> RecordResult<Option<Oid>> {
        self.0.record_commit(dot)
    }

    fn rules(&self) -> MergeRules {
        self.1
    }
}

pub fn name(s: &str) -> EntryName {
    EntryName::new(s).expect("a valid name")
}

fn split(path: &str) -> (&str, EntryName) {
    let (dir, last) = path.rsplit_once('/').unwrap_or(("", path));
    (dir, name(last))
}

impl MergeTestWorld {
    pub fn src(&self) -> RecordStore<'_> {
        RecordStore::new(&self.objs, &self.cache)
    }

    pub fn blob(&self, text: &str) -> Oid {
        let data = text.as_bytes().to_vec();
        self.objs.put(ObjectKind::Blob, data).expect("memory")
    }

    pub fn heads(&self, commits: &[usize]) -> Vec<MergeHead> {
        commits.iter().map(|c| self.heads[*c].clone()).collect()
    }

    pub fn maximal(&self, commits: &BTreeSet<usize>) -> BTreeSet<usize> {
        let below = |a: usize| {
            commits
                .iter()
                .any(|b| *b != a && self.ancestors[*b].contains(&a))
        };
        commits.iter().copied().filter(|a| !below(*a)).collect()
    }

    pub fn state(&self, commits: &[usize]) -> RecordState {
        join(self.src(), self, &self.heads(commits)).expect("joins")
    }

    pub fn fresh(&mut self) -> FileId {
        self.births += 1;
        FileId {
            branch: 77,
            n: self.births,
        }
    }

    /// Commits `changes` on top of `parents` and returns the commit index.
    pub fn commit(
        &mut self,
        node: u64,
        parents: &[usize],
        time: u64,
        note: &str,
        changes: &[RecordChange],
    ) -> usize {
        let before = self.state(parents);
        let branch = BranchId(node + 1);
        let seq = self.seqs.get(&branch).copied().unwrap_or(0) + 1;
        self.seqs.insert(branch, seq);
        let stamp = Stamp {
            hlc: Hlc(time << 16),
            branch,
            seq,
        };
        let inherited = parents.iter().map(|parent| self.rules[*parent]).max();
        let rules = self.switches.take().or(inherited).unwrap_or_default();
        self.rules.push(rules);
        let dots = CommitDots(self, rules);
        let state = apply(self.src(), &dots, &before, stamp, changes).expect("applies");
        let heads = self.heads(parents);
        let own = [(branch, seq)];
        let vectors = heads.iter().map(|h| h.seen.as_slice()).chain([&own[..]]);
        let seen = join_seen(vectors);
        let head = commit::RecordHeader {
            stamp,
            node: NodeId([0; 32]),
            content: self.content,
            files_created: self.births,
            seen,
            unrecorded: Vec::new(),
            frontier: 0,
            rules,
        };
        let new = NewRecordCommit {
            head,
            state,
            frontier: heads.iter().map(|h| h.commit).collect(),
            tips: Vec::new(),
        };
        let id = commit::encode(&self.objs, new).expect("encodes");
        let read = commit::decode(&self.objs, &id).expect("decodes");
        self.heads.push(MergeHead::from(&read));
        self.dots.insert(stamp.dot(), id);
        let index = self.heads.len() - 1;
        let mut ancestors = BTreeSet::from([index]);
        for p in parents {
            ancestors.extend(&self.ancestors[*p]);
        }
        self.ancestors.push(ancestors);
        self.notes.push(format!(
            "c{index} <- {parents:?} at {time} node {node} {rules:?}: {note}"
        ));
        self.account(&before, &state, stamp, changes);
        index
    }

    /// Adds a checkpoint commit without changes.
    pub fn checkpoint(&mut self, node: u64, parents: &[usize], time: u64) -> usize {
        self.commit(node, parents, time, "seal", &[])
    }

    /// Adds the commit that switches to the latest rules.
    pub fn switch(&mut self, node: u64, parents: &[usize], time: u64) -> usize {
        self.switches = Some(MergeRules::LATEST);
        self.commit(node, parents, time, "switch", &[])
    }

    /// Records the blobs written and removed by a commit.
    fn account(
        &mut self,
        before: &RecordState,
        after: &RecordState,
        stamp: Stamp,
        changes: &[RecordChange],
    ) {
        let mut written = Vec::new();
        let mut ended = BTreeSet::new();
        let meant: BTreeSet<FileId> = changes
            .iter()
            .filter_map(|c| match c {
                RecordChange::Create { id, .. } | RecordChange::Write { id, .. } => Some(*id),
                _ => None,
            })
            .collect();
        let rows = differing::<Record>(self.src(), &[before.ids, after.ids]);
        for (id, row) in rows.expect("memory") {
            let old = row[0].clone();
            let new = row[1].clone();
            let new_content = new.as_ref().map_or(&[][..], |r| r.visible_versions());
            // Include hidden versions, because any operation on the file removes hidden versions.
            let hidden = old.as_ref().filter(|_| !new_content.is_empty());
            let hidden = hidden.map_or(&[][..], |r| &r.content);
            let all = old.as_ref().map_or(&[][..], |r| r.visible_versions());
            for c in all.iter().chain(hidden) {
                let kept = new.as_ref().map_or(&[][..], |r| &r.content);
                let stays = new_content.iter().chain(kept).any(|n| n.stamp == c.stamp);
                let again = new_content
                    .iter()
                    .any(|n| n.stamp == stamp && n.blob == c.blob && !meant.contains(&id));
                if !stays && !again && is_bytes(c.kind) {
                    ended.insert((id, c.blob));
                }
            }
            let moved = new
                .as_ref()
                .is_some_and(|r| r.location.iter().any(|l| l.stamp == stamp));
            // A hard link keeps the content seen by the author alive.
            for target in new_content.iter().filter_map(|c| c.kind.link_target()) {
                let new = new_content.iter().any(|c| c.stamp == stamp) || moved;
                let file = after.record(self.src(), target).expect("memory");
                for c in file
                    .iter()
                    .flat_map(|f| f.visible_versions())
                    .filter(|_| new)
                {
                    written.push((target, c.blob, false));
                }
            }
            for c in new_content.iter().filter(|c| is_bytes(c.kind)) {
                if c.stamp == stamp || moved {
                    written.push((id, c.blob, c.stamp == stamp && meant.contains(&id)));
                }
            }
        }
        self.written.push(written);
        self.ended.push(ended);
    }

    /// Returns the visible entries by path.
    pub fn tree(&self, state: &RecordState) -> BTreeMap<String, VisibleEntry> {
        let mut out = BTreeMap::new();
        let mut todo = vec![(String::new(), vec![FileId::ROOT])];
        while let Some((path, dirs)) = todo.pop() {
            for s in list(self.src(), state, &dirs).expect("lists") {
                let at = format!("{path}/{}", s.name);
                if s.kind == FileKind::Dir {
                    todo.push((at.clone(), s.dirs.clone()));
                }
                out.insert(at, s);
            }
        }
        out
    }

    /// Returns the visible content by path, with `/` as the content of a directory.
    pub fn disk(&self, commits: &[usize]) -> BTreeMap<String, String> {
        let tree = self.tree(&self.state(commits));
        let text = |s: &VisibleEntry| match s.kind {
            FileKind::Dir => "/".to_owned(),
            _ => self.text(&s.blob),
        };
        tree.iter().map(|(p, s)| (p.clone(), text(s))).collect()
    }

    pub fn text(&self, blob: &Oid) -> String {
        let data = self.objs.get(blob, ObjectKind::Blob).expect("a blob");
        String::from_utf8_lossy(&data).into_owned()
    }

    pub fn dirs(&self, state: &RecordState, path: &str) -> Vec<FileId> {
        if path.is_empty() {
            return vec![FileId::ROOT];
        }
        self.tree(state)[path].dirs.clone()
    }

    /// Returns the changes for creating a file or directory.
    pub fn create(
        &mut self,
        state: &RecordState,
        path: &str,
        text: Option<&str>,
    ) -> Vec<RecordChange> {
        let (dir, last) = split(path);
        let dirs = self.dirs(state, dir);
        let bytes = match text {
            Some(text) => (FileKind::File, self.blob(text)),
            None => (FileKind::Dir, Oid::null(gix_hash::Kind::Sha1)),
        };
        let target = EntryTarget {
            dirs: &dirs,
            name: &last,
        };
        intent::create(target, self.fresh(), bytes)
    }

    /// Returns the changes for writing a file.
    pub fn write(&mut self, state: &RecordState, path: &str, text: &str) -> Vec<RecordChange> {
        let fresh = self.fresh();
        let shown = &self.tree(state)[path];
        let bytes = (FileKind::File, self.blob(text));
        intent::write(self.intent_context(state), shown, bytes, fresh).expect("reads")
    }

    fn intent_context<'a>(&'a self, state: &'a RecordState) -> IntentContext<'a> {
        IntentContext {
            src: self.src(),
            state,
        }
    }

    /// Returns the changes for a recursive delete.
    pub fn delete(&self, state: &RecordState, path: &str) -> Vec<RecordChange> {
        let tree = self.tree(state);
        let below = format!("{path}/");
        let inside = tree.iter().rev().filter(|(p, _)| p.starts_with(&below));
        let all: Vec<&VisibleEntry> = inside.map(|(_, s)| s).chain([&tree[path]]).collect();
        let versions: Vec<VersionRef> = all.iter().flat_map(|s| s.versions.clone()).collect();
        let each = all.into_iter().flat_map(|shown| {
            intent::delete_in_batch(self.intent_context(state), shown, &versions).expect("reads")
        });
        each.collect()
    }

    /// Returns the changes for a rename.
    pub fn rename(&mut self, state: &RecordState, from: &str, to: &str) -> Vec<RecordChange> {
        let fresh = self.fresh();
        let tree = self.tree(state);
        let (dir, last) = split(to);
        let dirs = self.dirs(state, dir);
        let target = EntryTarget {
            dirs: &dirs,
            name: &last,
        };
        intent::rename(
            self.intent_context(state),
            &tree[from],
            target,
            tree.get(to),
            fresh,
        )
        .expect("reads")
    }

    /// Returns the changes for creating a hard link.
    pub fn link(&mut self, state: &RecordState, from: &str, to: &str) -> Vec<RecordChange> {
        let fresh = self.fresh();
        let own = self.fresh();
        let tree = self.tree(state);
        let (dir, last) = split(to);
        let dirs = self.dirs(state, dir);
        let target = EntryTarget {
            dirs: &dirs,
            name: &last,
        };
        intent::link(self.intent_context(state), &tree[from], target, fresh, own).expect("reads")
    }

    /// Returns the changes that a mount commits for a save-by-rename; see `src/volume/fs/save.rs`.
    pub fn save(&mut self, state: &RecordState, from: &str, to: &str) -> Vec<RecordChange> {
        let tree = self.tree(state);
        let new = &tree[from];
        let old = &tree[to];
        if !(intent::is_plain_file(new) && intent::is_plain_file(old)) {
            return self.rename(state, from, to);
        }
        let fresh = self.fresh();
        let ctx = self.intent_context(state);
        let written = intent::write_over(ctx, old.id(), old, (new.kind, new.blob), fresh);
        [intent::delete(ctx, new), written]
            .map(|changes| changes.expect("reads"))
            .concat()
    }

    /// Returns the changes for creating a symbolic link.
    fn symlink(&mut self, state: &RecordState, path: &str, to: &str) -> Vec<RecordChange> {
        let (dir, last) = split(path);
        let dirs = self.dirs(state, dir);
        let target = EntryTarget {
            dirs: &dirs,
            name: &last,
        };
        intent::create(target, self.fresh(), (FileKind::Symlink, self.blob(to)))
    }

    /// Returns the changes for setting `mode` (octal), `mtime` or an extended attribute. An empty
    /// value removes the attribute.
    fn set(&self, state: &RecordState, path: &str, field: &str, value: &str) -> Vec<RecordChange> {
        let field = match field {
            "mode" => MetadataUpdate::SetMode(u32::from_str_radix(value, 8).expect("octal")),
            "mtime" => MetadataUpdate::SetMtime(value.parse().expect("a number")),
            _ => MetadataUpdate::SetXattr {
                name: field.as_bytes().to_vec(),
                value: (!value.is_empty()).then(|| value.as_bytes().to_vec()),
            },
        };
        intent::set_fields(&self.tree(state)[path], &[field])
    }

    /// Creates, writes (`+path=text`, `=path=text`), deletes (`-path`), makes directories
    /// (`^path`), symbolic links (`@path=target`), renames (`a>b`), saves (`a>>b`), links
    /// (`a~~b`) and sets fields (`!path:field=value`), in one commit.
    pub fn act(&mut self, node: u64, parents: &[usize], time: u64, acts: &[&str]) -> usize {
        let state = self.state(parents);
        let mut changes = Vec::new();
        for act in acts {
            changes.extend(self.parse(&state, act));
        }
        self.commit(node, parents, time, &acts.join(" "), &changes)
    }

    /// Makes the node's next commit reuse the last sequence number.
    pub fn roll_back(&mut self, node: u64) {
        let seq = self.seqs.get_mut(&BranchId(node + 1));
        *seq.expect("a commit of the node") -= 1;
    }

    fn parse(&mut self, state: &RecordState, act: &str) -> Vec<RecordChange> {
        if let Some((from, to)) = act.split_once(">>") {
            return self.save(state, from, to);
        }
        if let Some((from, to)) = act.split_once('>') {
            return self.rename(state, from, to);
        }
        if let Some((from, to)) = act.split_once("~~") {
            return self.link(state, from, to);
        }

        let rest = &act[1..];
        match (&act[..1], rest.split_once('=')) {
            ("+", Some((path, text))) => self.create(state, path, Some(text)),
            ("=", Some((path, text))) => self.write(state, path, text),
            ("-", None) => self.delete(state, rest),
            ("^", None) => self.create(state, rest, None),
            ("@", Some((path, to))) => self.symlink(state, path, to),
            ("!", Some((at, value))) => {
                let (path, field) = at.split_once(':').expect("a path and a field");
                self.set(state, path, field, value)
            }
            _ => panic!("no act: {act}"),
        }
    }
}

fn is_bytes(kind: FileKind) -> bool {
    kind != FileKind::Dir && kind.link_target().is_none()
}

/// Returns the original path and the blob of every conflict copy.
pub fn copies(tree: &BTreeMap<String, VisibleEntry>) -> BTreeSet<(String, Oid)> {
    tree.iter()
        .filter_map(|(path, s)| match &s.role {
            EntryRole::Copy { of } => {
                let (dir, _) = path.rsplit_once('/')?;
                Some((format!("{dir}/{of}"), s.blob))
            }
            EntryRole::Main => None,
        })
        .collect()
}

type TrieDiffRow<T> = (<T as TrieEntry>::Id, Vec<Option<T>>);

/// Returns the entries differing between the tries, in key order.
pub(crate) fn differing<T: TrieEntry>(
    src: RecordStore<'_>,
    roots: &[Oid],
) -> RecordResult<Vec<TrieDiffRow<T>>> {
    let mut out = Vec::new();
    visit_differing(src, roots, &mut |id, row: &[Option<&T>]| {
        out.push((id, row.iter().map(|e| e.cloned()).collect()));
        Ok(())
    })?;
    Ok(out)
}

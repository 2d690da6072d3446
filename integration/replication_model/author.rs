//! Generates random user operations on a view, as journal patches and commit changes.
//!
//! Every write adds a unique token to a file. An operation that removes a visible token *ends* the
//! token. A token that was never ended must stay visible somewhere.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use cellfs_base::id::{FileId, Oid};
use cellfs_base::name::EntryName;
use cellfs_commits::journal::JournalPatch;
use cellfs_commits::view::View;
use cellfs_model::merge::intent;
use cellfs_model::merge::intent::{EntryTarget, IntentContext};
use cellfs_model::merge::visible::{VisibleEntry, list};
use cellfs_model::record::RecordStore;
use cellfs_model::record::cache::TrieCache;
use cellfs_model::record::change::{MetadataUpdate, RecordChange};
use cellfs_model::record::model::FileKind;
use cellfs_storage::git::objects::{ObjectKind, ObjectStore, id_of};
use cellfs_volume::history::counters::BranchCounters;
use testkit::SeededRng;

/// Few names, to provoke collisions.
const NAMES: [&str; 4] = ["p", "q", "d", "e"];
const LINES: usize = 6;
const DEPTH_MAX: usize = 4;
/// The kinds of operations. The note of an operation starts with its kind.
pub(super) const ACTION_KINDS: [&str; 7] = [
    "write", "create", "delete", "rename", "make", "save", "remove",
];

/// A user operation, as journal patches and as commit changes.
#[derive(Debug, Clone, Default)]
pub(super) struct UserAction {
    pub(super) patches: Vec<JournalPatch>,
    pub(super) changes: Vec<RecordChange>,
    pub(super) blobs: Vec<Vec<u8>>,
    /// The tokens added and the visible tokens removed.
    pub(super) wrote: BTreeSet<u64>,
    pub(super) ended: BTreeSet<u64>,
    pub(super) note: String,
}

/// The entries of a view, by path.
pub(super) type EntriesByPath = BTreeMap<String, VisibleEntry>;

pub(super) fn tree(view: &View, cache: &TrieCache) -> EntriesByPath {
    let src = RecordStore::new(&*view.stage, cache);
    let mut out = BTreeMap::new();
    let mut open = vec![(String::new(), vec![FileId::ROOT])];
    while let Some((path, dirs)) = open.pop() {
        for s in list(src, &view.state, &dirs).expect("a view is whole") {
            let at = format!("{path}/{}", s.name);
            if s.kind == FileKind::Dir {
                open.push((at.clone(), s.dirs.clone()));
            }
            out.insert(at, s);
        }
    }
    out
}

pub(super) fn text(objs: &dyn ObjectStore, blob: &Oid) -> String {
    let data: Arc<Vec<u8>> = objs.get(blob, ObjectKind::Blob).expect("a view is whole");
    String::from_utf8_lossy(&data).into_owned()
}

/// The tokens in a text.
pub(super) fn tokens(text: &str) -> BTreeSet<u64> {
    text.lines()
        .filter_map(|l| l.strip_prefix('t')?.parse().ok())
        .collect()
}

/// A simulated user working on a view.
pub(super) struct SimUser<'a> {
    pub(super) view: &'a View,
    pub(super) cache: &'a TrieCache,
    pub(super) counters: &'a mut BranchCounters,
    pub(super) rng: &'a mut SeededRng,
    /// The next token.
    pub(super) token: &'a mut u64,
    pub(super) now_ns: i64,
}

impl SimUser<'_> {
    fn sight(&self) -> IntentContext<'_> {
        IntentContext {
            src: RecordStore::new(&*self.view.stage, self.cache),
            state: &self.view.state,
        }
    }

    fn tokens_at(&self, s: &VisibleEntry) -> BTreeSet<u64> {
        if s.kind != FileKind::File {
            return BTreeSet::new();
        }
        tokens(&text(&*self.view.stage, &s.blob))
    }

    fn fresh_token(&mut self) -> u64 {
        *self.token += 1;
        *self.token
    }

    /// Returns a random operation, or `None` if several attempts find nothing applicable.
    pub(super) fn act(&mut self) -> Option<UserAction> {
        let all = tree(self.view, self.cache);
        for _ in 0..6 {
            let done = match self.rng.below(100) {
                0..28 => self.write(&all),
                28..50 => self.create(&all),
                50..58 => self.delete(&all),
                58..72 => self.rename(&all, FileKind::File),
                72..80 => self.make_dir(&all),
                80..90 => self.rename(&all, FileKind::Dir),
                90..95 => self.save(&all),
                _ => self.remove_dir(&all),
            };
            if done.is_some() {
                return done;
            }
        }
        None
    }

    fn some(&mut self, all: &EntriesByPath, kind: FileKind) -> Option<String> {
        let fit = all.iter().filter(|(_, s)| s.kind == kind);
        let fit: Vec<&String> = fit.map(|(p, _)| p).collect();
        self.rng.pick(&fit).cloned()
    }

    fn some_dir(&mut self, all: &EntriesByPath) -> (String, Vec<FileId>) {
        let path = self.some(all, FileKind::Dir);
        match path.filter(|p| p.matches('/').count() < DEPTH_MAX && self.rng.permille(600)) {
            Some(path) => (path.clone(), all[&path].dirs.clone()),
            None => (String::new(), vec![FileId::ROOT]),
        }
    }

    fn some_name(&mut self) -> EntryName {
        let name = NAMES[self.rng.below(NAMES.len())];
        EntryName::new(name).expect("a valid name")
    }

    fn create(&mut self, all: &EntriesByPath) -> Option<UserAction> {
        let (path, dirs) = self.some_dir(all);
        let name = self.some_name();
        let at = format!("{path}/{name}");
        if all.contains_key(&at) {
            return None;
        }
        let token = self.fresh_token();
        let mut bytes = format!("t{token}\n");
        if self.rng.permille(600) {
            for n in 0..LINES {
                bytes += &format!("line {n}\n");
            }
        }
        let id = self.counters.allocate_file_id();
        let target = EntryTarget {
            dirs: &dirs,
            name: &name,
        };
        let data = bytes.into_bytes();
        let blob = id_of(ObjectKind::Blob, &data);
        let null = Oid::null(id_of(ObjectKind::Blob, b"").kind());
        let logged = intent::create(target, id, (FileKind::File, null));
        let mut changes = intent::create(target, id, (FileKind::File, blob));
        changes.push(self.mtime(id));
        let mut patches: Vec<JournalPatch> = logged.into_iter().map(JournalPatch::Meta).collect();
        patches.push(JournalPatch::Bytes {
            id,
            at: 0,
            data: data.clone(),
            mtime: self.now_ns,
        });
        Some(UserAction {
            patches,
            changes,
            blobs: vec![data],
            wrote: BTreeSet::from([token]),
            ended: BTreeSet::new(),
            note: format!("create {at} t{token}"),
        })
    }

    fn mtime(&self, id: FileId) -> RecordChange {
        RecordChange::Field {
            id,
            field: MetadataUpdate::SetMtime(self.now_ns),
        }
    }

    fn write(&mut self, all: &EntriesByPath) -> Option<UserAction> {
        let path = self.some(all, FileKind::File)?;
        let shown = &all[&path];
        let old = text(&*self.view.stage, &shown.blob);
        let before = tokens(&old);
        let token = self.fresh_token();
        let mut lines: Vec<String> = old.lines().map(str::to_owned).collect();
        match lines.len() {
            0 | 1 => lines = vec![format!("t{token}")],
            n => {
                let at = self.rng.below(n);
                lines[at] = format!("t{token}");
            }
        }
        let bytes = lines.join("\n") + "\n";
        let after = tokens(&bytes);
        let data = bytes.into_bytes();
        let blob = id_of(ObjectKind::Blob, &data);
        let fresh = self.counters.allocate_file_id();
        let changes = intent::write_over(
            self.sight(),
            shown.id(),
            shown,
            (FileKind::File, blob),
            fresh,
        );
        let mut changes = changes.expect("a view is whole");
        changes.push(self.mtime(shown.id()));
        Some(UserAction {
            patches: self.write_patches(shown, &data),
            changes,
            blobs: vec![data],
            wrote: BTreeSet::from([token]),
            ended: before.difference(&after).copied().collect(),
            note: format!("write {path} t{token}"),
        })
    }

    /// Returns what a mount journals when a file gets other bytes.
    fn write_patches(&self, shown: &VisibleEntry, data: &[u8]) -> Vec<JournalPatch> {
        let id = shown.id();
        let mtime = self.now_ns;
        let open = JournalPatch::Open {
            id,
            base: shown.versions.iter().map(|v| v.content).collect(),
            kind: FileKind::File,
            blob: shown.blob,
        };
        let bytes = JournalPatch::Bytes {
            id,
            at: 0,
            data: data.to_vec(),
            mtime,
        };
        vec![open, JournalPatch::Size { id, len: 0, mtime }, bytes]
    }

    fn meta(&self, changes: Vec<RecordChange>, ended: BTreeSet<u64>, note: String) -> UserAction {
        UserAction {
            patches: changes.iter().cloned().map(JournalPatch::Meta).collect(),
            changes,
            ended,
            note,
            ..UserAction::default()
        }
    }

    fn delete(&mut self, all: &EntriesByPath) -> Option<UserAction> {
        let path = self.some(all, FileKind::File)?;
        let shown = &all[&path];
        let changes = intent::delete(self.sight(), shown).expect("a view is whole");
        Some(self.meta(changes, self.tokens_at(shown), format!("delete {path}")))
    }

    fn remove_dir(&mut self, all: &EntriesByPath) -> Option<UserAction> {
        let path = self.some(all, FileKind::Dir)?;
        let below = format!("{path}/");
        let mut changes = Vec::new();
        let mut ended = BTreeSet::new();
        let inside = all.iter().rev().filter(|(p, _)| p.starts_with(&below));
        let inside: Vec<&VisibleEntry> = inside.map(|(_, s)| s).collect();
        let versions: Vec<_> = inside.iter().flat_map(|s| s.versions.clone()).collect();
        for s in inside {
            let made = intent::delete_in_batch(self.sight(), s, &versions);
            changes.extend(made.expect("a view is whole"));
            ended.extend(self.tokens_at(s));
        }
        let last = intent::delete(self.sight(), &all[&path]);
        changes.extend(last.expect("a view is whole"));
        Some(self.meta(changes, ended, format!("remove {path}/")))
    }

    fn make_dir(&mut self, all: &EntriesByPath) -> Option<UserAction> {
        let (path, dirs) = self.some_dir(all);
        let name = self.some_name();
        let at = format!("{path}/{name}");
        if all.contains_key(&at) {
            return None;
        }
        let id = self.counters.allocate_file_id();
        let target = EntryTarget {
            dirs: &dirs,
            name: &name,
        };
        let null = Oid::null(id_of(ObjectKind::Blob, b"").kind());
        let changes = intent::create(target, id, (FileKind::Dir, null));
        Some(self.meta(changes, BTreeSet::new(), format!("make {at}/")))
    }

    /// Renames a file, possibly over an existing file, or renames a directory to a free name.
    fn rename(&mut self, all: &EntriesByPath, kind: FileKind) -> Option<UserAction> {
        let from = self.some(all, kind)?;
        let (path, dirs) = self.some_dir(all);
        let name = self.some_name();
        let to = format!("{path}/{name}");
        let replaced = all.get(&to);
        if to == from || format!("{to}/").starts_with(&format!("{from}/")) {
            return None;
        }
        if replaced.is_some_and(|r| kind == FileKind::Dir || r.kind == FileKind::Dir) {
            return None;
        }
        let mut ended = replaced.map(|r| self.tokens_at(r)).unwrap_or_default();
        let moved = self.tokens_at(&all[&from]);
        ended.retain(|t| !moved.contains(t));
        let fresh = self.counters.allocate_file_id();
        let target = EntryTarget {
            dirs: &dirs,
            name: &name,
        };
        let changes = intent::rename(self.sight(), &all[&from], target, replaced, fresh);
        let changes = changes.expect("a view is whole");
        Some(self.meta(changes, ended, format!("rename {from} {to}")))
    }

    /// Saves like an editor, by renaming a file over the target. As in `src/volume/fs/save.rs`, the journal
    /// gets the deletion and the bytes, and the commit writes over the target.
    fn save(&mut self, all: &EntriesByPath) -> Option<UserAction> {
        let from = self.some(all, FileKind::File)?;
        let to = self.some(all, FileKind::File)?;
        let new = &all[&from];
        let old = &all[&to];
        if from == to || !(intent::is_plain_file(new) && intent::is_plain_file(old)) {
            return None;
        }
        let ended = &self.tokens_at(old) - &self.tokens_at(new);
        let deleted = intent::delete(self.sight(), new).expect("a view is whole");
        let mut action = self.meta(deleted, ended, format!("save {from} over {to}"));
        let data = text(&*self.view.stage, &new.blob).into_bytes();
        let fresh = self.counters.allocate_file_id();
        let written = intent::write_over(self.sight(), old.id(), old, (new.kind, new.blob), fresh);
        action.changes.extend(written.expect("a view is whole"));
        action.changes.push(self.mtime(old.id()));
        action.patches.extend(self.write_patches(old, &data));
        action.blobs.push(data);
        Some(action)
    }
}

//! Applies a git push: decides each ref update, then records all accepted updates in one commit.
//!
//! Invariants: the decision uses the replicated state, never the ref files. The client gets "ok"
//! only after the record commit is durable. Pushes run on the volume's thread.

mod base;
mod clients;
mod default_branch;
mod directories;
mod ended_links;
mod frozen;
mod import;
mod lineage;
mod positions;
pub mod ref_files;
mod split_directories;
mod stale_clone;
mod state;
mod upstream;
mod verdict;

use std::collections::BTreeMap;
use std::fs::File;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};

use cellfs_base::id::Oid;
use cellfs_base::memory;
use cellfs_base::path::VolumePath;
use cellfs_base::readable::format_bytes;
use cellfs_base::ref_update::RequestedRefUpdate;
use cellfs_base::sync::lock;
use cellfs_commits::VolumeResult;
use cellfs_commits::store::VolumeStore;
use cellfs_commits::view::View;
use cellfs_commits::writer::CommitWriter;
use cellfs_export::HistoryExport;
use cellfs_model::merge::intent::IntentContext;
use cellfs_model::merge::left_behind;
use cellfs_model::record::change::RecordChange;
use cellfs_model::record::ref_markers::{DEFAULT, put_note};
use cellfs_removal::HistoryRemover;
use cellfs_storage::git::incoming;
use cellfs_storage::git::objects::MemoryStore;
use cellfs_storage::git::repack::find_longer_in_packs;

pub use directories::TokenPaths;
use import::BranchUpdate;
use positions::ClientPositions;
use ref_files::RefFiles;
use state::PushState;
pub use upstream::{UpstreamRelation, UpstreamRewrite};

/// The outcome of one ref update. The client shows the text of a refusal.
pub type RefVerdict = Result<(), String>;

/// Receives the pushes to one volume, and tracks the clones that could push.
#[derive(Debug)]
pub struct PushReceiver {
    store: Arc<VolumeStore>,
    export: Arc<HistoryExport>,
    remover: Arc<HistoryRemover>,
    ref_files: Arc<RefFiles>,
    tokens: OnceLock<Box<dyn TokenPaths>>,
    /// Held for a whole session. Only the worker opens sessions, so nobody waits for the lock.
    state: Mutex<PushState>,
}

/// A [`PushReceiver`] at work on the volume's thread, where it can commit.
pub struct ReceiverSession<'a> {
    store: &'a VolumeStore,
    export: &'a HistoryExport,
    remover: &'a HistoryRemover,
    ref_files: &'a RefFiles,
    tokens: Option<&'a dyn TokenPaths>,
    state: MutexGuard<'a, PushState>,
    writer: &'a mut dyn CommitWriter,
}

cellfs_base::opaque_debug!(ReceiverSession<'_>);

impl PushReceiver {
    /// Creates a receiver that knows no clones yet.
    pub fn new(
        store: Arc<VolumeStore>,
        export: Arc<HistoryExport>,
        remover: Arc<HistoryRemover>,
        ref_files: Arc<RefFiles>,
    ) -> Self {
        Self {
            store,
            export,
            remover,
            ref_files,
            tokens: OnceLock::new(),
            state: Mutex::default(),
        }
    }

    /// Sets where the paths of links and tokens come from. Only the first call has an effect.
    pub fn set_token_paths(&self, tokens: Box<dyn TokenPaths>) {
        self.tokens.get_or_init(|| tokens);
    }

    /// Lists the entries that did not follow when a push renamed their directory, and that nobody has
    /// moved or removed since.
    ///
    /// # Errors
    /// Fails if the view cannot be read.
    pub fn list_left_behind(&self) -> VolumeResult<Vec<VolumePath>> {
        let view = self.store.view();
        let at = IntentContext {
            src: self.store.source(&view),
            state: &view.state,
        };
        let entries = left_behind::list_left_behind(at, &self.store.ref_table(&view)?.stored)?;
        Ok(entries.into_iter().map(|(_, path)| path).collect())
    }

    /// Reads where the clones stand. The view must be recovered.
    pub fn load_positions(&self) {
        lock(&self.state).clients = ClientPositions::load(&self.store);
    }

    /// Begins the work on one request of a client.
    pub fn session<'a>(&'a self, writer: &'a mut dyn CommitWriter) -> ReceiverSession<'a> {
        ReceiverSession {
            store: &self.store,
            export: &self.export,
            remover: &self.remover,
            ref_files: &self.ref_files,
            tokens: self.tokens.get().map(Box::as_ref),
            state: lock(&self.state),
            writer,
        }
    }

    /// Whether a push drops commits from the default branch. The objects must be in the repository.
    ///
    /// # Errors
    /// Fails if the history cannot be read.
    pub fn rewrites_default_branch(&self, updates: &[RequestedRefUpdate]) -> VolumeResult<bool> {
        self.store.repo.refresh();
        let view = self.store.view();
        let table = self.store.ref_table(&view)?;
        let graph = self.store.graph(&*view.stage);
        // The verdict refuses an `old` that lacks a pushed commit, so a client cannot understate it.
        for update in updates.iter().filter(|update| update.name == table.default) {
            if let (Some(old), Some(new)) = (update.old, update.new)
                && graph.is_commit(old)?
                && graph.is_commit(new)?
                && !graph.contains(new, &[old])?
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns a ref that a push would delete, or move to anything but a descendant.
    pub fn find_rewritten_ref<'a>(
        &self,
        updates: &'a [RequestedRefUpdate],
    ) -> VolumeResult<Option<&'a str>> {
        let view = self.store.view();
        let table = self.store.ref_table(&view)?;
        let graph = self.store.graph(&*view.stage);
        for update in updates {
            let is_kept = match (table.visible.get(&update.name), update.new) {
                _ if update.name == table.default => {
                    !self.rewrites_default_branch(std::slice::from_ref(update))?
                }
                (None, _) => true,
                (Some(_), None) => false,
                (Some(old), Some(new)) => {
                    old.to == new
                        || update.name.starts_with("refs/heads/")
                            && graph.is_commit(new)?
                            && graph.contains(new, &[old.to])?
                }
            };
            if !is_kept {
                return Ok(Some(&update.name));
            }
        }
        Ok(None)
    }

    /// Returns the bytes of the new files that a push brings to other refs than the default branch.
    pub fn measure_other_branches(&self, updates: &[RequestedRefUpdate]) -> VolumeResult<u64> {
        let view = self.store.view();
        let repo = &*self.store.repo;
        let table = self.store.ref_table(&view)?;
        let (default, others): (Vec<_>, Vec<_>) = updates
            .iter()
            .partition(|update| update.name == table.default);
        let new = Vec::from_iter(others.iter().filter_map(|other| other.new));
        let known = view
            .contents()
            .chain(table.visible.values().map(|visible| visible.to));
        let have = Vec::from_iter(known.chain(default.iter().filter_map(|update| update.new)));
        let mut bytes = 0;
        for id in cellfs_storage::git::closure::missing(repo, &new, &have)? {
            bytes += if repo.is_blob(&id)? {
                repo.size(&id)?
            } else {
                0
            };
        }
        Ok(bytes)
    }

    /// Fails if a peer would refuse the pushed objects, which would stop replication for good.
    pub fn check_replicable(&self, updates: &[RequestedRefUpdate]) -> VolumeResult<()> {
        let new: Vec<Oid> = updates.iter().filter_map(|update| update.new).collect();
        let view = self.store.view();
        let mut have: Vec<Oid> = view.contents().collect();
        let table = self.store.ref_table(&view)?;
        let old = updates
            .iter()
            .filter_map(|update| table.visible.get(&update.name));
        have.extend(old.map(|entry| entry.to));
        Ok(incoming::check_sendable(&self.store.repo, &new, &have)?)
    }
}

impl ReceiverSession<'_> {
    /// Decides the updates, and commits the accepted ones. With `atomic`, one refusal refuses all.
    pub fn push(
        &mut self,
        updates: &[RequestedRefUpdate],
        atomic: bool,
    ) -> VolumeResult<Vec<RefVerdict>> {
        self.writer.commit_closed()?;
        self.drop_replaced_history()?;
        self.export.catch_up()?;
        // The packs written by git must be durable before a commit references the objects.
        File::open(self.store.repo.pack_dir())?.sync_all()?;
        let view = self.store.view();
        let table = self.store.ref_table(&view)?;
        let decision = self.decide_push(&view, &table, updates, atomic)?;

        let stage = view.new_stage();
        let mut others = BTreeMap::new();
        let mut markers = Vec::new();
        let mut branch = None;
        let decided = updates.iter().zip(&decision.verdicts);
        let accepted = decided
            .filter(|(_, verdict)| verdict.is_ok())
            .map(|(update, _)| update);
        for update in accepted.clone() {
            let is_default = decision.default.as_ref() == Some(&update.name);
            let Some(new) = update.new.filter(|_| is_default) else {
                others.insert(update.name.clone(), update.new);
                continue;
            };
            if default_branch::is_undecided(&view, &table) {
                let note = put_note(&stage, &update.name, Some(new))?;
                markers.push(table.stored.replace_all(DEFAULT, Some(note)));
                others.insert(update.name.clone(), None);
            }
            branch = Some(self.find_push_base(&view, update.old, new)?);
        }
        let mut changes = table.plan_updates(self.store.graph(&stage), others)?;
        changes.extend(markers);
        let pushed = accepted.filter_map(|update| update.new);
        changes.extend(self.remover.excuse_missing_parents(&view, &stage, pushed)?);
        self.record_push(&view, &stage, changes, branch.as_ref())?;
        Ok(decision.verdicts)
    }

    /// Makes one durable commit of ref changes and of an update of the default branch.
    fn record_push(
        &mut self,
        view: &View,
        stage: &MemoryStore,
        mut ref_changes: Vec<RecordChange>,
        branch: Option<&BranchUpdate>,
    ) -> VolumeResult<()> {
        if ref_changes.is_empty() && branch.is_none() {
            return Ok(());
        }
        let mut commit = self.writer.next_commit(view);
        if let Some(branch) = branch {
            self.import(branch, view, stage, &mut commit, &mut ref_changes)?;
        }
        commit.apply_to_state(&self.store.commit_context(), view, stage, &ref_changes)?;
        let dot = commit.stamp.dot();
        self.writer.install(view, stage, commit)?;
        // The push is durable. If the ref files fail now, the next git request writes them.
        if self.writer.flush_held_or_warn()
            && self.store.view().contains(&[dot])
            && let Some(branch) = branch
        {
            self.show_pushed_commit(branch.commit);
        }
        Ok(())
    }

    /// Advances the file of the default branch, unless a running fetch may rely on a later value.
    fn show_pushed_commit(&mut self, pushed: Oid) {
        let view = self.store.view();
        let mut advance = || -> VolumeResult<()> {
            self.track_pushed_tips(&view)?;
            let shown = self.store.shown_commit(&view)?;
            let graph = self.store.graph(&*view.stage);
            if graph.contains(pushed, shown.as_slice())? {
                self.ref_files.write_default(&view, pushed)?;
            }
            Ok(())
        };
        if let Err(error) = advance() {
            tracing::debug!(%error, "the next fetch updates the default branch");
        }
    }
}

/// Checks the packs of a push or a pull before they enter the repository. The node reads each object whole, and a few
/// bytes of a pack can describe gigabytes.
///
/// # Errors
/// The message names an object that is too long, or says why the packs cannot be read.
pub fn check_object_sizes(objects: &Path) -> Result<(), String> {
    let limit = memory::whole_object_bytes_max();
    match find_longer_in_packs(&objects.join("pack"), limit) {
        Ok(None) => Ok(()),
        Ok(Some((id, len))) => Err(format!(
            "object {id} has {}, and the memory of this node is enough for objects of {}; \
             store large files with git-lfs",
            format_bytes(len),
            format_bytes(limit)
        )),
        Err(error) => Err(format!("the received objects cannot be read: {error}")),
    }
}

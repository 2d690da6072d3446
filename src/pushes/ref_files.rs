//! Writes the refs and `HEAD` of the local repository, where git reads them.
//!
//! Invariant: the files are a projection of the view and decide nothing. A file that cannot be
//! written becomes a warning, affects no other file, and is retried at the next git request.
//! Lock order: `written`, then the store's table of refs, then the commit graph.

use std::collections::BTreeMap;
use std::fs::File;
use std::sync::{Arc, Mutex};

use cellfs_base::id::Oid;
use cellfs_base::sync::lock;
use cellfs_commits::VolumeResult;
use cellfs_commits::store::VolumeStore;
use cellfs_commits::view::View;
use cellfs_model::merge::ref_table::RefTable;
use cellfs_model::record::ref_markers::{PUSHED, REPLACED};
use cellfs_removal::HistoryRemover;
use cellfs_storage::git::objects::ObjectStore;

/// The directories of the head refs. After a purge the heads reach missing blobs, so git must not
/// see them.
pub const HEAD_REF_DIRS: [&str; 2] = ["refs/cellfs/heads", "cellfs-heads"];

/// The ref files of one repository.
#[derive(Debug)]
pub struct RefFiles {
    store: Arc<VolumeStore>,
    remover: Arc<HistoryRemover>,
    /// The table that the files show. `None` after a start or a failure.
    written: Mutex<Option<Arc<RefTable>>>,
}

/// New values of ref files. `None` removes a file.
type RefEdits = BTreeMap<String, Option<Oid>>;

impl RefFiles {
    /// Creates the writer of the ref files in the repository of `store`.
    pub fn new(store: Arc<VolumeStore>, remover: Arc<HistoryRemover>) -> Self {
        Self {
            store,
            remover,
            written: Mutex::default(),
        }
    }

    /// Lists the refs that mirror the heads of a view.
    fn head_refs(&self, view: &View) -> impl Iterator<Item = (String, Option<Oid>)> {
        let dir = HEAD_REF_DIRS[usize::from(self.remover.has_purge_in(view))];
        view.heads
            .iter()
            .map(move |head| (format!("{dir}/{}", head.stamp.branch), Some(head.id)))
    }

    /// Writes the heads as git refs. The refs only mirror the journal, which is authoritative.
    pub fn write_heads(&self, view: &View, before: &View) {
        let old = self.head_refs(before).map(|(name, _)| (name, None));
        let edits: RefEdits = old.chain(self.head_refs(view)).collect();
        // The old refs go last, so that the files always reach every commit.
        let (removals, writes): (RefEdits, RefEdits) =
            edits.into_iter().partition(|(_, to)| to.is_none());
        for (name, to) in writes.iter().chain(&removals) {
            if let Err(error) = self.store.repo.set_ref(name, to.as_ref()) {
                tracing::warn!(%error, name, "cannot write or delete a ref");
            }
        }
    }

    /// Makes sure that no file names a commit that a prune is about to delete, or that has lost
    /// content. `tips` are the exported commits of the heads.
    pub fn settle(
        &self,
        view: &View,
        tips: &[Oid],
        stays: impl Fn(&Oid) -> bool,
    ) -> VolumeResult<()> {
        let repo = &*self.store.repo;
        let mut written = lock(&self.written);
        *written = None;
        let table = written.insert(self.write_ref_files(view, None)?);
        if let Some(shown) = repo.get_ref(&table.default)
            && !(stays(&shown) && self.store.graph(repo).range(&[shown], tips)?.is_empty())
        {
            repo.set_ref(&table.default, tips.first())?;
        }
        // Ref files are otherwise never synced.
        Ok(rustix::fs::syncfs(File::open(repo.path())?).map_err(std::io::Error::from)?)
    }

    /// Brings the ref files up to date, or reports in `cellfs status` why that failed.
    pub fn update(&self, view: &View) {
        let mut written = lock(&self.written);
        let result = self.write_ref_files(view, written.take());
        let warning = result.as_ref().err().map(|cause| {
            format!(
                "git clients may see outdated refs, because the refs cannot be written: {cause}. \
                 The node tries again at the next git request"
            )
        });
        self.store.warnings.set("refs", warning);
        *written = result.ok();
    }

    /// Points the file of the default branch at a commit.
    pub fn write_default(&self, view: &View, commit: Oid) -> VolumeResult<()> {
        let branch = &self.store.ref_table(view)?.default;
        let result = self.store.repo.set_ref(branch, Some(&commit));
        let warning = result.as_ref().err().map(|cause| {
            format!(
                "git clients cannot fetch the default branch until its ref is writable: {cause}"
            )
        });
        self.store.warnings.set("default ref", warning);
        Ok(result?)
    }

    fn write_ref_files(
        &self,
        view: &View,
        before: Option<Arc<RefTable>>,
    ) -> VolumeResult<Arc<RefTable>> {
        let table = self.store.ref_table(view)?;
        let edits = match before {
            Some(before) if Arc::ptr_eq(&before, &table) => return Ok(table),
            Some(before) => edits_between(&before, &table),
            None => self.edits_from_disk(view, &table)?,
        };
        // Removals come first, because `f` must go before `f/x` can be written.
        let (removals, writes): (RefEdits, RefEdits) =
            edits.into_iter().partition(|(_, to)| to.is_none());
        let mut result = Ok(());
        for (name, to) in removals.iter().chain(&writes) {
            let outcome = self.store.repo.set_ref(name, to.as_ref());
            result = result.and(outcome);
        }
        self.store.repo.set_head(&table.default)?;
        result?;
        Ok(table)
    }

    /// Ref files are not synced, so after a crash any file may be damaged, lost or outdated.
    fn edits_from_disk(&self, view: &View, table: &RefTable) -> VolumeResult<RefEdits> {
        let mut edits = RefEdits::new();
        for (name, id) in self.store.repo.refs()? {
            match id {
                Some(id) if name == table.default && self.store.repo.has(&id)? => {}
                _ => drop(edits.insert(name, None)),
            }
        }
        edits.extend(self.head_refs(view));
        let visible = table.visible.iter();
        edits.extend(visible.map(|(name, entry)| (name.clone(), Some(entry.to))));
        Ok(edits)
    }
}

fn edits_between(old: &RefTable, new: &RefTable) -> RefEdits {
    let value = |table: &RefTable, name: &str| table.visible.get(name).map(|entry| entry.to);
    let names = old.visible.keys().chain(new.visible.keys());
    let changed = names.filter(|name| value(old, name) != value(new, name));
    let mut edits: RefEdits = changed
        .map(|name| (name.clone(), value(new, name)))
        .collect();
    // The default branch otherwise moves when a client fetches. A replaced commit must go at once.
    if old.default != new.default || old.stored.values(REPLACED) != new.stored.values(REPLACED) {
        edits.entry(old.default.clone()).or_insert(None);
        let pushed = new.stored.values(PUSHED).first().map(|v| v.to);
        edits.insert(new.default.clone(), pushed);
    }
    edits
}

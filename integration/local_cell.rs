//! A cell of volumes in one process, with an in-memory object store for its git clients.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use cellfs_base::id::{NodeId, Oid, VolumeName};
use cellfs_base::ref_update::FetchReport;
use cellfs_commits::view::HeadInfo;
use cellfs_model::record::RecordStore;
use cellfs_model::record::git_commit;
use cellfs_model::record::git_commit::GitCommit;
use cellfs_model::record::git_tree;
use cellfs_model::record::git_tree::TreeEntry;
use cellfs_model::record::model::FileKind;
use cellfs_network::replicator::exchange;
use cellfs_network::replicator::exchange::HaveSet;
use cellfs_pushes::RefVerdict;
use cellfs_storage::git::objects::{GitObject, MemoryStore, ObjectKind, ObjectStore};
use cellfs_storage::git::repo::BareRepo;
use cellfs_storage::git::{closure, incoming};
use cellfs_volume::VolumeStart;
use cellfs_volume::error::VolumeError;
use cellfs_volume::fs::{CallerCredentials, OpenAccess, SetAttr, VolumeFs};
use cellfs_volume::inodes::inode::{InodeNumber, ROOT_INO};
use cellfs_volume::{AuthorIdentity, CommitListener, RequestedRefUpdate, Volume};

/// The text of each file by its path.
pub(crate) type FileTexts = BTreeMap<String, String>;

pub(crate) const ROOT_USER: CallerCredentials = CallerCredentials {
    uid: 0,
    gid: 0,
    umask: 0,
};

struct SilentListener;

impl CommitListener for SilentListener {
    fn committed(&self, _: &VolumeName, _: &HeadInfo, _: Option<Vec<u8>>) {}
}

pub(crate) struct LocalCell {
    pub(crate) nodes: Vec<Arc<Volume>>,
    pub(crate) objects: MemoryStore,
    pub(crate) dir: tempfile::TempDir,
}

fn open_node(dir: &Path, node: usize) -> Arc<Volume> {
    let name = format!("n{node}");
    let path = dir.join(&name);
    let identity = AuthorIdentity {
        node: NodeId([u8::try_from(node).expect("few nodes"); 32]),
        name,
    };
    Volume::open(
        &path,
        "cell".parse().expect("a name"),
        identity,
        Arc::new(SilentListener),
        u64::MAX,
        VolumeStart::Recover,
    )
    .expect("the volume opens")
}

/// Lists the objects that `tips` reach in `from` and that `has` denies.
pub(crate) fn missing_objects(
    from: &dyn ObjectStore,
    mut tips: Vec<Oid>,
    has: impl Fn(&Oid) -> bool,
) -> Vec<(Oid, GitObject)> {
    let mut out = BTreeMap::new();
    while let Some(id) = tips.pop() {
        if !out.contains_key(&id) && !has(&id) {
            let object = from
                .find(&id)
                .expect("readable")
                .expect("a complete history");
            let mut children = Vec::new();
            closure::children(&id, &object, &mut children).expect("parses");
            let is_cut_off = |child: &Oid| from.hides_parent(&id, child);
            tips.extend(children.into_iter().filter(|child| !is_cut_off(child)));
            out.insert(id, object);
        }
    }
    out.into_iter().collect()
}

pub(crate) fn visible_refs(repo: &BareRepo) -> BTreeMap<String, Oid> {
    let all = repo.refs().expect("refs").into_iter();
    let visible = all.filter(|(name, _)| !name.starts_with("refs/cellfs/"));
    visible
        .map(|(name, id)| (name, id.expect("an id")))
        .collect()
}

impl LocalCell {
    pub(crate) fn new(nodes: usize) -> Self {
        let dir = tempfile::tempdir_in("/dev/shm")
            .or_else(|_| tempfile::tempdir())
            .expect("a directory");
        let nodes = (0..nodes).map(|node| open_node(dir.path(), node)).collect();
        Self {
            nodes,
            objects: MemoryStore::default(),
            dir,
        }
    }

    pub(crate) fn restart(&mut self) {
        (0..self.nodes.len()).for_each(|node| self.restart_node(node));
    }

    pub(crate) fn restart_node(&mut self, node: usize) {
        self.nodes[node].stop().expect("stops");
        self.nodes[node] = open_node(self.dir.path(), node);
    }

    /// Adds an empty node, and returns its number.
    pub(crate) fn add_node(&mut self) -> usize {
        self.nodes
            .push(open_node(self.dir.path(), self.nodes.len()));
        self.nodes.len() - 1
    }

    /// Lets node `to` fetch the heads of node `from`, with the retries of a real node.
    pub(crate) fn fetch(&self, from: usize, to: usize) -> Result<(), String> {
        let heads = |v: &Volume| -> Vec<Oid> { v.view().heads.iter().map(|h| h.id).collect() };
        let from = &self.nodes[from];
        let to = &self.nodes[to];
        let view = to.view();
        let repo = &to.repo;
        let offered = from.view().heads;
        let new = offered
            .iter()
            .filter(|offer| !view.contains(&[offer.stamp.dot()]));
        let want: Vec<Oid> = new.map(|head| head.id).collect();
        let src = RecordStore::new(&*from.repo, from.cache());
        let wanted = offered.iter().filter(|head| want.contains(&head.id));
        let values = wanted.flat_map(|head| head.state.ref_values(src).expect("the refs"));
        let roots: Vec<Oid> = values.chain(want.iter().copied()).collect();
        let withheld = from.remover.withheld_blobs().expect("the purges");
        let mut requests = vec![HaveSet::new(heads(to), view.seen())];
        if !to.remover.removals().expect("the removals").is_empty() {
            requests.extend([HaveSet::new(heads(to), Vec::new()), HaveSet::default()]);
        }
        let mut outcome = Ok(());
        let is_missing = want.iter().any(|id| !repo.has(id).expect("readable"));
        for have in requests.iter().filter(|_| is_missing) {
            let held = &*from.repo;
            let mut pack = Vec::new();
            let is_withheld = |id: &Oid| withheld.contains(id);
            exchange::list_missing(held, from.cache(), &want, have, &is_withheld)
                .and_then(|missing| incoming::send_listed(held, &missing.ids, &mut pack))
                .map_err(|error| format!("cannot send: {error}"))?;
            let received = incoming::receive(repo, pack.as_slice()).expect("received");
            let removals = match to
                .remover
                .screen_heads(&received.layered_over(&**repo), &want)
            {
                Err(error @ VolumeError::Records(_)) => {
                    outcome = Err(error.to_string());
                    continue;
                }
                removals => removals.map_err(|error| error.to_string())?,
            };
            let slices = incoming::QuarantinedSlices::default();
            let admitted =
                received.admit_around(repo, slices, &roots, &removals.objects, || Ok(()));
            outcome = admitted.map(drop).map_err(|error| error.to_string());
            if outcome.is_ok() || removals.predates_cut {
                break;
            }
        }
        outcome?;
        to.admit(want).expect("merged");
        Ok(())
    }

    /// Sends the heads of one node to all other nodes.
    pub(crate) fn spread(&self, node: usize) {
        (0..self.nodes.len()).for_each(|to| self.fetch(node, to).expect("fetched"));
    }

    pub(crate) fn sync(&self) {
        (0..self.nodes.len()).for_each(|node| self.spread(node));
    }

    pub(crate) fn folder(&self, node: usize) -> VolumeFs {
        VolumeFs::new(self.nodes[node].clone(), 1, ROOT_USER)
    }

    /// Writes a file through the folder, or removes the file and the directory that this empties.
    pub(crate) fn write(&self, node: usize, path: &str, text: Option<&str>) {
        let fs = self.folder(node);
        let find = |dir, name: &str| {
            fs.lookup(dir, name.as_bytes())
                .expect("lookup")
                .map(|s| s.ino)
        };
        let (parent, name) = path.split_once('/').unwrap_or(("", path));
        let make = || {
            fs.mkdir(ROOT_INO, parent.as_bytes(), 0o755, ROOT_USER)
                .expect("mkdir")
                .ino
        };
        let dir = if parent.is_empty() {
            ROOT_INO
        } else {
            find(ROOT_INO, parent).unwrap_or_else(make)
        };
        if let Some(text) = text {
            let ino = match find(dir, name) {
                Some(ino) => {
                    open_for_writing(&fs, ino, true);
                    ino
                }
                None => {
                    fs.create(dir, name.as_bytes(), 0o644, ROOT_USER)
                        .expect("create")
                        .ino
                }
            };
            fs.write(ino, 0, text.as_bytes()).expect("write");
            fs.release(ino, true);
        } else {
            fs.unlink(dir, name.as_bytes()).expect("unlink");
            if dir != ROOT_INO && fs.list(dir).expect("list").is_empty() {
                fs.rmdir(ROOT_INO, parent.as_bytes()).expect("rmdir");
            }
        }
        self.nodes[node].flush_all().expect("committed");
    }

    pub(crate) fn folder_files(&self, node: usize) -> FileTexts {
        let fs = self.folder(node);
        let mut files = FileTexts::new();
        let mut pending: Vec<(String, InodeNumber)> = vec![(String::new(), ROOT_INO)];
        while let Some((prefix, dir)) = pending.pop() {
            for entry in fs.list(dir).expect("list") {
                let stat = fs
                    .lookup(dir, entry.name.as_bytes())
                    .expect("lookup")
                    .expect("listed");
                let path = format!("{prefix}{}", entry.name);
                if stat.kind == FileKind::Dir {
                    pending.push((path + "/", stat.ino));
                } else {
                    files.insert(
                        path,
                        String::from_utf8(fs.read(stat.ino, 0, 4096).expect("read")).expect("text"),
                    );
                }
            }
        }
        files
    }

    pub(crate) fn commit_files(&self, commit: Option<Oid>) -> FileTexts {
        let mut files = FileTexts::new();
        let mut pending =
            Vec::from_iter(commit.map(|id| (String::new(), self.read_commit(id).tree)));
        while let Some((prefix, tree)) = pending.pop() {
            for entry in git_tree::read(&self.objects, &tree).expect("a tree") {
                let path = format!("{prefix}{}", String::from_utf8_lossy(&entry.name));
                if entry.is_tree() {
                    pending.push((path + "/", entry.id));
                } else {
                    let blob = self
                        .objects
                        .get(&entry.id, ObjectKind::Blob)
                        .expect("a blob");
                    files.insert(path, String::from_utf8_lossy(&blob).into_owned());
                }
            }
        }
        files
    }

    pub(crate) fn read_commit(&self, id: Oid) -> GitCommit {
        git_commit::read(&self.objects, &id).expect("a commit")
    }

    /// Lists a commit and its ancestors, nearest first.
    pub(crate) fn history(&self, tip: Option<Oid>) -> Vec<Oid> {
        let mut all = Vec::from_iter(tip);
        let mut next = 0;
        while let Some(id) = all.get(next) {
            let mut parents = self.read_commit(*id).parents;
            parents.retain(|parent| {
                !all.contains(parent) && self.objects.has(parent).expect("memory")
            });
            all.extend(parents);
            next += 1;
        }
        all
    }

    pub(crate) fn put(&self, kind: ObjectKind, data: impl Into<Vec<u8>>) -> Oid {
        self.objects.put(kind, data.into()).expect("memory")
    }

    pub(crate) fn tree(&self, files: &FileTexts) -> Oid {
        let mut entries = Vec::new();
        let mut dirs = BTreeMap::<&str, FileTexts>::new();
        let mut add = |mode, name: &str, id| {
            entries.push(TreeEntry {
                mode,
                name: name.into(),
                id,
            });
        };
        for (path, text) in files {
            match path.split_once('/') {
                Some((dir, rest)) => drop(
                    dirs.entry(dir)
                        .or_default()
                        .insert(rest.to_owned(), text.clone()),
                ),
                None => add(
                    git_tree::FILE,
                    path,
                    self.put(ObjectKind::Blob, text.as_str()),
                ),
            }
        }
        for (name, files) in &dirs {
            add(git_tree::TREE, name, self.tree(files));
        }
        git_tree::put(&self.objects, entries).expect("memory")
    }

    /// Makes a commit that differs from all earlier ones.
    pub(crate) fn commit(&self, parent: Option<Oid>, tree: Oid) -> Oid {
        let author = git_commit::identity("A", "a@example.invalid", 1_700_000_000);
        let message = format!("{}\n", self.objects.count()).into_bytes();
        let commit = GitCommit {
            tree,
            parents: Vec::from_iter(parent),
            committer: author.clone(),
            author,
            extra: Vec::new(),
            message,
        };
        commit.put(&self.objects).expect("memory")
    }

    /// Fetches the default branch with a read token.
    pub(crate) fn read_default(&self, node: usize) -> Option<Oid> {
        let volume = &self.nodes[node];
        // Make the checkpoint commit first: publishing limits the rate of checkpoint commits and
        // may return the previous commit.
        let view = volume.view();
        if view.heads.len() > 1 {
            volume
                .cover(view.heads.iter().map(|head| head.id).collect())
                .expect("sealed");
        }
        let tip = volume.publish_main().expect("published")?;
        let has = |id: &Oid| self.objects.has(id).expect("memory");
        for (id, object) in missing_objects(&*volume.repo, vec![tip], has) {
            self.objects.insert(id, object);
        }
        Some(tip)
    }

    /// Fetches the default branch with a write token, into a clone that is at `head`.
    pub(crate) fn pull(&self, node: usize, head: Option<Oid>) -> Option<Oid> {
        let tip = self.read_default(node)?;
        let haves = BTreeSet::from_iter(self.history(head));
        if !haves.contains(&tip) {
            let report = FetchReport {
                wants: [tip].into(),
                haves,
                deepens: false,
            };
            self.nodes[node].note_fetch(report).expect("noted");
        }
        Some(tip)
    }

    /// Builds an update from the value that the node advertises.
    pub(crate) fn update(&self, node: usize, name: &str, new: Option<Oid>) -> RequestedRefUpdate {
        let shown = self.nodes[node].advertise_for_push().expect("advertised");
        let old = if shown.branch == name {
            shown.value
        } else {
            self.nodes[node].repo.get_ref(name)
        };
        RequestedRefUpdate {
            name: name.to_owned(),
            old,
            new,
        }
    }

    pub(crate) fn send(
        &self,
        node: usize,
        updates: Vec<RequestedRefUpdate>,
        atomic: bool,
    ) -> Vec<RefVerdict> {
        let repo = &self.nodes[node].repo;
        let tips = updates.iter().filter_map(|update| update.new).collect();
        repo.flush(missing_objects(&self.objects, tips, |id| {
            repo.has(id).expect("readable")
        }))
        .expect("stored");
        self.nodes[node].push(updates, atomic).expect("decided")
    }
}

impl Drop for LocalCell {
    fn drop(&mut self) {
        for volume in &self.nodes {
            assert!(volume.stop().is_ok() || std::thread::panicking());
        }
    }
}

/// Opens a file for writing, and truncates it in a second step as the kernel does.
pub(crate) fn open_for_writing(fs: &VolumeFs, ino: InodeNumber, truncate: bool) {
    let access = OpenAccess {
        write: true,
        ..OpenAccess::default()
    };
    fs.open_with_access(ino, access).expect("open");
    if truncate {
        let empty = SetAttr {
            size: Some(0),
            ..SetAttr::default()
        };
        fs.setattr(ino, empty).expect("truncate");
    }
}

//! A cell of volumes in one process, with an in-memory object store for its git clients.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use cellfs::base::id::{NodeId, Oid, VolumeName};
use cellfs::base::ref_update::FetchReport;
use cellfs::fs::{CallerCredentials, VolumeFs};
use cellfs::record::git_commit::{self, GitCommit};
use cellfs::record::git_tree::{self, TreeEntry};
use cellfs::record::model::FileKind;
use cellfs::replicator::exchange::{self, HaveSet};
use cellfs::store::objects::{GitObject, MemoryStore, ObjectKind, ObjectStore};
use cellfs::store::{closure, incoming, repo::BareRepo};
use cellfs::volume::inode::{InodeNumber, ROOT_INO};
use cellfs::volume::view::HeadInfo;
use cellfs::volume::{AuthorIdentity, CommitListener, RefVerdict, RequestedRefUpdate, Volume};

/// The text of each file by its path.
pub(super) type FileTexts = BTreeMap<String, String>;

const ROOT_USER: CallerCredentials = CallerCredentials {
    uid: 0,
    gid: 0,
    umask: 0,
};

struct SilentListener;

impl CommitListener for SilentListener {
    fn committed(&self, _: &VolumeName, _: &HeadInfo, _: Option<Vec<u8>>) {}
}

pub(super) struct LocalCell {
    pub(super) nodes: Vec<Arc<Volume>>,
    pub(super) objects: MemoryStore,
    pub(super) dir: tempfile::TempDir,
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
    )
    .expect("the volume opens")
}

/// Lists the objects that `tips` reach in `from` and that `has` denies.
pub(super) fn missing_objects(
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
            closure::children(&id, &object, &mut tips).expect("parses");
            out.insert(id, object);
        }
    }
    out.into_iter().collect()
}

pub(super) fn visible_refs(repo: &BareRepo) -> BTreeMap<String, Oid> {
    let all = repo.refs().expect("refs").into_iter();
    let visible = all.filter(|(name, _)| !name.starts_with("refs/cellfs/"));
    visible
        .map(|(name, id)| (name, id.expect("an id")))
        .collect()
}

impl LocalCell {
    pub(super) fn new(nodes: usize) -> Self {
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

    pub(super) fn restart(&mut self) {
        for (node, volume) in self.nodes.iter_mut().enumerate() {
            volume.stop().expect("stops");
            *volume = open_node(self.dir.path(), node);
        }
    }

    /// Sends the heads of one node to all other nodes.
    pub(super) fn spread(&self, node: usize) {
        let heads = |v: &Volume| -> Vec<Oid> { v.view().heads.iter().map(|h| h.id).collect() };
        let from = &self.nodes[node];
        for to in &self.nodes {
            let mut want = heads(from);
            want.retain(|id| !to.repo().has(id).expect("readable"));
            if want.is_empty() {
                continue;
            }
            let (known, mut pack) = (HaveSet::new(heads(to), to.view().seen()), Vec::new());
            exchange::send_missing(&**from.repo(), from.cache(), &want, &known, &mut pack)
                .expect("sent");
            let received = incoming::receive(to.repo(), pack.as_slice()).expect("received");
            received
                .admit(to.repo(), &want, || Ok(()))
                .expect("complete");
            to.admit(want).expect("merged");
        }
    }

    pub(super) fn sync(&self) {
        (0..self.nodes.len()).for_each(|node| self.spread(node));
    }

    pub(super) fn folder(&self, node: usize) -> VolumeFs {
        VolumeFs::new(self.nodes[node].clone(), 1, false, ROOT_USER)
    }

    /// Writes a file through the folder, or removes the file and the directory that this empties.
    pub(super) fn write(&self, node: usize, path: &str, text: Option<&str>) {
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
                Some(ino) => fs.open(ino, true, true).map(|_| ino).expect("open"),
                None => {
                    fs.create(dir, name.as_bytes(), 0o644, ROOT_USER, true)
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

    pub(super) fn folder_files(&self, node: usize) -> FileTexts {
        let (fs, mut files) = (self.folder(node), FileTexts::new());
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

    pub(super) fn commit_files(&self, commit: Option<Oid>) -> FileTexts {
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

    pub(super) fn read_commit(&self, id: Oid) -> GitCommit {
        git_commit::read(&self.objects, &id).expect("a commit")
    }

    /// Lists a commit and its ancestors, nearest first.
    pub(super) fn history(&self, tip: Option<Oid>) -> Vec<Oid> {
        let (mut all, mut next) = (Vec::from_iter(tip), 0);
        while let Some(id) = all.get(next) {
            let mut parents = self.read_commit(*id).parents;
            parents.retain(|parent| !all.contains(parent));
            all.extend(parents);
            next += 1;
        }
        all
    }

    pub(super) fn put(&self, kind: ObjectKind, data: impl Into<Vec<u8>>) -> Oid {
        self.objects.put(kind, data.into()).expect("memory")
    }

    pub(super) fn tree(&self, files: &FileTexts) -> Oid {
        let (mut entries, mut dirs) = (Vec::new(), BTreeMap::<&str, FileTexts>::new());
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
    pub(super) fn commit(&self, parent: Option<Oid>, tree: Oid) -> Oid {
        let author = git_commit::identity("A", "a@example.invalid", 1_700_000_000);
        let message = format!("{}\n", self.objects.len()).into_bytes();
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
    pub(super) fn read_default(&self, node: usize) -> Option<Oid> {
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
        for (id, object) in missing_objects(&**volume.repo(), vec![tip], has) {
            self.objects.insert(id, object);
        }
        Some(tip)
    }

    /// Fetches the default branch with a write token, into a clone that is at `head`.
    pub(super) fn pull(&self, node: usize, head: Option<Oid>) -> Option<Oid> {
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
    pub(super) fn update(&self, node: usize, name: &str, new: Option<Oid>) -> RequestedRefUpdate {
        let shown = self.nodes[node].advertise_for_push().expect("advertised");
        let old = if shown.branch == name {
            shown.value
        } else {
            self.nodes[node].repo().get_ref(name)
        };
        RequestedRefUpdate {
            name: name.to_owned(),
            old,
            new,
        }
    }

    pub(super) fn send(
        &self,
        node: usize,
        updates: Vec<RequestedRefUpdate>,
        atomic: bool,
    ) -> Vec<RefVerdict> {
        let repo = self.nodes[node].repo();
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

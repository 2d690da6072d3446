//! A model of a disk that loses unsynced data.
//!
//! File content and directory entries persist as of the respective last fsync. So creating or
//! removing a file persists only after an fsync of the directory. An fsync covers the changes made
//! before the call began. A `syncfs` is an fsync of every file and directory.

use std::collections::{BTreeMap, HashMap};
use std::ffi::OsString;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;

use harness::trace::{SyscallArg, TracedCall};
use testkit::SeededRng;

pub(crate) type Bytes = Arc<Vec<u8>>;

#[derive(Debug, Clone)]
enum Op {
    Write(u64, Bytes),
    Size(u64),
}

fn apply(op: &Op, to: &mut Vec<u8>) {
    match op {
        Op::Write(at, b) => {
            let at = usize::try_from(*at).expect("small");
            if to.len() < at + b.len() {
                to.resize(at + b.len(), 0);
            }
            to[at..at + b.len()].copy_from_slice(b);
        }
        Op::Size(n) => to.resize(usize::try_from(*n).expect("small"), 0),
    }
}

#[derive(Debug, Default, Clone)]
struct File {
    now: Bytes,
    kept: Bytes,
    waiting: Vec<Op>,
    pos: u64,
    /// Version numbers of the two states, for comparing disks cheaply.
    now_version: u64,
    kept_version: u64,
}

type Names = BTreeMap<OsString, usize>;
type NameOp = Vec<(OsString, Option<usize>)>;

#[derive(Debug, Default, Clone)]
struct Dir {
    now: Names,
    kept: Names,
    waiting: Vec<NameOp>,
}

#[derive(Debug, Clone)]
enum Node {
    File(File),
    Dir(Dir),
}

/// Selects the unsynced names and data that survive a crash.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CrashVariant {
    /// Only synced names and data.
    Least,
    /// Like `Least`, but files keep the new size, padded with zeros.
    LeastZeros,
    /// Every name, but only synced data, as with metadata journaling.
    Names,
    /// Every name and size, with unsynced growth as zeros.
    NamesZeros,
    /// A random subset, chosen by the seed.
    Some(u64),
    /// Everything, as after a process crash.
    All,
}

/// A disk state: relative paths with content, or `None` for directories.
#[derive(Debug, Default)]
pub(crate) struct CrashImage {
    pub(crate) entries: Vec<(PathBuf, Option<Bytes>)>,
    /// For each further name of a file, its first name.
    pub(crate) links: Vec<(PathBuf, PathBuf)>,
    first_names: BTreeMap<usize, PathBuf>,
    /// Equal for equal disks.
    pub(crate) fingerprint: Option<u128>,
}

#[derive(Debug)]
pub(crate) struct DiskModel {
    root: PathBuf,
    nodes: Vec<Node>,
    states: u64,
    /// Syncs in progress: each node and its number of pending changes at the start.
    syncs: HashMap<usize, Vec<(usize, usize)>>,
}

const ROOT: usize = 0;

fn is_dir_flag(a: Option<&SyscallArg>) -> bool {
    a.is_some_and(|a| a.text.contains("O_DIRECTORY"))
}

impl DiskModel {
    /// An empty directory, durable, at `root`.
    pub(crate) fn new(root: &Path) -> Self {
        Self {
            root: root.to_owned(),
            nodes: vec![Node::Dir(Dir::default())],
            states: 0,
            syncs: HashMap::new(),
        }
    }

    fn below<'a>(&self, path: &'a Path) -> Option<&'a Path> {
        path.strip_prefix(&self.root).ok()
    }

    fn find(&self, path: &Path) -> Option<usize> {
        let mut at = ROOT;
        for c in self.below(path)?.components() {
            let Component::Normal(name) = c else {
                return None;
            };
            let Node::Dir(d) = &self.nodes[at] else {
                return None;
            };
            at = *d.now.get(name)?;
        }
        Some(at)
    }

    fn place(&self, path: &Path) -> Option<(usize, OsString)> {
        self.below(path)?;
        Some((self.find(path.parent()?)?, path.file_name()?.to_owned()))
    }

    fn dir(&mut self, n: usize) -> &mut Dir {
        let Node::Dir(d) = &mut self.nodes[n] else {
            panic!("no directory")
        };
        d
    }

    fn file(&mut self, path: &Path) -> Option<&mut File> {
        let n = self.find(path)?;
        match &mut self.nodes[n] {
            Node::File(f) => Some(f),
            Node::Dir(_) => None,
        }
    }

    fn names(&mut self, dir: usize, op: NameOp) {
        let d = self.dir(dir);
        for (name, to) in &op {
            match to {
                Some(n) => d.now.insert(name.clone(), *n),
                None => d.now.remove(name),
            };
        }
        d.waiting.push(op);
    }

    fn add(&mut self, path: &Path, node: Node) -> bool {
        let Some((dir, name)) = self.place(path) else {
            return false;
        };
        self.nodes.push(node);
        let n = self.nodes.len() - 1;
        self.names(dir, vec![(name, Some(n))]);
        true
    }

    fn change(&mut self, path: &Path, op: Op) -> bool {
        self.states += 1;
        let state = self.states;
        let Some(f) = self.file(path) else {
            return false;
        };
        apply(&op, Arc::make_mut(&mut f.now));
        f.waiting.push(op);
        f.now_version = state;
        true
    }

    /// Records the start of a call.
    pub(crate) fn began(&mut self, index: usize, c: &TracedCall) {
        let path = c.args.first().and_then(|a| a.path.as_deref());
        let nodes = match (c.name.as_str(), path.and_then(|path| self.find(path))) {
            ("fsync" | "fdatasync", Some(n)) => n..n + 1,
            ("syncfs", Some(_)) => 0..self.nodes.len(),
            _ => return,
        };
        let waiting = |n: usize| match &self.nodes[n] {
            Node::File(f) => (n, f.waiting.len()),
            Node::Dir(d) => (n, d.waiting.len()),
        };
        self.syncs.insert(index, nodes.map(waiting).collect());
    }

    fn sync(&mut self, index: usize) -> bool {
        let Some(nodes) = self.syncs.remove(&index) else {
            return false;
        };
        for (n, count) in nodes {
            self.sync_node(n, count);
        }
        true
    }

    /// Makes the first `count` pending changes of a node durable.
    fn sync_node(&mut self, n: usize, count: usize) {
        match &mut self.nodes[n] {
            Node::Dir(d) => {
                let count = count.min(d.waiting.len());
                for (name, to) in d.waiting.drain(..count).flatten() {
                    match to {
                        Some(n) => d.kept.insert(name, n),
                        None => d.kept.remove(&name),
                    };
                }
            }
            Node::File(f) => {
                let count = count.min(f.waiting.len());
                if count == f.waiting.len() {
                    f.kept = f.now.clone();
                    f.kept_version = f.now_version;
                    f.waiting.clear();
                } else {
                    let kept = Arc::make_mut(&mut f.kept);
                    for op in f.waiting.drain(..count) {
                        apply(&op, kept);
                    }
                    self.states += 1;
                    f.kept_version = self.states;
                }
            }
        }
    }

    /// Applies a finished call. Returns whether the current or the durable state changed.
    pub(crate) fn ended(&mut self, index: usize, c: &TracedCall) -> bool {
        if c.ret < 0 {
            return false;
        }
        let arg = |n: usize| c.args.get(n);
        let fd = arg(0).and_then(|a| a.path.clone());
        let plain = |n: usize| arg(n).map(|a| path(None, a));
        let at = |n: usize| Some(path(arg(n)?.path.as_deref(), arg(n + 1)?));
        let number = |n: usize| arg(n).and_then(|a| a.text.parse::<u64>().ok());
        let changed = match c.name.as_str() {
            "open" => self.open(plain(0), arg(1), c),
            "openat" => self.open(at(0), arg(2), c),
            "creat" => panic!("creat is not modelled"),
            "write" | "writev" => fd.map(|p| self.append(&p, c)),
            "pwrite64" => fd.map(|p| {
                let bytes = arg(1).map(|a| a.bytes.clone()).unwrap_or_default();
                assert_eq!(
                    usize::try_from(c.ret).ok(),
                    Some(bytes.len()),
                    "a short write"
                );
                self.change(&p, Op::Write(number(3).expect("offset"), Arc::new(bytes)))
            }),
            "lseek" => {
                let to = c.ret.unsigned_abs();
                fd.and_then(|p| self.file(&p).map(|f| f.pos = to));
                None
            }
            "ftruncate" => fd.map(|p| self.change(&p, Op::Size(number(1).expect("length")))),
            "fallocate" if arg(1).is_some_and(|mode| mode.text.contains("PUNCH_HOLE")) => {
                fd.map(|p| {
                    let zeros =
                        vec![0; usize::try_from(number(3).expect("length")).expect("small")];
                    self.change(&p, Op::Write(number(2).expect("offset"), Arc::new(zeros)))
                })
            }
            "truncate" => plain(0).map(|p| self.change(&p, Op::Size(number(1).expect("length")))),
            "mkdir" => plain(0).map(|p| self.add(&p, Node::Dir(Dir::default()))),
            "mkdirat" => at(0).map(|p| self.add(&p, Node::Dir(Dir::default()))),
            "unlink" | "rmdir" => plain(0).map(|p| self.remove(&p)),
            "unlinkat" => at(0).map(|p| self.remove(&p)),
            "rename" => plain(0).zip(plain(1)).map(|(a, b)| self.rename(&a, &b)),
            "renameat" | "renameat2" => at(0).zip(at(2)).map(|(a, b)| self.rename(&a, &b)),
            "link" => plain(0).zip(plain(1)).map(|(a, b)| self.link(&a, &b)),
            "linkat" => at(0).zip(at(2)).map(|(a, b)| self.link(&a, &b)),
            "fsync" | "fdatasync" | "syncfs" => Some(self.sync(index)),
            other => {
                let ours =
                    |a: &SyscallArg| a.path.as_deref().is_some_and(|p| self.below(p).is_some());
                assert!(!c.args.iter().any(ours), "{other} is not modelled");
                None
            }
        };
        changed.unwrap_or(false)
    }

    fn open(
        &mut self,
        path: Option<PathBuf>,
        flags: Option<&SyscallArg>,
        c: &TracedCall,
    ) -> Option<bool> {
        let path = c.ret_path.clone().or(path)?;
        let has = |f: &str| flags.is_some_and(|a| a.text.split('|').any(|x| x == f));
        assert!(
            !(has("O_APPEND") && self.below(&path).is_some()),
            "not modelled: {path:?} {flags:?}"
        );
        // A file without a name outlasts no power loss. If it gets a name, the comparison with the real disk fails.
        if has("O_TMPFILE") || is_dir_flag(flags) || !(has("O_WRONLY") || has("O_RDWR")) {
            return None;
        }
        if self.find(&path).is_none() {
            return Some(has("O_CREAT") && self.add(&path, Node::File(File::default())));
        }
        self.file(&path)?.pos = 0;
        if has("O_TRUNC") && !self.file(&path)?.now.is_empty() {
            return Some(self.change(&path, Op::Size(0)));
        }
        None
    }

    fn append(&mut self, path: &Path, c: &TracedCall) -> bool {
        let Some(f) = self.file(path) else {
            return false;
        };
        let mut bytes = c.args[1].bytes.clone();
        bytes.truncate(usize::try_from(c.ret).expect("a length"));
        let at = f.pos;
        f.pos += bytes.len() as u64;
        self.change(path, Op::Write(at, Arc::new(bytes)))
    }

    fn remove(&mut self, path: &Path) -> bool {
        let Some((dir, name)) = self.place(path) else {
            return false;
        };
        self.names(dir, vec![(name, None)]);
        true
    }

    fn link(&mut self, old: &Path, new: &Path) -> bool {
        let (Some(n), Some((dir, name))) = (self.find(old), self.place(new)) else {
            return false;
        };
        self.names(dir, vec![(name, Some(n))]);
        true
    }

    fn rename(&mut self, old: &Path, new: &Path) -> bool {
        let Some((to, new_name)) = self.place(new) else {
            assert!(self.below(old).is_none(), "moved out: {old:?}");
            return false;
        };
        let n = self.find(old).expect("moved from within");
        let (from, old_name) = self.place(old).expect("moved from within");
        if from == to {
            self.names(to, vec![(old_name, None), (new_name, Some(n))]);
        } else {
            self.names(to, vec![(new_name, Some(n))]);
            self.names(from, vec![(old_name, None)]);
        }
        true
    }

    /// Returns the disk state after a crash at the current point.
    pub(crate) fn image(&self, v: CrashVariant) -> CrashImage {
        let mut out = CrashImage::default();
        let mut hasher = blake3::Hasher::new();
        let mut rng = SeededRng::new(match v {
            CrashVariant::Some(s) => s,
            _ => 0,
        });
        self.walk(ROOT, Path::new(""), v, &mut rng, &mut out, &mut hasher);
        let hash = hasher.finalize();
        let half = hash.as_bytes().first_chunk::<16>().expect("16");
        out.fingerprint = (!matches!(v, CrashVariant::Some(_))).then(|| u128::from_le_bytes(*half));
        out
    }

    fn walk(
        &self,
        n: usize,
        path: &Path,
        v: CrashVariant,
        rng: &mut SeededRng,
        out: &mut CrashImage,
        hasher: &mut blake3::Hasher,
    ) {
        hasher.update(path.as_os_str().as_encoded_bytes());
        match &self.nodes[n] {
            Node::File(_) if out.first_names.contains_key(&n) => {
                hasher.update(out.first_names[&n].as_os_str().as_encoded_bytes());
                out.links
                    .push((path.to_owned(), out.first_names[&n].clone()));
            }
            Node::File(f) => {
                out.first_names.insert(n, path.to_owned());
                let short = f.kept.len() < f.now.len();
                let (bytes, state, len) = match v {
                    CrashVariant::All => (f.now.clone(), f.now_version, f.now.len()),
                    CrashVariant::LeastZeros | CrashVariant::NamesZeros if short => {
                        let mut b = f.kept.as_ref().clone();
                        b.resize(f.now.len(), 0);
                        (Arc::new(b), f.kept_version, f.now.len())
                    }
                    CrashVariant::Some(_) => (f.part(path, rng), 0, 0),
                    _ => (f.kept.clone(), f.kept_version, f.kept.len()),
                };
                hasher.update(&[1]);
                hasher.update(&state.to_le_bytes());
                hasher.update(&(len as u64).to_le_bytes());
                out.entries.push((path.to_owned(), Some(bytes)));
            }
            Node::Dir(d) => {
                hasher.update(&[2]);
                if n != ROOT {
                    out.entries.push((path.to_owned(), None));
                }
                let names = match v {
                    CrashVariant::Least | CrashVariant::LeastZeros => d.kept.clone(),
                    CrashVariant::Names | CrashVariant::NamesZeros | CrashVariant::All => {
                        d.now.clone()
                    }
                    CrashVariant::Some(_) => {
                        let mut names = d.kept.clone();
                        for (name, to) in d.waiting.iter().filter(|_| rng.one_in(2)).flatten() {
                            match to {
                                Some(n) => names.insert(name.clone(), *n),
                                None => names.remove(name),
                            };
                        }
                        names
                    }
                };
                for (name, child) in names {
                    self.walk(child, &path.join(name), v, rng, out, hasher);
                }
                hasher.update(&[3]);
            }
        }
    }

    /// Returns the current contents, for comparison with the real disk.
    pub(crate) fn now(&self) -> BTreeMap<PathBuf, Option<Bytes>> {
        self.image(CrashVariant::All).entries.into_iter().collect()
    }
}

impl File {
    /// Applies a random subset of the unsynced writes. An overlay file gets a prefix, to match some
    /// earlier state.
    fn part(&self, path: &Path, rng: &mut SeededRng) -> Bytes {
        let mut out = self.kept.as_ref().clone();
        let overlay = path.components().any(|c| c.as_os_str() == "overlay");
        let first = rng.below(self.waiting.len() + 1);
        for (n, op) in self.waiting.iter().enumerate() {
            if (overlay && n < first) || (!overlay && rng.one_in(2)) {
                apply(op, &mut out);
            }
        }
        Arc::new(out)
    }
}

fn path(dir: Option<&Path>, a: &SyscallArg) -> PathBuf {
    use std::os::unix::ffi::OsStrExt;
    let p = Path::new(std::ffi::OsStr::from_bytes(&a.bytes));
    let p = match dir {
        Some(d) => d.join(p),
        None => p.to_owned(),
    };
    p.components().collect()
}

//! Model of a folder under faults: a successful call takes effect, and a failed call may or may
//! not.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use rustix::fs::getxattr;

/// The extended attribute set by the tests.
pub(crate) const XATTR: &str = "user.fault";

/// The entry at a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ModelEntry {
    Nothing,
    Dir,
    /// A file, by index in the model. Hard links share an index.
    File(usize),
}

/// The content and extended attribute of a file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ModelVersion {
    pub(crate) bytes: Vec<u8>,
    pub(crate) xattr: Option<Vec<u8>>,
}

/// The possible states of every path and file.
#[derive(Debug, Default)]
pub(crate) struct FolderModel {
    names: BTreeMap<String, Vec<ModelEntry>>,
    files: Vec<Vec<ModelVersion>>,
}

fn add<T: PartialEq>(to: &mut Vec<T>, one: T) {
    if !to.contains(&one) {
        to.push(one);
    }
}

impl FolderModel {
    /// Returns the possible entries at `path`.
    pub(crate) fn at(&self, path: &str) -> Vec<ModelEntry> {
        let known = self.names.get(path).cloned();
        known.unwrap_or_else(|| vec![ModelEntry::Nothing])
    }

    /// Returns the possible files at `path`.
    pub(crate) fn files(&self, path: &str) -> Vec<usize> {
        let file = |a: &ModelEntry| match a {
            ModelEntry::File(n) => Some(*n),
            _ => None,
        };
        self.at(path).iter().filter_map(file).collect()
    }

    /// Adds an empty file without a name and returns the index.
    pub(crate) fn new_file(&mut self) -> usize {
        let bytes = Vec::new();
        let xattr = None;
        self.files.push(vec![ModelVersion { bytes, xattr }]);
        self.files.len() - 1
    }

    /// Records an attempt to set the entry at `path`.
    pub(crate) fn set_entry(&mut self, path: &str, is: ModelEntry, succeeded: bool) {
        self.set_entry_candidates(path, vec![is], succeeded);
    }

    /// Like [`Self::set_entry`], with several candidates for the new entry.
    pub(crate) fn set_entry_candidates(
        &mut self,
        path: &str,
        is: Vec<ModelEntry>,
        succeeded: bool,
    ) {
        let known = self.names.entry(path.to_owned());
        let known = known.or_insert_with(|| vec![ModelEntry::Nothing]);
        if succeeded {
            known.clear();
        }
        for at in is {
            add(known, at);
        }
    }

    /// Records an attempt to rename a directory tree.
    pub(crate) fn moved_dir(&mut self, from: &str, to: &str, succeeded: bool) {
        let below: Vec<(String, Vec<ModelEntry>)> = self
            .names
            .iter()
            .filter(|(n, _)| n.starts_with(&format!("{from}/")) || *n == from)
            .map(|(n, at)| (n.clone(), at.clone()))
            .collect();
        for (name, at) in below {
            self.set_entry_candidates(&name.replacen(from, to, 1), at, succeeded);
            self.set_entry(&name, ModelEntry::Nothing, succeeded);
        }
    }

    /// Records an attempt to modify a file. `files` lists the candidates for the file.
    pub(crate) fn change(
        &mut self,
        files: &[usize],
        succeeded: bool,
        how: impl Fn(&mut ModelVersion),
    ) {
        for file in files {
            self.change_one(*file, succeeded && files.len() == 1, &how);
        }
    }

    fn change_one(&mut self, file: usize, succeeded: bool, how: &impl Fn(&mut ModelVersion)) {
        let before = self.files[file].clone();
        let mut after: Vec<ModelVersion> = Vec::new();
        for v in &before {
            let mut v = v.clone();
            how(&mut v);
            add(&mut after, v);
        }
        if !succeeded {
            for v in before {
                add(&mut after, v);
            }
        }
        self.files[file] = after;
    }

    /// Returns the differences between `dir` and the model, for paths starting with `below`.
    /// Unexpected entries are reported only if `below` is not empty.
    pub(crate) fn mismatches(&self, dir: &Path, below: &str) -> Vec<String> {
        let mut wrong = Vec::new();
        let mut known: Vec<&str> = Vec::new();
        for (name, may) in self.names.iter().filter(|(n, _)| n.starts_with(below)) {
            known.push(name);
            let path = dir.join(name);
            let meta = match fs::symlink_metadata(&path) {
                Ok(m) => m,
                Err(e) if e.kind() == std::io::ErrorKind::NotFound => {
                    if !may.contains(&ModelEntry::Nothing) {
                        wrong.push(format!("{name} is gone; it may be {may:?}"));
                    }
                    continue;
                }
                Err(e) => {
                    wrong.push(format!("{name}: {e}"));
                    continue;
                }
            };
            if meta.is_dir() {
                if !may.contains(&ModelEntry::Dir) {
                    wrong.push(format!("{name} is a directory; it may be {may:?}"));
                }
                continue;
            }
            let bytes = match fs::read(&path) {
                Ok(b) => b,
                Err(e) => {
                    wrong.push(format!("{name} cannot be read: {e}"));
                    continue;
                }
            };
            let mut buffer = [0; 100];
            let xattr = getxattr(&path, XATTR, buffer.as_mut_slice()).ok();
            let xattr = xattr.map(|n| buffer[..n].to_vec());
            let fits = may.iter().any(|a| match a {
                ModelEntry::File(n) => is_one_of(&bytes, xattr.as_ref(), &self.files[*n]),
                _ => false,
            });
            if !fits {
                let files = may.iter().filter_map(|a| match a {
                    ModelEntry::File(n) => Some(&self.files[*n]),
                    _ => None,
                });
                let say =
                    |v: &ModelVersion| (v.bytes.len(), v.xattr.clone(), fingerprint(&v.bytes));
                let could: Vec<_> = files.flatten().map(say).collect();
                wrong.push(format!(
                    "{name} has {} bytes {:?} {xattr:?}; it may be one of {} things: {could:?}",
                    bytes.len(),
                    fingerprint(&bytes),
                    may.len(),
                ));
            }
        }
        let mut queue = vec![below.to_owned()];
        queue.retain(|at| !at.is_empty());
        while let Some(at) = queue.pop() {
            for e in fs::read_dir(dir.join(&at)).into_iter().flatten().flatten() {
                let name = format!("{at}/{}", e.file_name().to_string_lossy());
                if !known.contains(&name.as_str()) {
                    let bytes = fs::read(dir.join(&name)).unwrap_or_default();
                    let about = (bytes.len(), fingerprint(&bytes));
                    wrong.push(format!("{name}: nobody made that, {about:?}"));
                }
                if e.file_type().is_ok_and(|t| t.is_dir()) {
                    queue.push(name);
                }
            }
        }
        wrong
    }
}

fn fingerprint(b: &[u8]) -> String {
    format!("{:08x}", fnv1a(b))
}

fn fnv1a(b: &[u8]) -> u32 {
    b.iter().fold(0x811c_9dc5, |h, b| {
        (h ^ u32::from(*b)).wrapping_mul(0x0100_0193)
    })
}

/// Returns whether the content matches a candidate. A failed write may be partial, so a bytewise
/// mix of candidates also matches.
fn is_one_of(bytes: &[u8], xattr: Option<&Vec<u8>>, candidates: &[ModelVersion]) -> bool {
    let candidates: Vec<&ModelVersion> = candidates
        .iter()
        .filter(|v| v.xattr.as_ref() == xattr)
        .collect();
    if candidates.iter().any(|v| v.bytes == bytes) {
        return true;
    }
    let shortest = candidates.iter().map(|v| v.bytes.len()).min();
    let longest = candidates.iter().map(|v| v.bytes.len()).max();
    let (Some(shortest), Some(longest)) = (shortest, longest) else {
        return false;
    };
    let from_some = |(n, b): (usize, &u8)| {
        candidates.iter().any(|v| v.bytes.get(n) == Some(b)) || (n >= shortest && *b == 0)
    };
    candidates.len() > 1
        && (shortest..=longest).contains(&bytes.len())
        && bytes.iter().enumerate().all(from_some)
}

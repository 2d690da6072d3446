//! Restores a disk image, recovers the volume, and compares the result with the workload's log.

use std::collections::{BTreeMap, HashMap};
use std::path::Path;
use std::process::Command;
use std::sync::{Arc, Mutex, OnceLock};

use super::disk::{CrashImage, CrashVariant};
use super::workload;

/// The state of a path: absent, a directory, or file content.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum PathState {
    Gone,
    Dir,
    Bytes(Arc<Vec<u8>>),
}

/// The logged states of a path.
#[derive(Debug, Default, Clone)]
struct PathLog {
    states: Vec<PathState>,
    /// Index of the last completed state.
    done: usize,
    /// Index of the last acknowledged state.
    acked: Option<usize>,
}

/// The workload's log up to the current point.
#[derive(Debug, Default, Clone)]
pub(crate) struct WorkloadLog {
    paths: BTreeMap<String, PathLog>,
}

impl WorkloadLog {
    /// Applies a log line.
    pub(crate) fn apply_line(&mut self, line: &str, states: &Path) {
        let words: Vec<&str> = line.split('\t').collect();
        match words.as_slice() {
            ["S", path, to] => {
                let state = match *to {
                    "-" => PathState::Gone,
                    "/" => PathState::Dir,
                    name => PathState::Bytes(Arc::new(
                        std::fs::read(states.join(name)).expect("a state"),
                    )),
                };
                let p = self
                    .paths
                    .entry((*path).to_owned())
                    .or_insert_with(|| PathLog {
                        states: vec![PathState::Gone],
                        ..PathLog::default()
                    });
                p.states.push(state);
            }
            ["D"] => {
                for p in self.paths.values_mut() {
                    p.done = p.states.len() - 1;
                }
            }
            ["A", "*"] => {
                for p in self.paths.values_mut() {
                    p.acked = Some(p.done);
                }
            }
            ["A", path] => {
                let p = self.paths.entry((*path).to_owned()).or_default();
                p.acked = Some(p.done);
            }
            _ => panic!("what is {line:?}?"),
        }
    }

    pub(crate) fn acknowledged(&self) -> usize {
        self.paths.values().filter(|p| p.acked.is_some()).count()
    }
}

/// The paths visible after recovery, or the recovery error.
pub(crate) type RecoveryOutcome = Result<BTreeMap<String, PathState>, String>;

/// Larger files are written to the overlay, where any subset of unsynced writes may survive.
const SMALL: usize = 128 << 10;

/// Returns whether every byte comes from some state since the last acknowledgement.
fn is_mix(got: &[u8], states: &[PathState]) -> bool {
    let states: Vec<&[u8]> = states
        .iter()
        .filter_map(|s| match s {
            PathState::Bytes(b) => Some(b.as_slice()),
            _ => None,
        })
        .collect();
    let large = states.iter().any(|s| s.len() > SMALL);
    let shortest = states.iter().map(|s| s.len()).min().unwrap_or(0);
    let byte = |(n, b): (usize, &u8)| {
        states.iter().any(|s| s.get(n) == Some(b)) || (n >= shortest && *b == 0)
    };
    large && states.len() > 1 && got.len() >= shortest && got.iter().enumerate().all(byte)
}

/// Returns the violations in a recovered state.
pub(crate) fn find_violations(
    p: &WorkloadLog,
    v: CrashVariant,
    got: &RecoveryOutcome,
) -> Vec<String> {
    let got = match got {
        Ok(g) => g,
        Err(e) => return vec![e.clone()],
    };
    let mut wrong = Vec::new();
    for (path, h) in &p.paths {
        let is = got.get(path).unwrap_or(&PathState::Gone);
        let from = match (v, h.acked) {
            (CrashVariant::All, _) => h.done,
            (_, Some(n)) => n,
            (_, None) => 0,
        };
        let may = h.states.get(from..).unwrap_or_default();
        let fits = may.contains(is)
            || matches!(is, PathState::Bytes(b) if v != CrashVariant::All && is_mix(b, may))
            // An unacknowledged file may exist without the content.
            || (h.acked.is_none() && v != CrashVariant::All && may.iter().any(|s| matches!(s, PathState::Bytes(_))) && matches!(is, PathState::Bytes(b) if b.iter().all(|b| *b == 0)));
        if !fits {
            wrong.push(format!(
                "{path}: {} instead of {}{}",
                describe_state(is),
                may.iter()
                    .map(describe_state)
                    .collect::<Vec<_>>()
                    .join(" or "),
                if h.acked.is_some() {
                    ", acknowledged"
                } else {
                    ""
                }
            ));
        }
    }
    for path in got
        .keys()
        .filter(|k| !p.paths.contains_key(*k) && !k.starts_with(':'))
    {
        wrong.push(format!("{path}: nobody wrote that"));
    }
    wrong
}

fn describe_state(s: &PathState) -> String {
    match s {
        PathState::Gone => "nothing".to_owned(),
        PathState::Dir => "a directory".to_owned(),
        PathState::Bytes(b) => {
            let start = String::from_utf8_lossy(&b[..b.len().min(24)]).into_owned();
            format!(
                "{} bytes {:?} ({})",
                b.len(),
                start,
                &workload::state_name(b)[..6]
            )
        }
    }
}

/// Cache of recovery outcomes, by image fingerprint.
#[derive(Debug, Default)]
pub(crate) struct RecoveryCache {
    known: Mutex<HashMap<u128, Arc<OnceLock<RecoveryOutcome>>>>,
    bytes: Mutex<HashMap<String, Arc<Vec<u8>>>>,
}

impl RecoveryCache {
    pub(crate) fn of(&self, image: &CrashImage) -> Arc<OnceLock<RecoveryOutcome>> {
        let cell = match image.fingerprint {
            None => Arc::default(),
            Some(p) => self
                .known
                .lock()
                .expect("lock")
                .entry(p)
                .or_default()
                .clone(),
        };
        cell.get_or_init(|| self.recover(image));
        cell
    }

    pub(crate) fn count(&self) -> usize {
        self.known.lock().expect("lock").len()
    }

    fn recover(&self, image: &CrashImage) -> RecoveryOutcome {
        let home = ["/dev/shm", "/tmp"]
            .into_iter()
            .find(|d| Path::new(d).is_dir());
        let dir = tempfile::tempdir_in(home.expect("a place")).expect("tempdir");
        for (path, bytes) in &image.entries {
            let to = dir.path().join(path);
            match bytes {
                None => std::fs::create_dir(&to).expect("made"),
                Some(b) => std::fs::write(&to, b.as_slice()).expect("written"),
            }
        }
        for (path, first) in &image.links {
            std::fs::hard_link(dir.path().join(first), dir.path().join(path)).expect("linked");
        }
        let at = dir.path().join("volumes/cell");
        let seen = std::panic::catch_unwind(|| {
            std::fs::create_dir_all(at.parent().expect("one")).map_err(|e| e.to_string())?;
            let v = workload::open(&at, 1).map_err(|e| format!("it does not open: {e}"))?;
            let shown = workload::shown(&workload::mount(&v))
                .map_err(|e| format!("it cannot be read: {e}"))?;
            check_large_files(&v)?;
            let refs = v.repo.refs().map_err(|e| e.to_string())?;
            v.stop().map_err(|e| format!("it does not stop: {e}"))?;
            drop(v);
            // Reopen: a second recovery must change nothing.
            let v = workload::open(&at, 1).map_err(|e| format!("it does not open again: {e}"))?;
            let again = workload::shown(&workload::mount(&v))
                .map_err(|e| format!("it cannot be read again: {e}"))?;
            v.stop()
                .map_err(|e| format!("it does not stop again: {e}"))?;
            if again != shown {
                let differ: Vec<&String> = again
                    .keys()
                    .chain(shown.keys())
                    .filter(|k| again.get(*k) != shown.get(*k))
                    .collect();
                return Err(format!("opened again it shows something else: {differ:?}"));
            }
            fsck(&at.join("git"))?;
            Ok((shown, refs))
        });
        let (shown, refs) = seen.unwrap_or_else(|_| Err("a panic".to_owned()))?;
        let mut kept = self.bytes.lock().expect("lock");
        let mut keep = |b: Vec<u8>| {
            let b = kept
                .entry(workload::state_name(&b))
                .or_insert_with(|| Arc::new(b));
            PathState::Bytes(b.clone())
        };
        let mut out = BTreeMap::new();
        for (path, b) in shown {
            out.insert(path, b.map_or(PathState::Dir, &mut keep));
        }
        for (name, id) in refs {
            if let Some(id) = id.filter(|_| name.starts_with("refs/heads/pushed-")) {
                out.insert(format!(":{name}"), keep(id.to_string().into_bytes()));
            }
        }
        Ok(out)
    }
}

/// Fails unless each version that the volume claims to have is whole.
fn check_large_files(volume: &cellfs_volume::Volume) -> Result<(), String> {
    use cellfs_storage::git::objects::ObjectStore;
    let large = &volume.large;
    if !large.has_chunks() {
        return Ok(());
    }
    let scrub = large.chunks().expect("opened").scrub(u64::MAX);
    if !scrub.as_ref().is_ok_and(|scrub| scrub.damaged.is_empty()) {
        return Err(format!("the chunk store is damaged: {scrub:?}"));
    }
    // A version is retained before its commit stores its manifest.
    let is_committed = |head: &_| volume.repo.has(head).unwrap_or(true);
    let mut heads = large.retained_files().into_iter().filter(is_committed);
    heads
        .find(|head| !large.is_complete(head).unwrap_or(false))
        .map_or(Ok(()), |head| Err(format!("version {head} lacks chunks")))
}

fn git(repo: &Path, args: &[&str]) -> Result<String, String> {
    let out = Command::new("git")
        .arg("--git-dir")
        .arg(repo)
        .args(["-c", "safe.directory=*"])
        .args(args)
        .output()
        .map_err(|e| e.to_string())?;
    let err = String::from_utf8_lossy(&out.stderr);
    if !out.status.success() || err.contains("error") || err.contains("fatal") {
        return Err(format!(
            "git {args:?}: {err}{}",
            String::from_utf8_lossy(&out.stdout)
        ));
    }
    Ok(String::from_utf8_lossy(&out.stdout).into_owned())
}

fn fsck(repo: &Path) -> Result<(), String> {
    git(repo, &["fsck", "--strict", "--full", "--no-dangling"]).map(drop)
}

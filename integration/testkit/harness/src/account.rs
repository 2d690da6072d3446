//! Checks the ledger of written lines against a mount and against git history.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::ffi::OsString;
use std::io::{BufRead, BufReader, Read};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};

use super::edits::{LINE, LedgerContents, LineToken, files, tokens};
use super::git;

/// Timeout for new heads to appear in git refs.
const SHOWN_WITHIN: Duration = Duration::from_secs(90);

/// The lines and files found in a mount.
#[derive(Debug, Default)]
pub struct MountScan {
    pub tokens: BTreeSet<LineToken>,
    pub files: usize,
    pub copies: usize,
    /// Corrupt lines and conflict markers.
    pub wrong: Vec<String>,
}

/// Reads every file in a mount.
pub fn scan_mount(dir: &Path) -> MountScan {
    let mut all = MountScan::default();
    for path in files(dir) {
        let bytes = std::fs::read(&path).unwrap_or_else(|e| panic!("{}: {e}", path.display()));
        let (found, torn) = tokens(&bytes);
        all.tokens.extend(found);
        all.files += 1;
        all.copies += usize::from(path.to_string_lossy().contains(".conflict-"));
        let torn = torn.iter().map(|t| format!("{}: {t:?}", path.display()));
        all.wrong.extend(torn);
    }
    all
}

/// Returns the acknowledged lines that are absent and were not deliberately removed.
pub fn missing(book: &LedgerContents, shown: &BTreeSet<LineToken>) -> Vec<LineToken> {
    let absent = |t: &&LineToken| !shown.contains(t) && !book.removed.contains_key(t);
    book.written.keys().filter(absent).copied().collect()
}

/// Detects lost lines across successive checks.
#[derive(Debug, Default)]
pub struct LossDetector {
    /// Lines overwritten by blind edits.
    pub excused: BTreeSet<LineToken>,
    blind: usize,
}

impl LossDetector {
    /// Returns the lost lines. A missing line is excused if a blind edit since the last check hit a
    /// file name that has held the line.
    pub fn check(
        &mut self,
        book: &LedgerContents,
        shown: &BTreeSet<LineToken>,
        repo: &Path,
    ) -> Vec<String> {
        let name = |p: &PathBuf| p.file_name().map(ToOwned::to_owned);
        let since = book.blind.get(self.blind..).unwrap_or_default();
        let blind: BTreeSet<OsString> = since.iter().filter_map(name).collect();
        self.blind = book.blind.len();
        let mut lost = Vec::new();
        for t in missing(book, shown) {
            if self.excused.contains(&t) {
                continue;
            }
            let names = if blind.is_empty() {
                BTreeSet::new()
            } else {
                names_of(repo, t)
            };
            if names.is_disjoint(&blind) {
                lost.push(format!("{t:?}: {}; it was in {names:?}", book.written[&t]));
            } else {
                self.excused.insert(t);
            }
        }
        lost
    }
}

/// Returns the names of the files that ever held a line. Retries, because git refs lag behind the
/// latest commits.
fn names_of(repo: &Path, token: LineToken) -> BTreeSet<OsString> {
    let line = token.line();
    let text = String::from_utf8_lossy(line.get(..LINE - 1).unwrap_or_default()).into_owned();
    let find = format!("-S{text}");
    let words = ["log", "--all", "-m", "--name-only", "--format=", &find];
    let began = Instant::now();
    loop {
        let out = git::command(repo, &words).output().expect("git runs");
        let said = String::from_utf8_lossy(&out.stdout).into_owned();
        let name = |l: &str| Path::new(l).file_name().map(ToOwned::to_owned);
        let names: BTreeSet<OsString> = said.lines().filter_map(name).collect();
        if !names.is_empty() || began.elapsed() > SHOWN_WITHIN {
            return names;
        }
        std::thread::sleep(Duration::from_millis(100));
    }
}

/// Returns the acknowledged lines missing from history. Lines overwritten on the same node are
/// exempt, since no commit may have come between.
pub fn missing_from_history(
    book: &LedgerContents,
    history: &HashSet<LineToken>,
    node: impl Fn(u16) -> u16,
) -> Vec<String> {
    let by_itself = |t: &LineToken| {
        let taken = book.removed.get(t);
        taken.is_some_and(|(who, _)| node(*who) == node(t.writer))
    };
    book.written
        .iter()
        .filter(|(t, _)| !history.contains(t) && !by_itself(t))
        .map(|(t, about)| format!("{t:?}: {about}"))
        .collect()
}

/// Returns the unexpected errors seen by writers.
pub fn failures(book: &LedgerContents) -> Vec<String> {
    let bad = |k: &&String| k.contains("uncategorized");
    book.counts.keys().filter(bad).cloned().collect()
}

/// Returns the lines of every blob reachable from a repository's refs.
pub fn history(repo: &Path) -> HashSet<LineToken> {
    let mut list = git::command(
        repo,
        &["rev-list", "--objects", "--no-object-names", "--all"],
    )
    .stdout(Stdio::piped())
    .spawn()
    .expect("git starts");
    let ids = list.stdout.take().expect("piped");
    let mut cat = git::command(repo, &["cat-file", "--batch", "--buffer"])
        .stdin(ids)
        .stdout(Stdio::piped())
        .spawn()
        .expect("git starts");
    let mut out = BufReader::new(cat.stdout.take().expect("piped"));
    let mut found = HashSet::new();
    let mut head = String::new();
    loop {
        head.clear();
        if out.read_line(&mut head).expect("a line") == 0 {
            break;
        }
        let mut words = head.split_whitespace().skip(1);
        let is_blob = words.next() == Some("blob");
        let size: usize = words.next().and_then(|n| n.parse().ok()).expect("a size");
        let mut bytes = vec![0; size + 1];
        out.read_exact(&mut bytes).expect("an object");
        if is_blob {
            found.extend(bytes.split(|b| *b == b'\n').filter_map(LineToken::of));
        }
    }
    assert!(list.wait().expect("git").success(), "rev-list fails");
    assert!(cat.wait().expect("git").success(), "cat-file fails");
    found
}

/// Asserts that `wrong` is empty, printing the first 20 items otherwise.
pub fn assert_none(what: &str, wrong: &[String]) {
    let some: Vec<&String> = wrong.iter().take(20).collect();
    assert!(wrong.is_empty(), "{} {what}:\n{some:#?}", wrong.len());
}

/// Formats counters as a single line.
pub fn format_counts(counts: &BTreeMap<String, usize>) -> String {
    let parts: Vec<String> = counts.iter().map(|(k, n)| format!("{k} {n}")).collect();
    parts.join(", ")
}

//! Auditable edits. Every written line is unique, identifies the writer, and is recorded in a
//! ledger along with the lines that the writer read and removed.
//!
//! Like an editor, a writer reads a file before replacing the content. The writer then verifies
//! that the replaced file is the file read: by using the same descriptor, comparing inode numbers,
//! or checking that the old inode is unlinked. If the check fails, the replaced content is unknown
//! and the edit counts as *blind*.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Seek, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::Duration;

use rustix::fs::{AtFlags, StatxFlags};
use testkit::SeededRng;

/// Length of a line, including the newline.
pub const LINE: usize = 32;
/// Approximate maximum number of lines per file.
const LINES_MAX: usize = 60;
/// Header line that makes a file binary.
pub const BINARY: &[u8; LINE] = b"\0 a file of records, not a text\n";

/// Identifies a line by writer and sequence number.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct LineToken {
    pub writer: u16,
    pub number: u32,
}

impl LineToken {
    pub fn line(self) -> [u8; LINE] {
        let named = format!("+{:04x}-{:08x}-", self.writer, self.number);
        let hash = blake3::hash(named.as_bytes()).to_hex();
        let text = format!("{named}{}\n", &hash.as_str()[..16]);
        text.as_bytes().try_into().expect("32 bytes")
    }

    /// Parses a line without the newline.
    pub fn of(line: &[u8]) -> Option<Self> {
        let text = std::str::from_utf8(line).ok()?;
        let mut parts = text.strip_prefix('+')?.split('-');
        let writer = u16::from_str_radix(parts.next()?, 16).ok()?;
        let number = u32::from_str_radix(parts.next()?, 16).ok()?;
        let token = Self { writer, number };
        (token.line().get(..LINE - 1)? == line).then_some(token)
    }
}

/// Returns a file's valid tokens and corrupt lines.
pub fn tokens(bytes: &[u8]) -> (Vec<LineToken>, Vec<String>) {
    let mut torn = Vec::new();
    let found = bytes
        .split(|b| *b == b'\n')
        .filter(|l| !l.is_empty() && *l != &BINARY[..LINE - 1])
        .filter_map(|l| {
            let token = LineToken::of(l);
            if token.is_none() {
                torn.push(String::from_utf8_lossy(l).into_owned());
            }
            token
        })
        .collect();
    (found, torn)
}

fn text(of: &[LineToken]) -> Vec<u8> {
    of.iter().flat_map(|t| t.line()).collect()
}

/// Thread-safe record of the lines written and removed by the writers.
#[derive(Debug, Default)]
pub struct EditLedger(Mutex<LedgerContents>);

/// The contents of an [`EditLedger`].
#[derive(Debug, Default, Clone)]
pub struct LedgerContents {
    /// Acknowledged lines, with a description of the edit.
    pub written: BTreeMap<LineToken, String>,
    /// Lines possibly removed after being read, with the writer and the edit.
    pub removed: BTreeMap<LineToken, (u16, String)>,
    /// Paths of blind edits.
    pub blind: Vec<PathBuf>,
    /// Number of edits by operation and outcome.
    pub counts: BTreeMap<String, usize>,
}

/// The lines that an edit read, added and kept.
#[derive(Debug, Default, Clone)]
pub struct LineEdit {
    seen: Vec<LineToken>,
    made: Vec<LineToken>,
    left: BTreeSet<LineToken>,
}

impl EditLedger {
    pub fn contents(&self) -> LedgerContents {
        self.0.lock().expect("unpoisoned").clone()
    }

    /// Records an edit. `Ok(false)` marks a blind edit.
    fn record_edit(
        &self,
        writer: u16,
        what: &str,
        path: &Path,
        edit: &LineEdit,
        done: &io::Result<bool>,
    ) {
        let mut book = self.0.lock().expect("unpoisoned");
        let end = match done {
            Ok(true) => "done".to_owned(),
            Ok(false) => "blind".to_owned(),
            Err(e) => format!("failed: {}", e.kind()),
        };
        *book.counts.entry(format!("{what}: {end}")).or_default() += 1;
        let about = format!("{what} {} ({end})", path.display());
        if done.is_ok() {
            let made = edit.made.iter().map(|t| (*t, about.clone()));
            book.written.extend(made);
        }
        if matches!(done, Ok(false)) {
            book.blind.push(path.to_owned());
        }
        let taken = edit.seen.iter().filter(|t| {
            // A failed edit may have removed every line.
            done.is_err() || !edit.left.contains(t)
        });
        let taken: Vec<_> = taken.map(|t| (*t, (writer, about.clone()))).collect();
        book.removed.extend(taken);
    }
}

/// How an editor saves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SaveStyle {
    InPlace,
    Renamed,
    Truncated,
    Append,
}

pub const ALL: [SaveStyle; 4] = [
    SaveStyle::InPlace,
    SaveStyle::Renamed,
    SaveStyle::Truncated,
    SaveStyle::Append,
];

/// Makes random edits and records the edits in a ledger.
#[derive(Debug)]
pub struct LedgerWriter<'a> {
    ledger: &'a EditLedger,
    pub rng: SeededRng,
    id: u16,
    next: u32,
    /// Percentage of edits that replace a line instead of inserting.
    pub replace_percent: usize,
    /// A file with more lines is shortened.
    pub lines_max: usize,
    /// Number of trailing lines left unedited.
    pub tail: usize,
    /// Whether to pause randomly during edits.
    pub pauses: bool,
}

impl<'a> LedgerWriter<'a> {
    pub fn new(ledger: &'a EditLedger, id: u16, first: u32, seed: u64) -> Self {
        let rng = SeededRng::new(seed ^ (u64::from(id) << 32));
        Self {
            ledger,
            rng,
            id,
            next: first,
            replace_percent: 30,
            lines_max: LINES_MAX,
            tail: 0,
            pauses: false,
        }
    }

    pub fn token(&mut self) -> LineToken {
        self.next += 1;
        LineToken {
            writer: self.id,
            number: self.next,
        }
    }

    /// Sleeps at random, occasionally long enough for an open file to be committed.
    fn maybe_pause(&mut self) {
        if self.pauses {
            let us = match self.rng.below(200) {
                0 => 1_300_000,
                1..60 => self.rng.below(4_000),
                _ => return,
            };
            std::thread::sleep(Duration::from_micros(us as u64));
        }
    }

    /// Returns a random edit of `seen` and the resulting lines.
    fn change(&mut self, seen: &[LineToken]) -> (LineEdit, Vec<LineToken>) {
        let mut lines = seen.to_vec();
        let token = self.token();
        if lines.len() > self.lines_max {
            let from = self.rng.below(lines.len() / 2);
            lines.drain(from..from + lines.len() / 2);
        }
        let room = lines.len().saturating_sub(self.tail);
        if room > 0 && self.rng.percent(self.replace_percent) {
            lines[self.rng.below(room)] = token;
        } else {
            lines.insert(self.rng.below(room + 1), token);
        }
        (edit(seen, &[token], &lines), lines)
    }

    /// Creates a new file. Fails if the file exists.
    pub fn create(&mut self, path: &Path) -> io::Result<()> {
        let lines: Vec<LineToken> = (0..=self.rng.below(8)).map(|_| self.token()).collect();
        let done = File::create_new(path).and_then(|mut f| f.write_all(&text(&lines)));
        let entry = edit(&[], &lines, &lines);
        self.record_edit("create", path, &entry, done.map(|()| true))
    }

    /// Edits a file once.
    pub fn edit(&mut self, path: &Path, how: SaveStyle) -> io::Result<()> {
        let mut entry = LineEdit::default();
        let done = match how {
            SaveStyle::InPlace => self.in_place(path, &mut entry),
            SaveStyle::Renamed => self.renamed(path, &mut entry),
            SaveStyle::Truncated => self.truncated(path, &mut entry),
            SaveStyle::Append => self.append(path, &mut entry),
        };
        self.record_edit(&format!("{how:?}"), path, &entry, done)
    }

    fn in_place(&mut self, path: &Path, entry: &mut LineEdit) -> io::Result<bool> {
        let f = OpenOptions::new().read(true).write(true).open(path)?;
        let seen = read(&f)?;
        let (e, lines) = self.change(&seen);
        *entry = e;
        let same = seen.iter().zip(&lines).take_while(|(a, b)| a == b).count();
        let end = if seen.len() == lines.len() {
            same + 1
        } else {
            lines.len()
        };
        self.maybe_pause();
        f.write_all_at(&text(&lines[same..end]), (same * LINE) as u64)?;
        if lines.len() < seen.len() {
            f.set_len((lines.len() * LINE) as u64)?;
        }
        self.sync(&f)?;
        Ok(true)
    }

    fn renamed(&mut self, path: &Path, entry: &mut LineEdit) -> io::Result<bool> {
        let old = File::open(path)?;
        let (e, lines) = self.change(&read(&old)?);
        *entry = e;
        let tmp = path.with_file_name(format!(".tmp-{:x}-{:x}", self.id, self.next));
        let mut f = File::create_new(&tmp)?;
        f.write_all(&text(&lines))?;
        self.sync(&f)?;
        drop(f);
        self.maybe_pause();
        fs::rename(&tmp, path)?;
        Ok(is_unlinked(&old)? && !has_grown(&old)?)
    }

    fn truncated(&mut self, path: &Path, entry: &mut LineEdit) -> io::Result<bool> {
        let old = File::open(path)?;
        let (e, lines) = self.change(&read(&old)?);
        *entry = e;
        let mut f = OpenOptions::new().write(true).open(path)?;
        let grew = has_grown(&old)?;
        f.set_len(0)?;
        self.maybe_pause();
        f.write_all(&text(&lines))?;
        self.sync(&f)?;
        Ok(!grew && old.metadata()?.ino() == f.metadata()?.ino())
    }

    fn append(&mut self, path: &Path, entry: &mut LineEdit) -> io::Result<bool> {
        let mut f = OpenOptions::new().append(true).open(path)?;
        let token = self.token();
        *entry = edit(&[], &[token], &[token]);
        self.maybe_pause();
        f.write_all(&token.line())?;
        self.sync(&f)?;
        Ok(true)
    }

    /// Appends a line through a long-lived descriptor, as for a log file.
    pub fn log(&mut self, path: &Path, mut f: &File) -> io::Result<LineToken> {
        let token = self.token();
        let done = f.write_all(&token.line()).and_then(|()| self.sync(f));
        let entry = edit(&[], &[token], &[token]);
        self.record_edit("log", path, &entry, done.map(|()| true))?;
        Ok(token)
    }

    /// Overwrites a fixed-size record through an open descriptor. Returns the old and the new
    /// token.
    pub fn record(&mut self, path: &Path, f: &File, at: usize) -> io::Result<[LineToken; 2]> {
        let mut old = [0; LINE];
        f.read_exact_at(&mut old, (at * LINE) as u64)?;
        let old = LineToken::of(&old[..LINE - 1]).ok_or(io::ErrorKind::InvalidData)?;
        let new = self.token();
        self.maybe_pause();
        let done = f.write_all_at(&new.line(), (at * LINE) as u64);
        let done = done.and_then(|()| self.sync(f)).map(|()| true);
        self.record_edit("record", path, &edit(&[old], &[new], &[new]), done)?;
        Ok([old, new])
    }

    /// Writes a new file with the given number of lines or records.
    pub fn fill(&mut self, path: &Path, lines: usize, binary: bool) -> io::Result<()> {
        let made: Vec<LineToken> = (0..lines).map(|_| self.token()).collect();
        let head: &[u8] = if binary { BINARY } else { &[] };
        let done = fs::write(path, [head, &text(&made)].concat());
        let entry = edit(&[], &made, &made);
        self.record_edit("create", path, &entry, done.map(|()| true))
    }

    fn sync(&mut self, f: &File) -> io::Result<()> {
        if self.rng.percent(20) {
            f.sync_all()?;
        }
        Ok(())
    }

    /// Removes a file.
    pub fn remove(&mut self, path: &Path) -> io::Result<()> {
        let mut entry = LineEdit::default();
        let done = (|| {
            let old = File::open(path)?;
            entry = edit(&read(&old)?, &[], &[]);
            fs::remove_file(path)?;
            is_unlinked(&old)
        })();
        self.record_edit("remove", path, &entry, done)
    }

    /// Moves a file or directory, possibly over another file.
    pub fn rename(&mut self, from: &Path, to: &Path) -> io::Result<()> {
        let mut entry = LineEdit::default();
        let done = (|| {
            let old = File::open(to).ok().filter(|_| to.is_file());
            if let Some(old) = &old {
                entry = edit(&read(old)?, &[], &[]);
            }
            fs::rename(from, to)?;
            match &old {
                Some(old) => is_unlinked(old),
                None => Ok(true),
            }
        })();
        self.record_edit("rename", to, &entry, done)
    }

    /// Edits a file outside the mount, as in a git working tree. Returns the edit, to record after
    /// the push.
    pub fn edit_outside(&mut self, path: &Path) -> io::Result<LineEdit> {
        let seen = tokens(&fs::read(path)?).0;
        let (entry, lines) = self.change(&seen);
        fs::write(path, text(&lines))?;
        Ok(entry)
    }

    pub fn create_outside(&mut self, path: &Path) -> io::Result<LineEdit> {
        let token = self.token();
        fs::write(path, token.line())?;
        Ok(edit(&[], &[token], &[token]))
    }

    /// Records an edit in the ledger.
    pub fn record_edit(
        &mut self,
        what: &str,
        path: &Path,
        entry: &LineEdit,
        done: io::Result<bool>,
    ) -> io::Result<()> {
        self.ledger.record_edit(self.id, what, path, entry, &done);
        done.map(|_| ())
    }
}

/// Builds an edit from the lines read, added and kept.
pub fn edit(seen: &[LineToken], made: &[LineToken], left: &[LineToken]) -> LineEdit {
    LineEdit {
        seen: seen.to_vec(),
        made: made.to_vec(),
        left: left.iter().copied().collect(),
    }
}

fn read(mut f: &File) -> io::Result<Vec<LineToken>> {
    let mut bytes = Vec::new();
    f.read_to_end(&mut bytes)?;
    Ok(tokens(&bytes).0)
}

/// Returns whether a file that was read to its end has grown: a remote append keeps the inode.
fn has_grown(mut f: &File) -> io::Result<bool> {
    // A writer sees the new size at once.
    let path = format!("/proc/self/fd/{}", f.as_raw_fd());
    let writer = OpenOptions::new().write(true).open(path)?;
    Ok(writer.metadata()?.len() > f.stream_position()?)
}

/// Returns whether the inode is unlinked, bypassing the kernel's attribute cache.
fn is_unlinked(f: &File) -> io::Result<bool> {
    let flags = AtFlags::EMPTY_PATH | AtFlags::STATX_FORCE_SYNC;
    let s = rustix::fs::statx(f, c"", flags, StatxFlags::NLINK)?;
    Ok(s.stx_nlink == 0)
}

/// Returns the files below a directory, recursively.
pub fn files(dir: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    let mut todo = vec![dir.to_owned()];
    while let Some(dir) = todo.pop() {
        let Ok(entries) = fs::read_dir(&dir) else {
            continue;
        };
        for e in entries.filter_map(Result::ok) {
            match e.file_type() {
                Ok(t) if t.is_dir() => todo.push(e.path()),
                _ => found.push(e.path()),
            }
        }
    }
    found.sort();
    found
}

//! Seeded calls of one program, for comparing a folder with a plain directory.
//!
//! The calls use few names, so that they meet often, and keep files open across renames. Every list
//! of calls is valid, which lets a test shrink a failure by leaving calls out.

mod directory;

use std::collections::BTreeMap;

pub use self::directory::OrdinaryDirectory;
use crate::SeededRng;

/// The number of files that the program can have open.
pub const HANDLES: usize = 4;
/// The rules of a run that has local paths.
pub const IGNORE_RULES: &str = ".env\n*.tmp\nbuild/\n";
/// A modification time up to this many seconds was set by a call. Later times come from the clock.
pub const SET_TIME_MAX: i64 = 1_000_000;

const EXDEV: i32 = 18;

/// What `open` does about an existing file. Each mode creates a missing file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpenKind {
    /// Keeps the content.
    Keep,
    /// Empties the file.
    Truncate,
    /// Fails.
    Exclusive,
}

/// One system call. A handle is an index below [`HANDLES`], and a call on a closed handle does nothing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FolderCall {
    /// Closes the handle, and opens a path with it. A new file gets the mode.
    Open(usize, &'static str, OpenKind, u32),
    /// Writes the given number of seeded bytes at an offset, or else at the end.
    Write(usize, Option<u64>, u64, usize),
    /// `ftruncate`
    Truncate(usize, u64),
    /// `fchmod`
    SetMode(usize, u32),
    /// Sets the modification time, in seconds.
    SetTime(usize, i64),
    /// `fsync`
    Sync(usize),
    /// `close`
    Close(usize),
    /// `rename`
    Rename(&'static str, &'static str),
    /// `link`
    Link(&'static str, &'static str),
    /// Creates a symbolic link that leads nowhere.
    Symlink(&'static str),
    /// `unlink`
    Unlink(&'static str),
    /// `mkdir`
    MakeDir(&'static str),
    /// `rmdir`
    RemoveDir(&'static str),
}

/// The result of a call, with the errno of a failure.
pub type CallAnswer = Result<(), i32>;

/// What a program can see of a file, a directory or an open handle.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ObservedEntry {
    /// The type and the permissions, as in `st_mode`.
    pub mode: u32,
    /// The link count of a file.
    pub links: u64,
    /// The modification time, if a call has set it.
    pub set_time: Option<i64>,
    /// The length and a hash of the content.
    pub content: (usize, String),
    /// The first name or handle with the same inode number.
    pub same_as: String,
}

/// Everything that a program can see, by path or by handle.
#[derive(Clone, Debug, Default)]
pub struct FolderObservation {
    /// Handles have the keys `#0`, `#1` and so on.
    pub entries: BTreeMap<String, ObservedEntry>,
    first_names: BTreeMap<u64, String>,
}

/// The result of `stat`, as far as a comparison needs it.
#[derive(Clone, Copy, Debug)]
pub struct ObservedStat {
    /// `st_ino`
    pub ino: u64,
    /// `st_mode`
    pub mode: u32,
    /// `st_nlink`
    pub links: u64,
    /// `st_mtime`
    pub time: i64,
}

impl FolderObservation {
    /// Adds an entry. Callers add the paths in sorted order, parents first, and then the handles.
    pub fn add(&mut self, name: String, stat: ObservedStat, content: &[u8]) {
        let is_dir = stat.mode & 0o170_000 == 0o040_000;
        let same_as = self.first_names.entry(stat.ino).or_insert(name.clone());
        let entry = ObservedEntry {
            mode: stat.mode,
            // The manual states that the link count of a directory may be 1.
            links: if is_dir { 0 } else { stat.links },
            set_time: Some(stat.time).filter(|time| *time <= SET_TIME_MAX),
            content: (
                content.len(),
                blake3::hash(content).to_hex()[..8].to_owned(),
            ),
            same_as: same_as.clone(),
        };
        self.entries.insert(name, entry);
    }

    /// Describes the first entry in which a folder differs from the plain directory `expected`.
    #[must_use]
    pub fn find_difference(&self, expected: &Self) -> Option<String> {
        let mut names = self.entries.keys().chain(expected.entries.keys());
        let name = names.find(|name| self.entries.get(*name) != expected.entries.get(*name))?;
        Some(format!(
            "{name} is {:?} in the folder, and {:?} in a plain directory",
            self.entries.get(name),
            expected.entries.get(name)
        ))
    }
}

/// Repeats a call that a folder has answered in a plain directory. Returns how the answers differ.
///
/// With ignore rules, a rename or a link between a local and a replicated path may fail as between
/// two disks. The manual states that, and it is the only difference that a call may show.
pub fn repeat_call(
    plain: &mut OrdinaryDirectory,
    call: &FolderCall,
    answer: CallAnswer,
    has_ignore_rules: bool,
) -> Option<String> {
    let has_two_paths = matches!(call, FolderCall::Rename(..) | FolderCall::Link(..));
    if has_ignore_rules && has_two_paths && answer == Err(EXDEV) {
        return None;
    }
    let expected = plain.call(call);
    (answer != expected).then(|| {
        format!(
            "the folder answers {call:?} with {answer:?}, and a plain directory with {expected:?}"
        )
    })
}

/// The sets of paths that a run can use.
const PATH_SETS: [&[&str]; 6] = [
    &["a", "b", "c", "d"],
    &["f", "f~", "f.tmp", "g"],
    &["f", ".f.swp", "f_original", ".syncthing.f.tmp", "f.bak"],
    &["d", "e", "d/f", "e/f", "d/e", "e/d", "d/e/f", "f"],
    &["d", "d/f", "d/f~", "d/f.tmp", "e", "e/f", "f"],
    &[
        ".env",
        ".env.new",
        "tmp.Xa81LmnOpq",
        "f",
        "f.tmp",
        "build",
        "build/f",
        "d",
        "d/.env",
        "d/f",
    ],
];

/// Draws the calls of one run.
#[derive(Debug)]
pub struct CallGenerator {
    rng: SeededRng,
    paths: &'static [&'static str],
    has_links: bool,
    has_large_files: bool,
    /// Whether the folder of this run is to have [`IGNORE_RULES`].
    pub has_ignore_rules: bool,
}

impl CallGenerator {
    /// Each seed turns some features off, so that the others meet more often.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        let mut rng = SeededRng::new(seed);
        let paths = rng.one_of(&PATH_SETS);
        Self {
            paths,
            has_links: rng.one_in(2),
            has_large_files: rng.one_in(3),
            has_ignore_rules: paths.contains(&".env") || rng.one_in(4),
            rng,
        }
    }

    /// Returns one call, or the calls of a save.
    pub fn draw(&mut self) -> Vec<FolderCall> {
        let handle = self.rng.below(HANDLES);
        let path = self.rng.one_of(self.paths);
        let other = self.rng.one_of(self.paths);
        let has_directories = self.paths.iter().any(|path| path.contains('/'));
        let call = match self.rng.below(100) {
            0..16 => {
                let kinds = [OpenKind::Keep, OpenKind::Truncate, OpenKind::Exclusive];
                let mode = self.rng.one_of(&[0o644, 0o600]);
                FolderCall::Open(handle, path, self.rng.one_of(&kinds), mode)
            }
            16..34 => self.draw_write(handle),
            34..37 => FolderCall::Truncate(handle, self.draw_len() as u64),
            37..39 => FolderCall::SetMode(handle, self.rng.one_of(&[0o600, 0o644, 0o755])),
            39..42 => FolderCall::SetTime(handle, 1 + self.rng.below(SET_TIME_MAX)),
            42..44 => FolderCall::Sync(handle),
            44..52 => FolderCall::Close(handle),
            52..58 => FolderCall::Unlink(path),
            58..64 if self.has_links => FolderCall::Link(path, other),
            64..65 if self.has_links => FolderCall::Symlink(path),
            65..73 if has_directories => FolderCall::MakeDir(path),
            73..77 if has_directories => FolderCall::RemoveDir(path),
            77..83 => return self.draw_save(handle, path, other),
            _ => FolderCall::Rename(path, other),
        };
        vec![call]
    }

    fn draw_len(&mut self) -> usize {
        if self.has_large_files && self.rng.one_in(5) {
            self.rng.below(200_000)
        } else {
            self.rng.below(40)
        }
    }

    fn draw_write(&mut self, handle: usize) -> FolderCall {
        let offset = self.rng.one_in(3).then(|| self.draw_len() as u64);
        FolderCall::Write(
            handle,
            offset,
            self.rng.next_u64() % 1000,
            1 + self.draw_len(),
        )
    }

    fn draw_save(
        &mut self,
        handle: usize,
        path: &'static str,
        extra: &'static str,
    ) -> Vec<FolderCall> {
        let write = self.draw_write(handle);
        let write_to = |path| {
            let open = FolderCall::Open(handle, path, OpenKind::Truncate, 0o644);
            vec![open, write.clone(), FolderCall::Close(handle)]
        };
        let backup = self.rng.one_of(self.paths);
        let replace = FolderCall::Rename(extra, path);
        match self.rng.below(5) {
            0 => [write_to(extra), vec![replace]].concat(),
            1 => [write_to(extra), vec![FolderCall::Unlink(path), replace]].concat(),
            2 => [
                write_to(extra),
                vec![FolderCall::Rename(path, backup), replace],
            ]
            .concat(),
            3 => [vec![FolderCall::Rename(path, extra)], write_to(path)].concat(),
            _ => [vec![FolderCall::Unlink(path)], write_to(path)].concat(),
        }
    }
}

/// Returns the bytes of a write. Most are text, because saves of text are recognized more readily.
#[must_use]
pub fn written_bytes(seed: u64, len: usize) -> Vec<u8> {
    let mut bytes = crate::noise(seed, len);
    if !seed.is_multiple_of(4) {
        bytes.iter_mut().for_each(|byte| *byte = b'a' + *byte % 26);
    }
    bytes
}

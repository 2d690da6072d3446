//! The changes that are compared, and the files to which they apply.
//!
//! Each case has a directory with `d/doc`, `d/other`, the empty `d/empty`, and `e/kept`.

use std::fs::{self, File};
use std::path::Path;
use std::time::{Duration, SystemTime};

use rustix::fs::{XattrFlags, setxattr};
use testkit::SeededRng;

use super::effects::{ORIGIN_XATTR, list_paths};

const LINES: usize = 12;
const DRAFT: &str = "d/doc.filepart";

/// What a way does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Change {
    Create,
    /// Only a step of [`Self::Save`].
    CreateDraft,
    Edit,
    /// Writes [`DRAFT`], removes the document, and renames the draft.
    Save,
    Remove(&'static str),
    Rename(&'static str, &'static str),
}

/// What another node does meanwhile, in its folder.
#[derive(Clone, Copy, Debug)]
enum ConcurrentChange {
    EditOtherLine,
    EditSameLine,
    Create(&'static str),
    RemoveFile,
    Rename(&'static str, &'static str),
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Case {
    pub(super) change: Change,
    concurrent: ConcurrentChange,
    /// The line that an edit changes.
    line: usize,
}

/// Draws a case for each kind of change, in a seeded order.
pub(super) fn draw(rng: &mut SeededRng) -> Vec<Case> {
    let mut changes = vec![
        Change::Create,
        Change::Edit,
        Change::Edit,
        Change::Save,
        Change::Remove("d/doc"),
        Change::Remove("d"),
        Change::Rename("d/doc", rng.one_of(&["d/renamed", "e/doc"])),
        Change::Rename("d", rng.one_of(&["renamed", "e/d"])),
    ];
    let mut cases = Vec::new();
    while !changes.is_empty() {
        cases.push(Case {
            change: changes.swap_remove(rng.below(changes.len())),
            concurrent: rng.one_of(&[
                ConcurrentChange::EditOtherLine,
                ConcurrentChange::EditSameLine,
                ConcurrentChange::Create("d/new"),
                ConcurrentChange::Create("d/empty/new"),
                ConcurrentChange::RemoveFile,
                ConcurrentChange::Rename("d/doc", "d/moved"),
                ConcurrentChange::Rename("d", "moved"),
            ]),
            line: rng.below(LINES),
        });
    }
    cases
}

/// The time of everything before the changes.
pub(super) fn old_time() -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_secs(1_000_000_000)
}

/// Returns content that does not fit into `room` bytes.
pub(super) fn excess(room: u64) -> String {
    "too long\n".repeat(usize::try_from(room / 4).unwrap())
}

fn document() -> String {
    String::from_iter((0..LINES).map(|number| format!("line {number} of the document\n")))
}

fn replace_line(text: &str, number: usize, new: &str) -> String {
    let mut lines = Vec::from_iter(text.lines());
    lines[number] = new;
    lines.join("\n") + "\n"
}

fn edit_document(dir: &Path, number: usize, new: &str) {
    let text = fs::read_to_string(dir.join("d/doc")).unwrap();
    fs::write(dir.join("d/doc"), replace_line(&text, number, new)).unwrap();
}

/// Creates the files of a case. Each entry gets a mark that only its own identity carries on.
pub(super) fn create_files(dir: &Path) {
    fs::create_dir_all(dir.join("d/empty")).unwrap();
    fs::create_dir(dir.join("e")).unwrap();
    fs::write(dir.join("d/doc"), document()).unwrap();
    fs::write(dir.join("d/other"), "another file\n").unwrap();
    fs::write(dir.join("e/kept"), "a third file\n").unwrap();
    for path in list_paths(dir) {
        let flags = XattrFlags::empty();
        setxattr(dir.join(&path), ORIGIN_XATTR, path.as_bytes(), flags).unwrap();
    }
}

pub(super) fn make_old(dir: &Path) {
    for path in list_paths(dir) {
        let file = File::open(dir.join(path)).unwrap();
        file.set_modified(old_time()).unwrap();
    }
}

impl Case {
    /// Returns the path and the content of the file that the change writes, if there is one.
    pub(super) fn written(self) -> Option<(&'static str, String)> {
        match self.change {
            Change::Create => Some(("d/new", "a new file\n".to_owned())),
            Change::Edit => Some(("d/doc", replace_line(&document(), self.line, "changed"))),
            Change::CreateDraft => Some((DRAFT, replace_line(&document(), self.line, "saved"))),
            Change::Save | Change::Remove(_) | Change::Rename(..) => None,
        }
    }

    /// Splits the change into the requests of a client.
    pub(super) fn steps(self) -> Vec<Self> {
        let changes = match self.change {
            Change::Save => vec![
                Change::CreateDraft,
                Change::Remove("d/doc"),
                Change::Rename(DRAFT, "d/doc"),
            ],
            single => vec![single],
        };
        Vec::from_iter(changes.into_iter().map(|change| Self { change, ..self }))
    }

    pub(super) fn creates_on_both_nodes(self) -> bool {
        self.change == Change::Create
            && matches!(self.concurrent, ConcurrentChange::Create("d/new"))
    }

    /// Makes the change in a folder or in a working tree.
    pub(super) fn make_in(self, dir: &Path) {
        match self.change {
            Change::Save => unreachable!("a save has several steps"),
            Change::Create | Change::CreateDraft | Change::Edit => {
                let (path, text) = self.written().unwrap();
                fs::write(dir.join(path), text)
            }
            Change::Remove("d") => fs::remove_dir_all(dir.join("d")),
            Change::Remove(path) => fs::remove_file(dir.join(path)),
            Change::Rename(from, to) => fs::rename(dir.join(from), dir.join(to)),
        }
        .unwrap();
    }

    /// Takes back a change that writes a file.
    pub(super) fn undo_in(self, dir: &Path) {
        match self.change {
            Change::Create => fs::remove_file(dir.join("d/new")).unwrap(),
            _ => fs::write(dir.join("d/doc"), document()).unwrap(),
        }
    }

    /// Gives the line that the edit changes a text that conflicts with the edit.
    pub(super) fn contradict_in(self, dir: &Path) {
        edit_document(dir, self.line, "not changed yet");
    }

    pub(super) fn make_concurrent_change_in(self, dir: &Path) {
        match self.concurrent {
            ConcurrentChange::EditOtherLine => {
                edit_document(dir, (self.line + LINES / 2) % LINES, "from afar");
            }
            ConcurrentChange::EditSameLine => edit_document(dir, self.line, "from afar"),
            ConcurrentChange::Create(path) => fs::write(dir.join(path), "from afar\n").unwrap(),
            ConcurrentChange::RemoveFile => fs::remove_file(dir.join("d/doc")).unwrap(),
            ConcurrentChange::Rename(from, to) => fs::rename(dir.join(from), dir.join(to)).unwrap(),
        }
    }
}

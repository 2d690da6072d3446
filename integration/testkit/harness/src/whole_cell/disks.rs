//! Finds content in a state directory without asking the node, and lists plain directories.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;
use std::process::Command;

use gix::bstr::ByteSlice;
use gix::objs::Find;

use super::content::{ContentId, Contents, MARKER_PREFIX};

/// The paths of files below a directory, with their lengths.
pub type FileLengths = Vec<(String, u64)>;

/// The markers on one disk.
///
/// A marker that was found was there. A running node can hide a marker from one scan, while it moves
/// chunks or has a received commit only in its journal, so callers repeat a scan that misses content.
#[derive(Debug, Default)]
pub struct DiskScan {
    pieces: BTreeMap<ContentId, BTreeSet<usize>>,
    /// The files and git objects that have a piece of each content.
    places: BTreeMap<ContentId, BTreeSet<String>>,
}

impl DiskScan {
    pub fn read(state: &Path) -> Self {
        let mut scan = Self::default();
        scan.add_files(state);
        for volume in fs::read_dir(state.join("volumes"))
            .into_iter()
            .flatten()
            .flatten()
        {
            scan.add_git_objects(&volume.path().join("git/objects"));
        }
        scan
    }

    fn add_files(&mut self, directory: &Path) {
        for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
            match entry.file_type() {
                Ok(kind) if kind.is_dir() => self.add_files(&entry.path()),
                Ok(kind) if kind.is_file() && entry.file_name() != "reserve" => {
                    let bytes = fs::read(entry.path()).unwrap_or_default();
                    self.add_markers(&bytes, entry.path().display());
                }
                _ => {}
            }
        }
    }

    fn add_git_objects(&mut self, directory: &Path) {
        let Ok(objects) = gix::odb::at(directory, gix::hash::Kind::Sha1) else {
            return;
        };
        let mut buffer = Vec::new();
        for id in objects.iter().into_iter().flatten().flatten() {
            if let Ok(Some(object)) = objects.try_find(&id, &mut buffer) {
                self.add_markers(object.data, format_args!("git object {id}"));
            }
        }
    }

    fn add_markers(&mut self, bytes: &[u8], place: impl Display) {
        for start in bytes.find_iter(MARKER_PREFIX) {
            let mut parts = bytes[start + MARKER_PREFIX.len()..].splitn_str(3, "-");
            let mut read_number = || parts.next()?.to_str().ok()?.parse().ok();
            if let (Some(content), Some(piece), Some(_)) =
                (read_number(), read_number(), parts.next())
            {
                self.pieces.entry(content).or_default().insert(piece);
                self.places
                    .entry(content)
                    .or_default()
                    .insert(place.to_string());
            }
        }
    }

    pub fn has_part_of(&self, content: ContentId) -> bool {
        self.pieces.contains_key(&content)
    }

    pub fn list_places(&self, content: ContentId) -> Vec<&String> {
        self.places.get(&content).into_iter().flatten().collect()
    }

    pub fn has_all_of(&self, content: ContentId, contents: &Contents) -> bool {
        self.pieces.get(&content).map(BTreeSet::len) == Some(contents.count_pieces(content))
    }
}

/// Returns the name, length and times of everything below a directory.
pub fn describe_tree(directory: &Path) -> String {
    let mut find = Command::new("find");
    crate::run(find.arg(directory).args(["-printf", "%P %s %T@ %C@\n"]))
}

/// Lists the files below a directory, but for the names at its top that begin with a dot.
pub fn list_lengths(top: &Path) -> FileLengths {
    let mut files = FileLengths::new();
    let mut pending = vec![String::new()];
    while let Some(directory) = pending.pop() {
        let entries = fs::read_dir(top.join(&directory)).into_iter().flatten();
        for name in entries.flatten().map(|entry| entry.file_name()) {
            let path = format!("{directory}{}", name.to_string_lossy());
            match fs::metadata(top.join(&path)) {
                _ if path.starts_with('.') => {}
                Ok(metadata) if metadata.is_dir() => pending.push(format!("{path}/")),
                Ok(metadata) => files.push((path, metadata.len())),
                Err(_) => {}
            }
        }
    }
    files
}

pub fn write_durably(path: &Path, bytes: &[u8]) -> io::Result<()> {
    fs::create_dir_all(path.parent().expect("a directory"))?;
    let mut file = File::create(path)?;
    file.write_all(bytes)?;
    file.sync_all()
}

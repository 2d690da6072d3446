//! Evaluates `.gitattributes` files by git's rules.

use std::cell::Cell;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;

use bstr::{BStr, ByteSlice};
use gix_attributes::search::{MetadataCollection, Outcome};
use gix_attributes::{Search, StateRef};
use gix_glob::pattern::Case;

use super::{BYTES_MAX, MergeDriver};

/// The name of attribute files.
pub const FILE_NAME: &str = ".gitattributes";

/// A `.gitattributes` file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GitAttributesFile {
    /// The path of the file's directory, without a leading or trailing slash.
    pub dir: Vec<u8>,
    /// The content of the file.
    pub bytes: Vec<u8>,
}

/// Returns the merge driver for `path`, given without a leading slash. `files` starts at the root,
/// and later files take precedence.
#[must_use]
pub fn driver(files: &[GitAttributesFile], path: &[u8]) -> MergeDriver {
    let named = lookup(files, path, false, "merge", |state| match state {
        StateRef::Unspecified => None,
        StateRef::Set => Some(MergeDriver::Text),
        StateRef::Unset => Some(MergeDriver::Binary),
        StateRef::Value(name) => Some(MergeDriver::from_name(&name.as_bstr().to_str_lossy())),
    });
    named.unwrap_or_else(|| MergeDriver::for_path(path))
}

/// Returns the value of an attribute for `path`, or `None` if the attribute is unspecified or only
/// set or unset.
#[must_use]
pub fn value(files: &[GitAttributesFile], path: &[u8], name: &str) -> Option<String> {
    lookup(files, path, false, name, |state| match state {
        StateRef::Value(value) => Some(value.as_bstr().to_str_lossy().into_owned()),
        _ => None,
    })
}

/// Returns whether an attribute is set or unset for `path`, or `None` if the attribute is unspecified or has a value.
#[must_use]
pub fn flag(files: &[GitAttributesFile], path: &[u8], is_dir: bool, name: &str) -> Option<bool> {
    lookup(files, path, is_dir, name, |state| match state {
        StateRef::Set => Some(true),
        StateRef::Unset => Some(false),
        StateRef::Value(_) | StateRef::Unspecified => None,
    })
}

fn lookup<T: Default>(
    files: &[GitAttributesFile],
    path: &[u8],
    is_dir: bool,
    name: &str,
    convert: impl Fn(StateRef<'_>) -> T,
) -> T {
    if files.is_empty() {
        return T::default();
    }
    // Treat a parser panic as absent attributes. The outcome is the same on every node.
    let named = catch_unwind(AssertUnwindSafe(|| {
        match_patterns(files, path, is_dir, name, convert)
    }));
    named.ok().flatten().unwrap_or_default()
}

/// Attribute files with their patterns.
struct ParsedAttributes {
    files: Vec<GitAttributesFile>,
    search: Search,
    collection: MetadataCollection,
}

thread_local! {
    /// The files of the last lookup. A commit asks about many paths below the same files, and parsing costs the most.
    static LAST_PARSED: Cell<Option<ParsedAttributes>> = const { Cell::new(None) };
}

fn match_patterns<T>(
    files: &[GitAttributesFile],
    path: &[u8],
    is_dir: bool,
    name: &str,
    convert: impl Fn(StateRef<'_>) -> T,
) -> Option<T> {
    let known = LAST_PARSED.take().filter(|parsed| parsed.files == files);
    let parsed = known.or_else(|| parse_files(files))?;

    let mut out = Outcome::default();
    out.initialize_with_selection(&parsed.collection, [name]);
    parsed.search.pattern_matching_relative_path(
        BStr::new(path),
        Case::Sensitive,
        Some(is_dir),
        &mut out,
    );
    let found = out
        .iter_selected()
        .next()
        .map(|found| convert(found.assignment.state));
    LAST_PARSED.set(Some(parsed));
    found
}

fn parse_files(files: &[GitAttributesFile]) -> Option<ParsedAttributes> {
    let mut collection = MetadataCollection::default();
    let mut search = Search::default();
    let macros = b"[attr]binary -diff -merge -text";
    let source = PathBuf::from("[builtin]");
    search
        .add_patterns_buffer(macros, source, None, &mut collection, true)
        .ok()?;
    for file in files.iter().filter(|file| file.bytes.len() <= BYTES_MAX) {
        // The paths serve only for matching and are never opened.
        let root = PathBuf::from("/");
        let dir = root.join(OsStr::from_bytes(&file.dir));
        let source = dir.join(FILE_NAME);
        // git accepts macros only in the top-level file.
        let at_top = dir == root;
        let added =
            search.add_patterns_buffer(&file.bytes, source, Some(&root), &mut collection, at_top);
        if added.is_err() {
            tracing::warn!(dir = %dir.display(), "ignoring invalid .gitattributes file");
        }
    }

    Some(ParsedAttributes {
        files: files.to_vec(),
        search,
        collection,
    })
}

//! The `.gitignore` and `.gitattributes` rules in force in one directory of a git tree.
//!
//! Rules come from the tree alone, never from the node's git configuration, so all nodes agree.
//! A rule file is parsed on first use: most directories only need the fingerprint.

use std::cell::{OnceCell, RefCell};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::rc::Rc;

use gix::attrs::search::{MetadataCollection, Outcome};
use gix::attrs::{Search, StateRef};
use gix::bstr::ByteSlice;
use gix::glob::pattern::Case;
use gix::glob::{Pattern, wildmatch};

use super::listing::{ATTRIBUTES_FILE, IGNORE_FILE, TreeListing, is_displaced, original_name};
use super::text::{TextConversion, TextMode};
use super::{generated, listing};
use crate::record::RecordResult;
use crate::store::objects::ObjectStore;

/// Paths with this attribute are exported even if `.gitignore` names them.
const CLONE_IGNORED: &str = "clone-ignored";
const ATTRIBUTES: [&str; 6] = [
    "text",
    "crlf",
    "eol",
    "working-tree-encoding",
    "filter",
    CLONE_IGNORED,
];

/// The attributes of a path that affect its exported form.
#[derive(Default, PartialEq)]
pub(super) struct ExportAttributes {
    pub(super) conversion: TextConversion,
    pub(super) uses_lfs: bool,
    clone_ignored: bool,
}

/// The rule files of one directory.
struct RuleFiles {
    /// The directory's path with a trailing slash; empty for the root.
    prefix: Vec<u8>,
    ignore: Vec<u8>,
    attributes: Vec<u8>,
    patterns: OnceCell<Vec<Pattern>>,
}

/// The rule files from the root down to a directory.
#[derive(Default)]
struct RuleChain {
    files: Vec<Rc<RuleFiles>>,
    fingerprint: [u8; 32],
    matcher: OnceCell<Option<(Search, RefCell<Outcome>)>>,
}

/// The rules for the entries of one directory. The default value is the root without rules.
#[derive(Clone, Default)]
pub(super) struct DirectoryRules {
    chain: Rc<RuleChain>,
    prefix: Vec<u8>,
    /// As in git, no pattern can include a file below an ignored directory.
    inside_ignored: bool,
}

impl DirectoryRules {
    /// Adds the directory's own rule files.
    pub(super) fn load(
        &mut self,
        objects: &dyn ObjectStore,
        entries: &TreeListing,
    ) -> RecordResult<()> {
        let ignore = read_ignore_files(objects, entries)?;
        let attributes = listing::read_file(objects, entries.get(ATTRIBUTES_FILE))?;
        let attributes = generated::split(&attributes).0;
        if ignore.is_empty() && attributes.is_empty() {
            return Ok(());
        }
        let mut hasher = blake3::Hasher::new_keyed(&self.chain.fingerprint);
        for part in [&self.prefix, &ignore, &attributes] {
            hasher.update(&part.len().to_le_bytes()).update(part);
        }
        let mut files = self.chain.files.clone();
        files.push(Rc::new(RuleFiles {
            prefix: self.prefix.clone(),
            ignore,
            attributes,
            patterns: OnceCell::new(),
        }));
        self.chain = Rc::new(RuleChain {
            files,
            fingerprint: hasher.finalize().into(),
            matcher: OnceCell::new(),
        });
        Ok(())
    }

    /// Returns the rules that a subdirectory inherits.
    pub(super) fn enter(&self, name: &[u8]) -> Self {
        Self {
            chain: self.chain.clone(),
            prefix: [&self.prefix, name, b"/"].concat(),
            inside_ignored: self.ignores(name, true),
        }
    }

    /// Compares the rules of the same directory in two trees.
    pub(super) fn is_same(&self, other: &Self) -> bool {
        self.chain.fingerprint == other.chain.fingerprint
    }

    /// Returns an entry's path from the root.
    pub(super) fn path(&self, name: &[u8]) -> Vec<u8> {
        [&self.prefix, name].concat()
    }

    /// Whether an entry is ignored. A conflict copy is as secret as its original.
    pub(super) fn ignores(&self, name: &[u8], is_directory: bool) -> bool {
        let named = self.inside_ignored
            || is_displaced(name)
            || self.matches_ignore(name, is_directory)
            || original_name(name).is_some_and(|name| self.matches_ignore(&name, is_directory));
        named && !self.attributes(name).clone_ignored
    }

    fn matches_ignore(&self, name: &[u8], is_directory: bool) -> bool {
        let path = self.path(name);
        // The last matching pattern of the deepest file decides.
        let verdict = self.chain.files.iter().rev().find_map(|files| {
            let relative = path.strip_prefix(files.prefix.as_slice())?.as_bstr();
            let basename = relative.rfind_byte(b'/').map(|slash| slash + 1);
            let parse = || {
                gix::ignore::parse(&files.ignore, false)
                    .map(|line| line.0)
                    .collect()
            };
            let mode = wildmatch::Mode::NO_MATCH_SLASH_LITERAL;
            files.patterns.get_or_init(parse).iter().rfind(|pattern| {
                pattern.matches_repo_relative_path(
                    relative,
                    basename,
                    Some(is_directory),
                    Case::Sensitive,
                    mode,
                )
            })
        });
        verdict.is_some_and(|pattern| !pattern.is_negative())
    }

    /// Looks up an entry's attributes, without the generated lines.
    pub(super) fn attributes(&self, name: &[u8]) -> ExportAttributes {
        let matcher = self
            .chain
            .matcher
            .get_or_init(|| attribute_matcher(&self.chain.files));
        let Some((search, outcome)) = matcher else {
            return ExportAttributes::default();
        };
        let mut outcome = outcome.borrow_mut();
        outcome.reset();
        search.pattern_matching_relative_path(
            self.path(name).as_bstr(),
            Case::Sensitive,
            Some(false),
            &mut outcome,
        );
        let mut states = outcome.iter_selected().map(|found| found.assignment.state);
        let [text, crlf, eol, encoding, filter, clone_ignored] =
            ATTRIBUTES.map(|_| states.next().unwrap_or(StateRef::Unspecified));
        let eol = value(eol);
        let implied = matches!(eol.as_deref(), Some("lf" | "crlf")).then_some(TextMode::Text);
        ExportAttributes {
            conversion: TextConversion {
                mode: text_mode(text)
                    .or_else(|| text_mode(crlf))
                    .or(implied)
                    .unwrap_or_default(),
                checks_out_lf: eol.as_deref() == Some("lf"),
                encoding: value(encoding),
            },
            uses_lfs: value(filter).as_deref() == Some("lfs"),
            clone_ignored: matches!(clone_ignored, StateRef::Set),
        }
    }
}

/// Joins `.gitignore` and its conflict copies, so that a conflict reveals no file. `.gitignore`
/// comes last and so takes precedence.
fn read_ignore_files(objects: &dyn ObjectStore, entries: &TreeListing) -> RecordResult<Vec<u8>> {
    let copies = entries
        .iter()
        .filter(|(name, _)| name.starts_with(IGNORE_FILE))
        .filter(|(name, _)| original_name(name).as_deref() == Some(IGNORE_FILE))
        .map(|(_, entry)| entry);
    let mut text: Vec<u8> = Vec::new();
    for entry in copies.chain(entries.get(IGNORE_FILE)) {
        if !text.is_empty() {
            text.push(b'\n');
        }
        let bytes = listing::read_file(objects, Some(entry))?;
        let without_bom = bytes.strip_prefix("\u{feff}".as_bytes());
        text.extend_from_slice(without_bom.unwrap_or(bytes.as_slice()));
    }
    Ok(text)
}

fn value(state: StateRef<'_>) -> Option<String> {
    match state {
        StateRef::Value(value) => Some(value.as_bstr().to_str_lossy().into_owned()),
        _ => None,
    }
}

fn text_mode(state: StateRef<'_>) -> Option<TextMode> {
    match (state, value(state).as_deref()) {
        (StateRef::Set, _) | (_, Some("input")) => Some(TextMode::Text),
        (StateRef::Unset, _) => Some(TextMode::Binary),
        (_, Some("auto")) => Some(TextMode::Detect),
        _ => None,
    }
}

fn attribute_matcher(chain: &[Rc<RuleFiles>]) -> Option<(Search, RefCell<Outcome>)> {
    if chain.iter().all(|files| files.attributes.is_empty()) {
        return None;
    }
    let mut collection = MetadataCollection::default();
    let no_files: [&Path; 0] = [];
    let mut search = Search::new_globals(no_files, &mut Vec::new(), &mut collection).ok()?;
    let root = Path::new("/");
    for files in chain {
        let source = root.join(OsStr::from_bytes(
            &[&files.prefix, ATTRIBUTES_FILE].concat(),
        ));
        let allow_macros = files.prefix.is_empty();
        search
            .add_patterns_buffer(
                &files.attributes,
                source,
                Some(root),
                &mut collection,
                allow_macros,
            )
            .ok()?;
    }
    let mut outcome = Outcome::default();
    outcome.initialize_with_selection(&collection, ATTRIBUTES);
    Some((search, RefCell::new(outcome)))
}

//! The `.gitignore` and `.gitattributes` rules in force in one directory of a git tree.
//!
//! Rules come from the tree alone, never from the node's git configuration, so all nodes agree.
//! A rule file is parsed on first use: most directories only need the fingerprint.

use std::borrow::Cow;
use std::cell::{OnceCell, RefCell};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::rc::Rc;

use bstr::ByteSlice;
use cellfs_base::memory;
use cellfs_base::text_file::UTF8_BOM;
use cellfs_model::record::{RecordError, RecordResult};
use cellfs_storage::git::objects::ObjectStore;
use gix_attributes::search::{MetadataCollection, Outcome};
use gix_attributes::{Search, StateRef};
use gix_glob::Pattern;
use gix_glob::pattern::{Case, Mode};

use super::backup_names::list_originals;
use super::generated;
use super::ignore_text::{decode_rules, last_match};
use super::listing::{
    self, ATTRIBUTES_FILE, IGNORE_FILE, TreeListing, is_displaced, original_name,
};
use super::text::{TextConversion, TextMode};
use super::trash_moves::{has_trash_layout, is_trash_name};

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

/// The memory for a parsed line of a rule file, or for a further word in it.
const RULE_BYTES: u64 = 256;

/// The attributes of a path that affect its exported form.
#[derive(Default, PartialEq)]
pub(super) struct ExportAttributes {
    pub(super) conversion: TextConversion,
    pub(super) uses_lfs: bool,
    pub(super) clone_ignored: bool,
}

/// The rule files of one directory.
struct RuleFiles {
    /// The directory's path with a trailing slash; empty for the root.
    prefix: Vec<u8>,
    ignore: IgnoreText,
    /// What the author of `.gitignore` means, if git reads something else.
    intended: Option<IgnoreText>,
    attributes: Vec<u8>,
}

/// The joined text of a `.gitignore` and its conflict copies.
struct IgnoreText {
    text: Vec<u8>,
    patterns: OnceCell<Vec<Pattern>>,
}

impl IgnoreText {
    fn join<'a>(files: impl Iterator<Item = &'a [u8]>) -> Self {
        let mut text = Vec::new();
        for bytes in files {
            if !text.is_empty() {
                text.push(b'\n');
            }
            text.extend_from_slice(bytes.strip_prefix(UTF8_BOM).unwrap_or(bytes));
        }
        let patterns = OnceCell::new();
        Self { text, patterns }
    }

    /// Returns `None` if git reads all files correctly. Unreadable rules may name any file.
    fn intended_by(files: &[Vec<u8>]) -> Option<Self> {
        let decode = |bytes| decode_rules(bytes).unwrap_or_else(|_| Cow::Owned(b"*".to_vec()));
        let texts: Vec<_> = files.iter().map(Vec::as_slice).map(decode).collect();
        let is_misread = texts.iter().any(|text| matches!(text, Cow::Owned(_)));
        is_misread.then(|| Self::join(texts.iter().map(|text| &**text)))
    }

    fn patterns(&self) -> &[Pattern] {
        let lines = || gix_ignore::parse(&self.text, false);
        self.patterns
            .get_or_init(|| lines().map(|line| line.0).collect())
    }
}

/// The rule files from the root down to a directory.
#[derive(Default)]
struct RuleChain {
    files: Vec<Rc<RuleFiles>>,
    /// The lines and words of the files.
    rule_count: u64,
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
    inside_withheld: bool,
    /// Trashes and backups hold files that have left the reach of their patterns. Earlier commits export them all the same.
    is_before_version_3: bool,
    inside_trash: bool,
}

/// How to read a `.gitignore` that git misreads.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PatternReading {
    AsGit,
    AsIntended,
}

impl DirectoryRules {
    /// Returns the rules at the root of a commit whose export treats trashes and backups like any other entry.
    pub(super) fn before_version_3() -> Self {
        Self {
            is_before_version_3: true,
            ..Self::default()
        }
    }

    /// Adds the directory's own rule files.
    pub(super) fn load(
        &mut self,
        objects: &dyn ObjectStore,
        entries: &TreeListing,
    ) -> RecordResult<()> {
        self.inside_trash |=
            !self.is_before_version_3 && has_trash_layout(objects, self.own_name(), entries)?;
        let ignore_files = read_ignore_files(objects, entries)?;
        let ignore = IgnoreText::join(ignore_files.iter().map(Vec::as_slice));
        let attributes = listing::read_file(objects, entries.get(ATTRIBUTES_FILE))?;
        let attributes = generated::split(&attributes).0;
        if ignore.text.is_empty() && attributes.is_empty() {
            return Ok(());
        }

        // The ids of exported commits depend on every rule, so the node cannot leave some out.
        let bytes = ignore.text.iter().chain(&attributes);
        let own_count = bytes.filter(|byte| byte.is_ascii_whitespace()).count();
        let rule_count = self.chain.rule_count + own_count as u64;
        if rule_count * RULE_BYTES > memory::total_bytes() / 2 {
            return Err(RecordError::TooManyRules(
                self.prefix.to_str_lossy().into_owned(),
            ));
        }

        let mut hasher = blake3::Hasher::new_keyed(&self.chain.fingerprint);
        for part in [&self.prefix, &ignore.text, &attributes] {
            hasher.update(&part.len().to_le_bytes()).update(part);
        }
        let mut files = self.chain.files.clone();
        files.push(Rc::new(RuleFiles {
            prefix: self.prefix.clone(),
            ignore,
            intended: IgnoreText::intended_by(&ignore_files),
            attributes,
        }));
        self.chain = Rc::new(RuleChain {
            files,
            rule_count,
            fingerprint: hasher.finalize().into(),
            matcher: OnceCell::new(),
        });
        Ok(())
    }

    /// Returns the rules that a subdirectory inherits.
    pub(super) fn enter(&self, name: &[u8]) -> Self {
        let is_directory = true;
        Self {
            chain: self.chain.clone(),
            prefix: [&self.prefix, name, b"/"].concat(),
            inside_ignored: self.ignores(name, is_directory),
            inside_withheld: self.withholds(name, is_directory),
            is_before_version_3: self.is_before_version_3,
            inside_trash: self.hides_as_trash(name, is_directory),
        }
    }

    fn own_name(&self) -> &[u8] {
        self.prefix.rsplit_str("/").nth(1).unwrap_or_default()
    }

    /// Whether the directory itself is ignored, with all that it has.
    pub(super) fn is_ignored_directory(&self) -> bool {
        self.inside_ignored
    }

    pub(super) fn hides_as_trash(&self, name: &[u8], is_directory: bool) -> bool {
        self.inside_trash
            || !self.is_before_version_3 && is_directory && is_trash_name(name, self.own_name())
    }

    /// Compares the rules of the same directory in two trees.
    pub(super) fn is_same(&self, other: &Self) -> bool {
        self.chain.fingerprint == other.chain.fingerprint
            && self.is_before_version_3 == other.is_before_version_3
            && self.inside_trash == other.inside_trash
    }

    /// Returns an entry's path from the root.
    pub(super) fn path(&self, name: &[u8]) -> Vec<u8> {
        [&self.prefix, name].concat()
    }

    pub(super) fn ignores_file(&self, name: &[u8]) -> bool {
        let is_directory = false;
        self.ignores(name, is_directory)
    }

    pub(super) fn withholds_file(&self, name: &[u8]) -> bool {
        let is_directory = false;
        self.withholds(name, is_directory)
    }

    pub(super) fn hides_file(&self, name: &[u8]) -> bool {
        self.ignores_file(name) || self.withholds_file(name)
    }

    /// Whether these rules hide the file that `names` lead to. Rule files on the way are not read.
    pub(super) fn hides_file_at(&self, names: &[Vec<u8>]) -> bool {
        let Some((name, above)) = names.split_last() else {
            return false;
        };
        let rules = above
            .iter()
            .fold(self.clone(), |rules, dir| rules.enter(dir));
        rules.hides_file(name)
    }

    /// Returns paths below the directory that the ignore patterns may match, as lists of names. A
    /// pattern can begin above the directory, so each of its ends gives a path.
    pub(super) fn sample_paths(&self) -> Vec<Vec<Vec<u8>>> {
        let mut paths = Vec::new();
        for files in &self.chain.files {
            for pattern in files.intended.as_ref().unwrap_or(&files.ignore).patterns() {
                let globs = pattern.text.split(|byte| *byte == b'/');
                let mut names = Vec::from_iter(globs.map(sample_name));
                if pattern.mode.contains(Mode::MUST_BE_DIR) {
                    names.push(sample_name(b"*"));
                }
                paths.extend((0..names.len()).map(|start| names[start..].to_vec()));
            }
        }
        paths
    }

    /// Whether an entry is ignored. A conflict copy is as secret as its original.
    pub(super) fn ignores(&self, name: &[u8], is_directory: bool) -> bool {
        let named = self.inside_ignored
            || is_displaced(name)
            || self.names(name, is_directory, PatternReading::AsGit);
        self.hides_as_trash(name, is_directory) || named && !self.attributes(name).clone_ignored
    }

    /// Whether a `.gitignore` that git misreads, or that nobody can read, may name an entry, or a file is the backup of an
    /// ignored one.
    pub(super) fn withholds(&self, name: &[u8], is_directory: bool) -> bool {
        if !is_directory && self.is_backup_of_ignored(name) {
            return true;
        }
        if self.chain.files.iter().all(|file| file.intended.is_none())
            || !self.inside_withheld && (name == IGNORE_FILE || name == ATTRIBUTES_FILE)
        {
            return false;
        }
        let named =
            self.inside_withheld || self.names(name, is_directory, PatternReading::AsIntended);
        named && !self.attributes(name).clone_ignored
    }

    /// A pattern for the backup's own name decides, also a negative one.
    fn is_backup_of_ignored(&self, name: &[u8]) -> bool {
        let is_directory = false;
        !self.is_before_version_3
            && list_originals(name).any(|original| self.ignores_file(original))
            && self
                .find_pattern(name, is_directory, PatternReading::AsGit)
                .is_none()
            && !self.attributes(name).clone_ignored
    }

    /// Whether the patterns match an entry, or the entry of which it is a conflict copy.
    fn names(&self, name: &[u8], is_directory: bool, reading: PatternReading) -> bool {
        let matches = |name: &[u8]| self.matches_ignore(name, is_directory, reading);
        matches(name) || original_name(name).is_some_and(|name| matches(&name))
    }

    fn matches_ignore(&self, name: &[u8], is_directory: bool, reading: PatternReading) -> bool {
        let pattern = self.find_pattern(name, is_directory, reading);
        pattern.is_some_and(|pattern| !pattern.is_negative())
    }

    fn find_pattern(
        &self,
        name: &[u8],
        is_directory: bool,
        reading: PatternReading,
    ) -> Option<&Pattern> {
        let path = self.path(name);
        // The last matching pattern of the deepest file decides.
        self.chain.files.iter().rev().find_map(|files| {
            let relative = path.strip_prefix(files.prefix.as_slice())?;
            let intended = files
                .intended
                .as_ref()
                .filter(|_| reading == PatternReading::AsIntended);
            let patterns = intended.unwrap_or(&files.ignore).patterns();
            last_match(patterns, relative, is_directory)
        })
    }

    /// Looks up an entry's attributes, without the generated lines.
    pub(super) fn attributes(&self, name: &[u8]) -> ExportAttributes {
        let chain = &self.chain;
        let matcher = chain
            .matcher
            .get_or_init(|| attribute_matcher(&chain.files));
        let Some((search, outcome)) = matcher else {
            return ExportAttributes::default();
        };
        let mut outcome = outcome.borrow_mut();
        outcome.reset();
        let path = self.path(name);
        let case = Case::Sensitive;
        search.pattern_matching_relative_path(path.as_bstr(), case, Some(false), &mut outcome);
        let mut states = outcome.iter_selected().map(|found| found.assignment.state);
        let [text, crlf, eol, encoding, filter, clone_ignored] =
            ATTRIBUTES.map(|_| states.next().unwrap_or(StateRef::Unspecified));
        let eol = value(eol);
        let implied = matches!(eol.as_deref(), Some("lf" | "crlf")).then_some(TextMode::Text);
        let mode = text_mode(text).or_else(|| text_mode(crlf)).or(implied);
        ExportAttributes {
            conversion: TextConversion {
                mode: mode.unwrap_or_default(),
                checks_out_lf: eol.as_deref() == Some("lf"),
                encoding: value(encoding),
            },
            uses_lfs: value(filter).as_deref() == Some("lfs"),
            clone_ignored: matches!(clone_ignored, StateRef::Set),
        }
    }
}

/// Reads `.gitignore` and its conflict copies, so that a conflict reveals no file. `.gitignore`
/// comes last and so takes precedence.
fn read_ignore_files(
    objects: &dyn ObjectStore,
    entries: &TreeListing,
) -> RecordResult<Vec<Vec<u8>>> {
    let copies = entries
        .iter()
        .filter(|(name, _)| name.starts_with(IGNORE_FILE))
        .filter(|(name, _)| original_name(name).as_deref() == Some(IGNORE_FILE))
        .map(|(_, entry)| entry);
    let files = copies.chain(entries.get(IGNORE_FILE));
    files
        .map(|entry| listing::read_file(objects, Some(entry)))
        .collect()
}

/// Returns a name that matches a glob, unless the glob has a negated or a named class.
fn sample_name(glob: &[u8]) -> Vec<u8> {
    let mut name = Vec::new();
    let mut bytes = glob.iter().copied();
    while let Some(byte) = bytes.next() {
        match byte {
            b'*' | b'?' => name.push(b'x'),
            b'\\' => name.extend(bytes.next()),
            b'[' => {
                name.extend(bytes.next());
                bytes.find(|byte| *byte == b']');
            }
            _ => name.push(byte),
        }
    }
    name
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
        let path = [&files.prefix, ATTRIBUTES_FILE].concat();
        let text = &files.attributes;
        let source = root.join(OsStr::from_bytes(&path));
        let allow_macros = files.prefix.is_empty();
        search
            .add_patterns_buffer(text, source, Some(root), &mut collection, allow_macros)
            .ok()?;
    }
    let mut outcome = Outcome::default();
    outcome.initialize_with_selection(&collection, ATTRIBUTES);
    Some((search, RefCell::new(outcome)))
}

//! Turns a content tree into the tree that git clients see.
//!
//! The result depends only on the arguments. An entry that is unchanged since a parent commit,
//! under unchanged rules, takes that parent's result, so the cost follows the change. The walk
//! keeps its own stack because trees can be thousands of levels deep.

use cellfs_base::id::Oid;
use cellfs_model::record::RecordResult;
use cellfs_model::record::git_tree::FILE;
use cellfs_storage::git::objects::{ObjectKind, ObjectStore};

use super::backup_names::list_save_partners;
use super::generated::{self, FilterOverride, GeneratedLines};
use super::listing::{self, ATTRIBUTES_FILE, ListedObject, TreeListing};
use super::rules::DirectoryRules;

/// A tree of an earlier commit in both forms.
#[derive(Clone, Copy)]
pub(super) struct ParentTree {
    pub(super) content: Option<Oid>,
    pub(super) exported: Option<Oid>,
    /// Whether a git client made the commit. Both forms are then the same.
    pub(super) is_pushed: bool,
    /// See [`TreeExport::has_third_rules`].
    pub(super) has_third_rules: bool,
}

fn root_rules(has_third_rules: bool) -> DirectoryRules {
    if has_third_rules {
        DirectoryRules::default()
    } else {
        DirectoryRules::before_version_3()
    }
}

/// The inputs of one tree's export.
pub(super) struct TreeExport<'a> {
    pub(super) objects: &'a dyn ObjectStore,
    pub(super) parents: &'a [ParentTree],
    /// Whether the commit applies a push. The pushed tree then decides which files are tracked.
    pub(super) applies_push: bool,
    /// Whether to decide every entry afresh, which releases files that are no longer ignored.
    pub(super) is_refresh: bool,
    /// Whether [`DirectoryRules::withholds`] applies. Earlier commits keep their exported ids.
    pub(super) guards_misread_rules: bool,
    /// Whether version 3 of the export applies: a trash counts as ignored, and a hidden file without a pattern stays hidden through a save.
    pub(super) has_third_rules: bool,
    /// Whether the commit moves or copies a blob out of a trash to a path.
    pub(super) leaves_trash: &'a dyn Fn(&[u8], Oid) -> RecordResult<bool>,
    pub(super) is_pointer: &'a dyn Fn(&Oid) -> RecordResult<bool>,
    /// Whether the record at a path is a large file; `None` if the commit has no records.
    pub(super) is_large: &'a dyn Fn(&[u8]) -> RecordResult<Option<bool>>,
    /// Whether the pusher received a path with a commit of the folder.
    pub(super) was_cloned: &'a dyn Fn(&[u8]) -> RecordResult<bool>,
}

/// Observations from one tree's export.
#[derive(Default)]
pub(super) struct ExportFindings {
    /// A file is no longer ignored and waits for a refresh commit.
    pub(super) needs_refresh: bool,
    /// A hidden entry changed, so the commit message may contain its name.
    pub(super) hidden_changed: bool,
}

/// One directory of a parent commit.
struct ParentDirectory {
    content: TreeListing,
    exported: TreeListing,
    attributes_text: Vec<u8>,
    lines: GeneratedLines,
    rules: DirectoryRules,
    is_pushed: bool,
}

impl ParentDirectory {
    fn exports_file(&self, name: &[u8]) -> bool {
        let only_generated =
            name == ATTRIBUTES_FILE && self.attributes_text.is_empty() && !self.lines.is_empty();
        !only_generated
            && self
                .exported
                .get(name)
                .is_some_and(|entry| !entry.is_tree())
    }

    /// Whether clones lack a file although no pattern names it.
    fn hides_unnamed(&self, name: &[u8]) -> bool {
        let is_file = self.content.get(name).is_some_and(ListedObject::is_file);
        is_file && !self.exports_file(name) && !self.rules.ignores_file(name)
    }

    /// Whether clones lack the whole directory, which was ignored or has lost its pattern.
    fn is_hidden_whole(&self) -> bool {
        let is_unnamed = |(name, entry): (&Vec<u8>, &ListedObject)| {
            !entry.is_tree() && !self.rules.ignores_file(name)
        };
        !self.content.is_empty()
            && self.exported.is_empty()
            && (self.rules.is_ignored_directory() || self.content.iter().any(is_unnamed))
    }

    fn has(&self, name: &[u8], entry: ListedObject) -> bool {
        self.content.get(name).is_some_and(|own| own.id == entry.id)
    }

    fn line(&self, name: &[u8]) -> Option<FilterOverride> {
        if self.lines.is_empty() {
            return None;
        }
        self.lines.get(&generated::pattern(name)).copied()
    }
}

/// A directory whose export is in progress.
struct ExportFrame {
    name: Vec<u8>,
    remaining: TreeListing,
    rules: DirectoryRules,
    parents: Vec<ParentDirectory>,
    /// Clones lack a `.gitattributes` here or above.
    hides_attributes: bool,
    /// Clones have lacked this directory or one above it as a whole, so they get no new file there before a refresh.
    was_hidden_whole: bool,
    output: TreeListing,
    lines: GeneratedLines,
}

impl TreeExport<'_> {
    /// Writes the exported form of `tree` and returns its id.
    pub(super) fn run(&self, tree: Oid) -> RecordResult<(Oid, ExportFindings)> {
        let mut findings = ExportFindings::default();
        let parents = self
            .parents
            .iter()
            .map(|parent| (*parent, root_rules(parent.has_third_rules)));
        let mut frame = self.open(tree, root_rules(self.has_third_rules), parents)?;
        let mut stack = Vec::new();
        loop {
            if let Some((name, entry)) = frame.remaining.pop_first() {
                if let Some(child) = self.visit(&mut frame, name, entry, &mut findings)? {
                    stack.push(std::mem::replace(&mut frame, child));
                }
                continue;
            }
            restore_submodule_names(&mut frame.output);
            self.write_attributes(&mut frame)?;
            let Some(mut above) = stack.pop() else {
                return Ok((listing::write(self.objects, frame.output)?, findings));
            };
            if !frame.output.is_empty() {
                let id = listing::write(self.objects, frame.output)?;
                above.output.insert(frame.name, ListedObject::tree(id));
            }
            frame = above;
        }
    }

    fn open(
        &self,
        tree: Oid,
        mut rules: DirectoryRules,
        parent_trees: impl Iterator<Item = (ParentTree, DirectoryRules)>,
    ) -> RecordResult<ExportFrame> {
        let entries = listing::read(self.objects, Some(tree))?;
        rules.load(self.objects, &entries)?;
        let mut parents = Vec::new();
        for (parent, mut rules) in parent_trees {
            let content = listing::read(self.objects, parent.content)?;
            let exported = listing::read(self.objects, parent.exported)?;
            rules.load(self.objects, &content)?;
            let attributes = listing::read_file(self.objects, exported.get(ATTRIBUTES_FILE))?;
            let (attributes_text, lines) = generated::split(&attributes);
            parents.push(ParentDirectory {
                content,
                exported,
                attributes_text,
                lines,
                rules,
                is_pushed: parent.is_pushed,
            });
        }

        let mut frame = ExportFrame {
            name: Vec::new(),
            hides_attributes: false,
            was_hidden_whole: parents.iter().any(ParentDirectory::is_hidden_whole)
                && parents.iter().all(|parent| parent.exported.is_empty()),
            remaining: entries,
            rules,
            parents,
            output: TreeListing::new(),
            lines: GeneratedLines::new(),
        };
        if let Some(entry) = frame.remaining.get(ATTRIBUTES_FILE) {
            frame.hides_attributes = frame.rules.ignores_file(ATTRIBUTES_FILE)
                && !self.is_tracked(&frame, ATTRIBUTES_FILE, *entry)?;
        }
        Ok(frame)
    }

    /// Exports one entry, or returns the subdirectory to descend into.
    fn visit(
        &self,
        frame: &mut ExportFrame,
        name: Vec<u8>,
        entry: ListedObject,
        findings: &mut ExportFindings,
    ) -> RecordResult<Option<ExportFrame>> {
        let (exported, line) = if entry.is_submodule() {
            (Some(entry), None)
        } else if let Some(parent) = self.reusable_parent(frame, &name, entry) {
            let exported = parent.exported.get(&name).filter(|e| !e.is_submodule());
            (exported.copied(), parent.line(&name))
        } else if self.hides(frame, &name, entry, findings)? {
            findings.hidden_changed |= !frame.parents.iter().any(|p| p.has(&name, entry));
            (None, None)
        } else if entry.is_tree() {
            return self.descend(frame, name, entry.id).map(Some);
        } else if entry.is_file() {
            let (id, line) = self.export_file(frame, &name, entry)?;
            (Some(ListedObject { id, ..entry }), line)
        } else {
            (Some(entry), None)
        };
        frame
            .lines
            .extend(line.map(|line| (generated::pattern(&name), line)));
        frame.output.extend(exported.map(|entry| (name, entry)));
        Ok(None)
    }

    fn descend(&self, frame: &ExportFrame, name: Vec<u8>, tree: Oid) -> RecordResult<ExportFrame> {
        let parents = frame.parents.iter().map(|parent| {
            let trees = ParentTree {
                content: listing::subtree(&parent.content, &name),
                exported: listing::subtree(&parent.exported, &name),
                is_pushed: parent.is_pushed,
                has_third_rules: self.has_third_rules,
            };
            (trees, parent.rules.enter(&name))
        });
        let mut child = self.open(tree, frame.rules.enter(&name), parents)?;
        child.name = name;
        child.was_hidden_whole |= frame.was_hidden_whole;
        child.hides_attributes |= frame.hides_attributes;
        Ok(child)
    }

    /// Finds a parent whose result for this entry still holds.
    fn reusable_parent<'f>(
        &self,
        frame: &'f ExportFrame,
        name: &[u8],
        entry: ListedObject,
    ) -> Option<&'f ParentDirectory> {
        if self.is_refresh || name == ATTRIBUTES_FILE {
            return None;
        }
        let unchanged = |p: &ParentDirectory| p.content.get(name) == Some(&entry);
        // A push can move a large file away from its generated line.
        let is_new_push = |p: &ParentDirectory| self.applies_push && p.is_pushed;
        let parents = || frame.parents.iter();
        let parent =
            parents().find(|p| unchanged(p) && !is_new_push(p) && p.rules.is_same(&frame.rules))?;
        let voters = parents().filter(|p| unchanged(p) || is_new_push(p));
        let mut results = voters.map(|p| p.exported.get(name));
        results
            .all(|result| result == parent.exported.get(name))
            .then_some(parent)
    }

    fn hides(
        &self,
        frame: &ExportFrame,
        name: &[u8],
        entry: ListedObject,
        findings: &mut ExportFindings,
    ) -> RecordResult<bool> {
        let parents = || frame.parents.iter();
        let is_ignored = frame.rules.ignores(name, entry.is_tree());
        let is_withheld = self.guards_misread_rules && frame.rules.withholds(name, entry.is_tree());
        if entry.is_tree() {
            let is_new = || parents().all(|p| listing::subtree(&p.exported, name).is_none());
            return Ok((is_ignored || is_withheld) && is_new());
        }
        if is_ignored {
            // A hidden file can take the name of one that a client has pushed into a trash.
            let is_newly_trashed = frame.rules.hides_as_trash(name, entry.is_tree())
                && !parents().any(|p| p.has(name, entry) && p.exports_file(name));
            return Ok(is_newly_trashed || !self.is_tracked(frame, name, entry)?);
        }

        // Files that clones have already stay, or unreadable rules would empty every clone.
        if is_withheld {
            return Ok(!parents().any(|p| p.exports_file(name)));
        }
        if self.is_refresh || name == ATTRIBUTES_FILE || parents().any(|p| p.exports_file(name)) {
            return Ok(false);
        }

        // `.gitignore` is briefly absent while an editor saves it and during `rm -r`. A hidden
        // file therefore stays hidden until a refresh, or such a commit would publish the file.
        let mut stays_hidden = false;
        for parent in parents().filter(|p| p.content.get(name).is_some_and(|e| !e.is_tree())) {
            stays_hidden = true;
            let was_named = parent.rules.hides_file(name);
            findings.needs_refresh |= was_named;
        }
        // Only the history says whether such a new file is secret. The node reads that before a refresh.
        let has_hidden_partner =
            || list_save_partners(name).any(|other| parents().any(|p| p.hides_unnamed(&other)));
        if self.has_third_rules
            && !stays_hidden
            && (frame.was_hidden_whole
                || has_hidden_partner()
                || (self.leaves_trash)(&frame.rules.path(name), entry.id)?)
        {
            findings.needs_refresh = true;
            return Ok(true);
        }
        // A hidden file that loses its name in a conflict stays hidden as the copy.
        let was_hidden =
            |old: Vec<u8>| parents().any(|p| p.has(&old, entry) && !p.exports_file(&old));
        Ok(stays_hidden || listing::original_name(name).is_some_and(was_hidden))
    }

    /// Whether a git client committed this ignored file on purpose, as with `git add --force`.
    fn is_tracked(
        &self,
        frame: &ExportFrame,
        name: &[u8],
        entry: ListedObject,
    ) -> RecordResult<bool> {
        let parents = || frame.parents.iter();
        let tracks = |p: &ParentDirectory| p.exports_file(name) && p.rules.ignores_file(name);
        if !self.applies_push {
            return Ok(parents().any(tracks));
        }

        let Some(pushed) = parents().find(|p| p.is_pushed && p.exports_file(name)) else {
            return Ok(false);
        };
        let folder = || parents().filter(|p| !p.is_pushed);
        if folder().any(|p| p.exports_file(name)) {
            return Ok(tracks(pushed));
        }
        if !folder().any(|p| p.content.contains_key(name)) {
            return Ok(true);
        }
        // The file is hidden. An outdated clone may still have it from before it was hidden.
        Ok(tracks(pushed)
            && pushed.has(name, entry)
            && !(self.was_cloned)(&frame.rules.path(name))?)
    }

    /// Returns a regular file's blob for git, and the generated line that the file needs.
    fn export_file(
        &self,
        frame: &ExportFrame,
        name: &[u8],
        entry: ListedObject,
    ) -> RecordResult<(Oid, Option<FilterOverride>)> {
        let attributes = frame.rules.attributes(name);
        let holders = || frame.parents.iter().filter(|p| p.has(name, entry));
        if (self.is_pointer)(&entry.id)? {
            // A text file can look like a pointer. git-lfs would fail the checkout over it.
            let was_large = |p: &ParentDirectory| {
                p.line(name) == Some(FilterOverride::Lfs) || p.rules.attributes(name).uses_lfs
            };
            let needs_line = (!attributes.uses_lfs || frame.hides_attributes)
                && (holders().any(was_large)
                    || (self.is_large)(&frame.rules.path(name))?
                        .unwrap_or_else(|| holders().next().is_none()));
            return Ok((entry.id, needs_line.then_some(FilterOverride::Lfs)));
        }
        if !attributes.uses_lfs && !attributes.conversion.is_needed() {
            return Ok((entry.id, None));
        }

        // A pushed blob stays as the client made it, even if the client did not normalize it.
        let kept_blob = |p: &&ParentDirectory| {
            p.exported.get(name) == Some(&entry) && p.rules.attributes(name) == attributes
        };
        if let Some(parent) = holders().find(kept_blob) {
            return Ok((entry.id, parent.line(name)));
        }

        let bytes = attributes
            .conversion
            .to_git(&self.objects.get(&entry.id, ObjectKind::Blob)?);
        let line = (attributes.uses_lfs && !bytes.is_empty()).then_some(FilterOverride::Plain);
        Ok((self.objects.put(ObjectKind::Blob, bytes)?, line))
    }

    fn write_attributes(&self, frame: &mut ExportFrame) -> RecordResult<()> {
        let own = frame.output.get(ATTRIBUTES_FILE).copied();
        let (text, stale_lines) =
            generated::split(&listing::read_file(self.objects, own.as_ref())?);
        // A pushed file with the same effect is kept, so that the push needs no commit on top.
        let equivalent = frame.parents.iter().find(|p| {
            let same_line = |name: &Vec<u8>| {
                p.line(name).as_ref() == frame.lines.get(&generated::pattern(name))
            };
            p.is_pushed
                && !p.lines.is_empty()
                && p.attributes_text == text
                && frame.output.keys().all(same_line)
        });
        let entry = match equivalent.and_then(|p| p.exported.get(ATTRIBUTES_FILE)) {
            Some(entry) => *entry,
            None if frame.lines.is_empty() && stale_lines.is_empty() => return Ok(()),
            None => ListedObject {
                mode: own.map_or(FILE, |entry| entry.mode),
                id: self
                    .objects
                    .put(ObjectKind::Blob, generated::append(text, &frame.lines))?,
            },
        };
        frame.output.insert(ATTRIBUTES_FILE.to_vec(), entry);
        Ok(())
    }
}

/// A directory in a submodule's place turns the link into a conflict copy. Clients get the link
/// under its own name while that directory exports nothing, and never under the copy's name,
/// which `.gitmodules` does not know.
fn restore_submodule_names(entries: &mut TreeListing) {
    let links = entries.iter().filter(|(_, entry)| entry.is_submodule());
    let copies: Vec<_> = links
        .filter_map(|(name, link)| Some((name.clone(), listing::original_name(name)?, *link)))
        .collect();
    for (name, original, link) in copies {
        entries.remove(&name);
        entries.entry(original).or_insert(link);
    }
}

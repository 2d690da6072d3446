//! The reverse of the export: turns a pushed tree into the content tree that the client means.
//!
//! The client's changes to the exported tree are applied to the content tree behind it. Entries
//! that the client could not see survive. The result depends only on the trees, and the function visits changed directories only.

use std::collections::BTreeSet;

use cellfs_base::id::Oid;
use cellfs_base::memory;
use cellfs_model::record::{RecordError, RecordResult};
use cellfs_storage::chunk::pointer::{normalize_pointer, parse_pointer};
use cellfs_storage::git::objects::{ObjectKind, ObjectStore};

use super::generated;
use super::listing::{self, ATTRIBUTES_FILE, ListedObject, TreeListing};
use super::rules::DirectoryRules;

/// A directory whose import is in progress.
struct ImportFrame {
    name: Vec<u8>,
    content: TreeListing,
    exported: TreeListing,
    pushed: TreeListing,
    pushed_id: Option<Oid>,
    /// The rules of the pushed tree.
    rules: DirectoryRules,
    /// The names that the client changed and that are not imported yet.
    remaining: BTreeSet<Vec<u8>>,
    output: TreeListing,
}

/// Bounds the work of an import. A small push can name one long blob at thousands of paths.
struct ImportWork {
    /// The blobs that need no canonical text of a pointer.
    non_pointers: BTreeSet<Oid>,
    /// The bytes that conversions may still produce. They stay in memory until the commit.
    conversion_room: u64,
}

/// Applies the difference between `exported` and `pushed` to `content`.
pub(super) fn import_tree(
    objects: &dyn ObjectStore,
    content: Oid,
    exported: Oid,
    pushed: Oid,
) -> RecordResult<Oid> {
    let trees = [content, exported, pushed].map(Some);
    // A client that has received a file of a trash may also delete it.
    let rules = DirectoryRules::before_version_3();
    let mut frame = ImportFrame::open(objects, Vec::new(), trees, rules)?;
    let mut stack = Vec::new();
    let mut work = ImportWork {
        non_pointers: BTreeSet::new(),
        conversion_room: memory::claimed_bytes_max(),
    };
    loop {
        if let Some(name) = frame.remaining.pop_first() {
            frame.import_leaf(objects, &name, &mut work)?;
            let trees = [&frame.content, &frame.exported, &frame.pushed]
                .map(|entries| listing::subtree(entries, &name));
            if trees[1] != trees[2] {
                let rules = frame.rules.enter(&name);
                let child = ImportFrame::open(objects, name, trees, rules)?;
                stack.push(std::mem::replace(&mut frame, child));
            } else if let Some(hidden) = trees[0] {
                frame.add_entry(name, ListedObject::tree(hidden));
            }
            continue;
        }
        let is_empty = frame.output.is_empty();
        let id = match frame.pushed_id {
            Some(id) if frame.output == frame.pushed => id,
            _ => listing::write(objects, frame.output)?,
        };
        let Some(mut above) = stack.pop() else {
            return Ok(id);
        };
        if frame.pushed_id == Some(id) || !is_empty {
            above.add_entry(frame.name, ListedObject::tree(id));
        }
        frame = above;
    }
}

impl ImportFrame {
    fn open(
        objects: &dyn ObjectStore,
        name: Vec<u8>,
        trees: [Option<Oid>; 3],
        mut rules: DirectoryRules,
    ) -> RecordResult<Self> {
        let [content, exported, pushed] = trees.map(|tree| listing::read(objects, tree));
        let content = content?;
        let exported = exported?;
        let pushed = pushed?;
        rules.load(objects, &pushed)?;
        let names = exported.keys().chain(pushed.keys());
        let remaining: BTreeSet<_> = names
            .filter(|name| exported.get(*name) != pushed.get(*name))
            .cloned()
            .collect();
        let mut output = content.clone();
        output.retain(|name, _| !remaining.contains(name));
        Ok(Self {
            name,
            content,
            exported,
            pushed,
            pushed_id: trees[2],
            rules,
            remaining,
            output,
        })
    }

    /// Adds an entry, under a conflict name if a pushed file has taken its name.
    fn add_entry(&mut self, mut name: Vec<u8>, entry: ListedObject) {
        if self.output.contains_key(&name) {
            name = listing::displaced_name(&name, entry.id);
        }
        self.output.insert(name, entry);
    }

    /// Imports a changed name as far as it is not a directory.
    fn import_leaf(
        &mut self,
        objects: &dyn ObjectStore,
        name: &[u8],
        work: &mut ImportWork,
    ) -> RecordResult<()> {
        let [content, mut exported, mut pushed] = [&self.content, &self.exported, &self.pushed]
            .map(|entries| entries.get(name).copied().filter(|entry| !entry.is_tree()));
        if name == ATTRIBUTES_FILE {
            exported = without_generated_lines(objects, exported)?;
            pushed = without_generated_lines(objects, pushed)?;
        }
        if let Some(copy) = self.submodule_copy(name, exported) {
            self.output.remove(&copy);
            let link = pushed.take_if(|entry| entry.is_submodule());
            self.output.extend(link.map(|link| (copy, link)));
        }

        let imported = match pushed {
            Some(_) if pushed == exported || pushed == content => content,
            Some(entry) if entry.is_file() => {
                Some(self.import_file(objects, name, entry, content, exported, work)?)
            }
            other => other,
        };
        self.output
            .extend(imported.map(|entry| (name.to_vec(), entry)));
        let Some(old) = content.filter(|old| !old.is_submodule()) else {
            return Ok(());
        };
        // `git rm --cached` of an ignored file stops its export and leaves it in the folder.
        let survives = exported.is_none() || (pushed.is_none() && self.rules.ignores_file(name));
        if survives && imported.is_none_or(|new| new.id != old.id) {
            let name = match listing::subtree(&self.pushed, name) {
                Some(_) => listing::displaced_name(name, old.id),
                None => name.to_vec(),
            };
            self.add_entry(name, old);
        }
        Ok(())
    }

    /// Returns the conflict name that an exported submodule link has in the content tree.
    fn submodule_copy(&self, name: &[u8], exported: Option<ListedObject>) -> Option<Vec<u8>> {
        let link =
            exported.filter(|link| link.is_submodule() && self.content.get(name) != Some(link))?;
        let is_copy = |copy: &[u8]| listing::original_name(copy).as_deref() == Some(name);
        let mut entries = self.content.iter();
        let (copy, _) = entries.find(|(copy, entry)| **entry == link && is_copy(copy))?;
        Some(copy.clone())
    }

    fn import_file(
        &self,
        objects: &dyn ObjectStore,
        name: &[u8],
        pushed: ListedObject,
        content: Option<ListedObject>,
        exported: Option<ListedObject>,
        work: &mut ImportWork,
    ) -> RecordResult<ListedObject> {
        let normalized = content.filter(|_| exported.is_some() && content != exported);
        if let Some(old) = normalized
            && exported.is_some_and(|entry| entry.id == pushed.id)
        {
            return Ok(ListedObject {
                id: old.id,
                ..pushed
            });
        }

        let attributes = self.rules.attributes(name);
        // Everything after the import knows a pointer by its canonical text.
        if attributes.uses_lfs && !work.non_pointers.contains(&pushed.id) {
            if let Some(pointer) = normalize_pointer(&objects.get(&pushed.id, ObjectKind::Blob)?) {
                let id = objects.put(ObjectKind::Blob, pointer)?;
                return Ok(ListedObject { id, ..pushed });
            }
            work.non_pointers.insert(pushed.id);
        }

        let conversion = attributes.conversion;
        if normalized.is_none() && conversion.encoding.is_none() {
            return Ok(pushed);
        }
        let bytes = objects.get(&pushed.id, ObjectKind::Blob)?;
        if parse_pointer(&bytes).is_some() {
            return Ok(pushed);
        }
        let bytes =
            conversion.to_folder(&bytes, &listing::read_file(objects, normalized.as_ref())?);
        let room = work.conversion_room.checked_sub(bytes.len() as u64);
        work.conversion_room = room.ok_or(RecordError::TooMuchToConvert)?;
        let id = objects.put(ObjectKind::Blob, bytes)?;
        Ok(ListedObject { id, ..pushed })
    }
}

/// Returns the user's part of a `.gitattributes`; `None` if the whole file is generated.
fn without_generated_lines(
    objects: &dyn ObjectStore,
    entry: Option<ListedObject>,
) -> RecordResult<Option<ListedObject>> {
    let bytes = listing::read_file(objects, entry.as_ref())?;
    let text = generated::split(&bytes).0;
    if text == bytes {
        return Ok(entry);
    }
    if text.is_empty() {
        return Ok(None);
    }
    let id = objects.put(ObjectKind::Blob, text)?;
    Ok(entry.map(|entry| ListedObject { id, ..entry }))
}

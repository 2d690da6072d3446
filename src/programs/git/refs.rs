//! Reads the refs of a git directory and their logs, from files or from reftables.
//!
//! A ref or a log is named by the path that it has as a file, such as `worktrees/fix/HEAD` or
//! `logs/refs/stash`. A value is an id in hex, or `ref: NAME` for a symbolic ref. Threads: any.

use std::collections::BTreeMap;

use bstr::ByteSlice;
use cellfs_base::path::{components, join_paths, strip_directory};

use super::directory::{RepositoryResult, StateDirectory};
use super::format::{CONFIG, RepositoryFormat};
use super::layout::{LINKED_CHECKOUTS, split_checkout};
use super::reftable::{REFTABLE_DIR, ReftableStack, TABLE_LIST};

pub(super) const LOGS: &[u8] = b"logs";
/// Each checkout has the refs below these directories for itself.
pub(super) const OWN_REFS: [&[u8]; 3] = [b"refs/bisect", b"refs/rewritten", b"refs/worktree"];
pub(super) const PACKED_REFS: &[u8] = b"packed-refs";
pub(super) const BRANCHES: &[u8] = b"refs/heads/";
pub(super) const SYMBOLIC_PREFIX: &[u8] = b"ref: ";

/// Values by the full names of their refs.
pub(super) type GitRefValues = BTreeMap<Vec<u8>, Vec<u8>>;

/// The refs of a git directory in one state.
pub(super) struct GitRefs<'a> {
    pub(super) dir: StateDirectory<'a>,
    pub(super) is_reftable: bool,
    packed: GitRefValues,
    /// The reftables, by the paths of their checkouts.
    stacks: BTreeMap<Vec<u8>, ReftableStack>,
}

/// Returns whether a name at the top of a checkout is a ref, which a reftable would hold.
pub(super) fn is_root_ref(name: &[u8]) -> bool {
    const IRREGULAR: [&[u8]; 6] = [
        b"AUTO_MERGE",
        b"BISECT_EXPECTED_REV",
        b"HEAD",
        b"MERGE_AUTOSTASH",
        b"NOTES_MERGE_PARTIAL",
        b"NOTES_MERGE_REF",
    ];
    let is_allowed = |byte: &u8| byte.is_ascii_uppercase() || b"-_".contains(byte);
    let is_regular = name.ends_with(b"_HEAD") && name.iter().all(is_allowed);
    IRREGULAR.contains(&name) || is_regular && !matches!(name, b"FETCH_HEAD" | b"MERGE_HEAD")
}

/// Returns whether a path in a checkout belongs to one of the two storages of refs.
pub(super) fn is_ref_storage(path: &[u8]) -> bool {
    let first = components(path).next().unwrap_or_default();
    [b"refs", LOGS, PACKED_REFS, REFTABLE_DIR].contains(&first) || is_root_ref(path)
}

/// Returns the id and the name in a line of `packed-refs`, unless it is a comment or a peeled tag.
fn split_packed_line(line: &[u8]) -> Option<(&[u8], &[u8])> {
    line.first().filter(|byte| byte.is_ascii_hexdigit())?;
    line.trim_ascii_end().split_once_str(" ")
}

/// Returns the time in a line of a log.
pub(super) fn seconds_of(line: &[u8]) -> i64 {
    let before_message = line.split_str("\t").next().unwrap_or_default();
    let word = before_message.rsplit_str(" ").nth(1).unwrap_or_default();
    word.to_str_lossy().parse().unwrap_or(0)
}

pub(super) fn parse_packed(text: &[u8]) -> GitRefValues {
    let rows = text.lines().filter_map(split_packed_line);
    rows.map(|(id, name)| (name.to_vec(), id.to_vec()))
        .collect()
}

/// Returns the text of `packed-refs` without some refs.
pub(super) fn remove_packed(text: &[u8], is_removed: impl Fn(&[u8]) -> bool) -> Vec<u8> {
    let mut kept = Vec::new();
    let mut is_kept = true;
    for line in text.lines_with_terminator() {
        // The line with a tag's peeled value follows the tag.
        if let Some((_, name)) = split_packed_line(line) {
            is_kept = !is_removed(name);
        }
        if is_kept {
            kept.extend_from_slice(line);
        }
    }
    kept
}

impl<'a> GitRefs<'a> {
    pub(super) fn read(dir: &StateDirectory<'a>) -> RepositoryResult<Self> {
        let config = dir.read(CONFIG)?;
        // An adopted copy comes without its configuration.
        let is_reftable = if config.is_empty() {
            dir.file(TABLE_LIST)?.is_some()
        } else {
            RepositoryFormat::parse(&config).is_reftable
        };
        let mut refs = Self {
            dir: dir.clone(),
            is_reftable,
            packed: GitRefValues::new(),
            stacks: BTreeMap::new(),
        };
        if !is_reftable {
            refs.packed = parse_packed(&dir.read(PACKED_REFS)?);
            return Ok(refs);
        }

        let linked = dir.subdirectory(LINKED_CHECKOUTS)?.list()?.into_iter();
        let linked = linked.map(|entry| join_paths(LINKED_CHECKOUTS, entry.name.as_bytes()));
        for checkout in std::iter::once(Vec::new()).chain(linked) {
            let stack = ReftableStack::read(&dir.subdirectory(&checkout)?)?;
            refs.stacks.extend(stack.map(|stack| (checkout, stack)));
        }
        Ok(refs)
    }

    pub(super) fn stack(&self, checkout: &[u8]) -> Option<&ReftableStack> {
        self.stacks.get(checkout)
    }

    /// Returns the refs in `packed-refs`, or those of the main checkout's reftables.
    pub(super) fn table(&self) -> &GitRefValues {
        self.stack(b"").map_or(&self.packed, |stack| &stack.refs)
    }

    /// Returns the value in a ref's own file.
    pub(super) fn loose_value(&self, name: &[u8]) -> RepositoryResult<Option<Vec<u8>>> {
        if self.is_reftable {
            return Ok(None);
        }
        let text = self.dir.read(name)?;
        Ok(Some(text.trim_ascii().to_vec()).filter(|value| !value.is_empty()))
    }

    pub(super) fn value(&self, path: &[u8]) -> RepositoryResult<Option<Vec<u8>>> {
        let (checkout, name) = split_checkout(path);
        if let Some(stack) = self.stack(checkout) {
            return Ok(stack.refs.get(name).cloned());
        }
        let loose = self.loose_value(path)?;
        Ok(loose.or_else(|| self.packed.get(path).cloned()))
    }

    /// Returns the value of a checkout's `HEAD`.
    pub(super) fn head(&self, checkout: &[u8]) -> RepositoryResult<Option<Vec<u8>>> {
        self.value(&join_paths(checkout, b"HEAD"))
    }

    /// Lists the refs that a checkout does not share, by their names in it.
    pub(super) fn own_names(&self, checkout: &[u8]) -> RepositoryResult<Vec<Vec<u8>>> {
        let dir = self.dir.subdirectory(checkout)?;
        let mut names = Vec::new();
        if self.is_reftable {
            let stack = self.stack(checkout).into_iter();
            names.extend(stack.flat_map(|stack| stack.refs.keys()).cloned());
        } else {
            let entries = dir.list()?.into_iter();
            names.extend(entries.map(|entry| entry.name.as_bytes().to_vec()));
            for own in OWN_REFS {
                let paths = dir.subdirectory(own)?.walk()?;
                names.extend(paths.iter().map(|path| join_paths(own, path)));
            }
        }

        let is_below = |name: &[u8]| {
            OWN_REFS
                .iter()
                .any(|dir| strip_directory(name, dir).is_some())
        };
        names.retain(|name| is_root_ref(name) || is_below(name));
        Ok(names)
    }

    /// Returns the text of a log, if the ref has one.
    pub(super) fn log(&self, path: &[u8]) -> RepositoryResult<Option<Vec<u8>>> {
        if !self.is_reftable {
            let Some(file) = self.dir.file(path)? else {
                return Ok(None);
            };
            return Ok(Some(self.dir.content_of(&file)?.to_vec()));
        }

        let (checkout, inner) = split_checkout(path);
        let found = self.stack(checkout).zip(strip_directory(inner, LOGS));
        let entries = found.and_then(|(stack, name)| stack.logs.get(name));
        let mut text = Vec::new();
        for line in entries.into_iter().flat_map(BTreeMap::values) {
            text.extend(line);
            text.push(b'\n');
        }
        Ok(Some(text).filter(|text| !text.is_empty()))
    }

    /// Lists the names that may have a log in a checkout.
    pub(super) fn logged_names(&self, checkout: &[u8]) -> RepositoryResult<Vec<Vec<u8>>> {
        if let Some(stack) = self.stack(checkout) {
            return Ok(stack.logs.keys().cloned().collect());
        }
        Ok(self.dir.subdirectory(&join_paths(checkout, LOGS))?.walk()?)
    }

    /// Returns when a reftable last changed the ref `name` of a checkout, in nanoseconds since 1970.
    pub(super) fn table_time(&self, checkout: &[u8], name: &[u8]) -> RepositoryResult<i64> {
        let list = self.dir.file(&join_paths(checkout, TABLE_LIST))?;
        let mtime = list.map_or(0, |entry| entry.mtime);
        // The change of any ref sets the time of the list, and the log has only whole seconds.
        let log = self.stack(checkout).and_then(|stack| stack.logs.get(name));
        let Some((_, line)) = log.and_then(BTreeMap::last_key_value) else {
            return Ok(mtime);
        };
        Ok(mtime.min(
            seconds_of(line)
                .saturating_add(1)
                .saturating_mul(1_000_000_000),
        ))
    }

    /// Lists the names of the refs below the directory `dir`.
    pub(super) fn names_below(&self, dir: &[u8]) -> RepositoryResult<Vec<Vec<u8>>> {
        let prefix = [dir, b"/"].concat();
        let from_prefix = self.table().range(prefix.clone()..).map(|(name, _)| name);
        let packed = from_prefix.take_while(|name| name.starts_with(&prefix));
        let mut names = Vec::from_iter(packed.cloned());
        for path in self.dir.subdirectory(dir)?.walk()? {
            let name = join_paths(dir, &path);
            if !name.ends_with(b".lock") && self.loose_value(&name)?.is_some() {
                names.push(name);
            }
        }
        names.sort_unstable();
        names.dedup();
        Ok(names)
    }
}

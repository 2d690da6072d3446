//! Reads the refs of a git directory, from loose files and `packed-refs` or from a reftable.
//!
//! A value is an id in hex, or `ref: NAME` for a symbolic ref. Threads: any.

use std::collections::BTreeMap;

use bstr::ByteSlice;

use super::directory::{RepositoryResult, StateDirectory, join_paths};
use super::reftable::ReftableStack;

pub(super) const PACKED_REFS: &[u8] = b"packed-refs";
pub(super) const BRANCHES: &[u8] = b"refs/heads/";
pub(super) const SYMBOLIC_PREFIX: &[u8] = b"ref: ";

/// Values by the full names of their refs.
pub(super) type GitRefValues = BTreeMap<Vec<u8>, Vec<u8>>;

/// The refs of a git directory in one state.
pub(super) struct GitRefs<'a> {
    pub(super) dir: StateDirectory<'a>,
    /// The refs in `packed-refs`, or all refs of a reftable.
    pub(super) table: GitRefValues,
    pub(super) is_reftable: bool,
}

/// Returns the id and the name in a line of `packed-refs`, unless it is a comment or a peeled tag.
fn split_packed_line(line: &[u8]) -> Option<(&[u8], &[u8])> {
    line.first().filter(|byte| byte.is_ascii_hexdigit())?;
    line.trim_ascii_end().split_once_str(" ")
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
        let stack = ReftableStack::read(dir)?;
        let is_reftable = stack.is_some();
        let table = match stack {
            Some(stack) => stack.refs,
            None => parse_packed(&dir.read(PACKED_REFS)?),
        };
        Ok(Self {
            dir: dir.clone(),
            table,
            is_reftable,
        })
    }

    /// Returns the value in a ref's own file.
    pub(super) fn loose_value(&self, name: &[u8]) -> RepositoryResult<Option<Vec<u8>>> {
        if self.is_reftable {
            return Ok(None);
        }
        let text = self.dir.read(name)?;
        Ok(Some(text.trim_ascii().to_vec()).filter(|value| !value.is_empty()))
    }

    pub(super) fn value(&self, name: &[u8]) -> RepositoryResult<Option<Vec<u8>>> {
        let loose = self.loose_value(name)?;
        Ok(loose.or_else(|| self.table.get(name).cloned()))
    }

    /// Returns the value of a checkout's `HEAD`.
    pub(super) fn head(&self, checkout: &[u8]) -> RepositoryResult<Option<Vec<u8>>> {
        if checkout.is_empty() || !self.is_reftable {
            return self.value(&join_paths(checkout, b"HEAD"));
        }
        let stack = ReftableStack::read(&self.dir.subdirectory(checkout)?)?;
        Ok(stack.and_then(|mut stack| stack.refs.remove(&b"HEAD"[..])))
    }

    /// Lists the names of the refs below the directory `dir`.
    pub(super) fn names_below(&self, dir: &[u8]) -> RepositoryResult<Vec<Vec<u8>>> {
        let prefix = [dir, b"/"].concat();
        let from_prefix = self.table.range(prefix.clone()..).map(|(name, _)| name);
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

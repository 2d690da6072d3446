//! Reads the ids that commits, tags and trees refer to.
//!
//! Invariant: every object that git accepts in a push parses here. Replication walks all pushed
//! history, so the parsers skip what a walk does not need: identities, other headers, messages.

use std::cmp::Ordering;

use cellfs_base::id::Oid;

use super::objects::{ObjectError, ObjectKind, split_mode, tree_order};

/// The commit fields needed for a history walk.
#[derive(Debug, Clone)]
pub(super) struct CommitLinks {
    pub(super) tree: Oid,
    pub(super) parents: Vec<Oid>,
    /// The commit time in seconds since 1970, or 0 if the header is unreadable.
    pub(super) time: i64,
    /// Whether the reader has left out a parent at which the history is cut.
    pub(super) is_shallow: bool,
}

/// One entry of a tree.
#[derive(Clone, Copy)]
pub(super) struct TreeLink<'a> {
    pub(super) name: &'a [u8],
    pub(super) id: Oid,
    /// `Commit` stands for a submodule, whose object is in another repository.
    pub(super) kind: ObjectKind,
    /// The whole entry.
    bytes: &'a [u8],
}

impl TreeLink<'_> {
    /// Compares entries in git's order, which sorts a directory as if its name ended in a slash.
    pub(super) fn order(&self, other: &TreeLink<'_>) -> Ordering {
        tree_order(
            self.name,
            self.kind.is_tree(),
            other.name,
            other.kind.is_tree(),
        )
    }
}

/// Looks up the entries of one tree in another, in a single pass over both.
pub(super) struct TreeCursor<'a>(pub(super) &'a [u8]);

impl<'a> TreeCursor<'a> {
    /// Returns the id and the kind at the place of `wanted`, which must come after the earlier ones.
    /// Misses entries of a tree that is malformed or out of order.
    pub(super) fn seek(&mut self, wanted: &TreeLink<'_>) -> Option<(Oid, ObjectKind)> {
        loop {
            if let Some(rest) = self.0.strip_prefix(wanted.bytes) {
                self.0 = rest;
                return Some((wanted.id, wanted.kind));
            }
            let mut rest: &'a [u8] = self.0;
            let entry = take_entry(&mut rest)?;
            let order = entry.order(wanted);
            if order.is_gt() {
                return None;
            }
            self.0 = rest;
            if order.is_eq() {
                return Some((entry.id, entry.kind));
            }
        }
    }
}

fn unreadable(id: &Oid, expected: &'static str) -> ObjectError {
    ObjectError::malformed(id, expected, "the object does not parse")
}

fn id_after(line: Option<&[u8]>, key: &[u8]) -> Option<Oid> {
    Oid::from_hex(line?.strip_prefix(key)?).ok()
}

pub(super) fn parse_commit(id: &Oid, data: &[u8]) -> Result<CommitLinks, ObjectError> {
    let bad = || unreadable(id, "a commit");
    let mut lines = data.split(|b| *b == b'\n').peekable();
    let tree = id_after(lines.next(), b"tree ").ok_or_else(bad)?;
    let mut parents = Vec::new();
    while let Some(line) = lines.next_if(|line| line.starts_with(b"parent ")) {
        parents.push(id_after(Some(line), b"parent ").ok_or_else(bad)?);
    }
    let mut expect_line = |key: &[u8]| lines.next_if(|line| line.starts_with(key)).ok_or_else(bad);
    expect_line(b"author ")?;
    let committer = expect_line(b"committer ")?;
    let seconds = committer.rsplit(|b| *b == b' ').nth(1);
    let time = seconds.and_then(|text| std::str::from_utf8(text).ok()?.parse().ok());
    Ok(CommitLinks {
        tree,
        parents,
        time: time.unwrap_or(0),
        is_shallow: false,
    })
}

/// Returns the id and the kind of the tagged object.
pub(super) fn parse_tag(id: &Oid, data: &[u8]) -> Result<(Oid, ObjectKind), ObjectError> {
    let mut lines = data.split(|b| *b == b'\n');
    let target = id_after(lines.next(), b"object ");
    let kind = lines.next().and_then(|line| line.strip_prefix(b"type "));
    let kind = kind.and_then(|name| ObjectKind::from_bytes(name).ok());
    target.zip(kind).ok_or_else(|| unreadable(id, "a tag"))
}

/// Returns the entries of a tree. An error is the last item.
pub(super) fn parse_tree<'a>(
    id: &Oid,
    mut data: &'a [u8],
) -> impl Iterator<Item = Result<TreeLink<'a>, ObjectError>> {
    std::iter::from_fn(move || {
        if data.is_empty() {
            return None;
        }
        Some(take_entry(&mut data).ok_or_else(|| {
            data = &[];
            unreadable(id, "a tree")
        }))
    })
}

#[inline]
fn take_entry<'a>(data: &mut &'a [u8]) -> Option<TreeLink<'a>> {
    let (mode, rest) = split_mode(data)?;
    let (name, rest) = rest.split_at(rest.iter().position(|b| *b == 0)?);
    let (id, rest) = rest.get(1..)?.split_first_chunk::<20>()?;
    let bytes = &data[..data.len() - rest.len()];
    *data = rest;
    let kind = match mode {
        0o040_000 => ObjectKind::Tree,
        0o160_000 => ObjectKind::Commit,
        _ => ObjectKind::Blob,
    };
    let id = Oid::from(*id);
    Some(TreeLink {
        name,
        id,
        kind,
        bytes,
    })
}

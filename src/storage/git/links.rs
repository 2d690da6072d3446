//! Reads the ids that commits, tags and trees refer to.
//!
//! Invariant: every object that git accepts in a push parses here. Replication walks all pushed
//! history, so the parsers skip what a walk does not need: identities, other headers, messages.

use super::objects::{ObjectError, ObjectKind, canonical_mode};
use crate::base::id::Oid;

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
pub(super) struct TreeLink<'a> {
    pub(super) name: &'a [u8],
    pub(super) id: Oid,
    /// `Commit` stands for a submodule, whose object is in another repository.
    pub(super) kind: ObjectKind,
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

pub(super) fn parse_tree<'a>(
    id: &Oid,
    mut data: &'a [u8],
) -> Result<Vec<TreeLink<'a>>, ObjectError> {
    let mut entries = Vec::new();
    while !data.is_empty() {
        entries.push(take_entry(&mut data).ok_or_else(|| unreadable(id, "a tree"))?);
    }
    Ok(entries)
}

fn take_entry<'a>(data: &mut &'a [u8]) -> Option<TreeLink<'a>> {
    let (mode, rest) = data.split_at(data.iter().position(|b| *b == b' ')?);
    let (name, rest) = rest.split_at(rest.iter().position(|b| *b == 0)?);
    let (id, rest) = rest.get(1..)?.split_at_checked(20)?;
    *data = rest;
    let kind = match canonical_mode(mode)? {
        0o040_000 => ObjectKind::Tree,
        0o160_000 => ObjectKind::Commit,
        _ => ObjectKind::Blob,
    };
    Some(TreeLink {
        name: name.get(1..)?,
        id: Oid::try_from(id).ok()?,
        kind,
    })
}

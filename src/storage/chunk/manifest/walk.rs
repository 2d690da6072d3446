//! Manifest traversal: seeking, full reads and diffs.
//!
//! Invariant: a traversal never skips an unreadable entry, so a failed step can be retried. Memory:
//! a cursor holds a node per level, and a diff holds the ids of the differing leaves. Starts no
//! threads.

use std::collections::HashSet;
use std::vec;

use super::{
    InvalidManifest, ManifestChild, ManifestEntries, ManifestHead, ManifestNodeLoader,
    ManifestNodePosition, ManifestReadError, kind,
};
use crate::base::id::Oid;
use crate::storage::chunk::{ChunkRef, ChunkedFile};

/// A chunk with a position in a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PositionedChunk {
    /// Index among the file's chunks.
    pub index: u32,
    /// File offset of the first byte.
    pub at: u64,
    /// The chunk id and length.
    pub chunk: ChunkRef,
}

impl PositionedChunk {
    /// Returns the file offset just past the chunk.
    #[must_use]
    pub fn end(&self) -> u64 {
        self.at + u64::from(self.chunk.len)
    }
}

/// A manifest node with the index and file offset of the node's first chunk.
#[derive(Debug, Clone, Copy)]
struct PositionedManifestNode {
    child: ManifestChild,
    index: u32,
    at: u64,
    position: ManifestNodePosition,
}

fn open_top<E>(
    head: &ManifestHead,
    get: &mut ManifestNodeLoader<E>,
) -> Result<ManifestEntries, ManifestReadError<E>> {
    let bytes = get(&head.top, kind(head.level)).map_err(ManifestReadError::Get)?;
    let bad = |e| ManifestReadError::Bad(head.top, e);
    let entries =
        ManifestEntries::decode(head.level, &bytes, ManifestNodePosition::Top).map_err(bad)?;
    let (sum, _) = entries.sums();
    if sum != head.len {
        return Err(bad(InvalidManifest::Sum(sum, head.len)));
    }
    Ok(entries)
}

fn open<E>(
    s: &PositionedManifestNode,
    level: u8,
    get: &mut ManifestNodeLoader<E>,
) -> Result<ManifestEntries, ManifestReadError<E>> {
    let c = &s.child;
    let bytes = get(&c.id, kind(level)).map_err(ManifestReadError::Get)?;
    let bad = |e| ManifestReadError::Bad(c.id, e);
    let entries = ManifestEntries::decode(level, &bytes, s.position).map_err(bad)?;
    let (sum, chunks) = entries.sums();
    if sum != c.bytes {
        return Err(bad(InvalidManifest::Sum(sum, c.bytes)));
    }
    if chunks != u64::from(c.chunks) {
        return Err(bad(InvalidManifest::Count(chunks, c.chunks.into())));
    }
    Ok(entries)
}

/// A loaded node and the iteration state within the node.
#[derive(Debug)]
struct ManifestFrame {
    level: u8,
    position: ManifestNodePosition,
    entries: ManifestEntries,
    next: usize,
    index: u32,
    at: u64,
    first: u32,
    begin: u64,
    end: u64,
}

enum ManifestStep {
    Chunk(PositionedChunk),
    Node(PositionedManifestNode),
    End,
}

impl ManifestFrame {
    fn new(level: u8, entries: ManifestEntries, node: Option<&PositionedManifestNode>) -> Self {
        let (first, begin, position) = node.map_or((0, 0, ManifestNodePosition::Top), |s| {
            (s.index, s.at, s.position)
        });
        Self {
            level,
            position,
            next: 0,
            index: first,
            at: begin,
            first,
            begin,
            end: begin + entries.sums().0,
            entries,
        }
    }

    fn next(&self) -> ManifestStep {
        let (index, at) = (self.index, self.at);
        match &self.entries {
            ManifestEntries::Chunks(chunks) => {
                chunks.get(self.next).map_or(ManifestStep::End, |p| {
                    let chunk = *p;
                    ManifestStep::Chunk(PositionedChunk { index, at, chunk })
                })
            }
            ManifestEntries::Children(children) => {
                children.get(self.next).map_or(ManifestStep::End, |c| {
                    let is_last = self.position != ManifestNodePosition::Inner
                        && self.next + 1 == children.len();
                    let position = if is_last {
                        ManifestNodePosition::Last
                    } else {
                        ManifestNodePosition::Inner
                    };
                    ManifestStep::Node(PositionedManifestNode {
                        child: *c,
                        index,
                        at,
                        position,
                    })
                })
            }
        }
    }

    fn skip(&mut self) {
        let (bytes, chunks) = match &self.entries {
            ManifestEntries::Chunks(p) => p.get(self.next).map_or((0, 0), |p| (p.len.into(), 1)),
            ManifestEntries::Children(c) => {
                c.get(self.next).map_or((0, 0), |c| (c.bytes, c.chunks))
            }
        };
        self.at += bytes;
        self.index += chunks;
        self.next += 1;
    }

    /// Moves to the entry containing `offset`, clamped to the start or end of the node.
    fn seek(&mut self, offset: u64) {
        (self.next, self.index, self.at) = (0, self.first, self.begin);
        loop {
            let end = match self.next() {
                ManifestStep::Chunk(p) => p.end(),
                ManifestStep::Node(s) => s.at + s.child.bytes,
                ManifestStep::End => return,
            };
            if offset < end {
                return;
            }
            self.skip();
        }
    }
}

/// A seekable cursor over the chunks of a manifest. Keeps the current path loaded, so sequential
/// and nearby reads rarely load a node.
#[derive(Debug)]
pub struct ManifestCursor {
    head: ManifestHead,
    want: u64,
    stack: Vec<ManifestFrame>,
}

impl ManifestCursor {
    /// Creates a cursor at the chunk containing `offset`. Nodes are loaded lazily.
    #[must_use]
    pub fn new(head: &ManifestHead, offset: u64) -> Self {
        Self {
            head: *head,
            want: offset,
            stack: Vec::new(),
        }
    }

    /// Moves forward or backward to the chunk containing `offset`.
    pub fn seek(&mut self, offset: u64) {
        self.want = offset;
        let is_outside = |f: &ManifestFrame| {
            f.position != ManifestNodePosition::Top && !(f.begin..f.end).contains(&offset)
        };
        while self.stack.last().is_some_and(is_outside) {
            self.stack.pop();
        }
        if let Some(f) = self.stack.last_mut() {
            f.seek(offset);
        }
    }

    /// Returns the next chunk, or `None` at the end. Loads at most a root-to-leaf path.
    ///
    /// # Errors
    /// Fails without advancing if a node is missing or invalid.
    pub fn next<E>(
        &mut self,
        get: &mut ManifestNodeLoader<E>,
    ) -> Result<Option<PositionedChunk>, ManifestReadError<E>> {
        if self.stack.is_empty() {
            let entries = open_top(&self.head, get)?;
            self.push(ManifestFrame::new(self.head.level, entries, None));
        }
        loop {
            let Some(f) = self.stack.last_mut() else {
                return Ok(None);
            };
            match f.next() {
                ManifestStep::Chunk(place) => {
                    f.skip();
                    return Ok(Some(place));
                }
                ManifestStep::Node(node) => {
                    let level = f.level - 1;
                    let entries = open(&node, level, get)?;
                    self.push(ManifestFrame::new(level, entries, Some(&node)));
                }
                ManifestStep::End if f.position == ManifestNodePosition::Top => return Ok(None),
                ManifestStep::End => {
                    self.stack.pop();
                    if let Some(above) = self.stack.last_mut() {
                        above.skip();
                    }
                }
            }
        }
    }

    fn push(&mut self, mut f: ManifestFrame) {
        f.seek(self.want);
        self.stack.push(f);
    }
}

/// Reads a whole manifest. Check the length of an untrusted head first: the result takes up to 36
/// bytes per 64 KiB of declared length.
///
/// # Errors
/// Fails if a node is missing or invalid.
pub fn read<E>(
    head: &ManifestHead,
    get: &mut ManifestNodeLoader<E>,
) -> Result<ChunkedFile, ManifestReadError<E>> {
    let mut cursor = ManifestCursor::new(head, 0);
    let mut chunks = Vec::new();
    while let Some(place) = cursor.next(get)? {
        chunks.push(place.chunk);
    }
    Ok(ChunkedFile {
        len: head.len,
        sha256: head.sha256,
        chunks,
    })
}

/// Returns the chunk containing `offset`, or `None` past the end. Loads a root-to-leaf path.
///
/// # Errors
/// Fails if a node on the path is missing or invalid.
pub fn chunk_at<E>(
    head: &ManifestHead,
    offset: u64,
    get: &mut ManifestNodeLoader<E>,
) -> Result<Option<PositionedChunk>, ManifestReadError<E>> {
    if offset >= head.len {
        return Ok(None);
    }
    ManifestCursor::new(head, offset).next(get)
}

/// Iterates over the chunks in file order, holding a node per level. Ends after the first error.
pub fn iter_chunks<'a, E: 'a>(
    head: &ManifestHead,
    get: &'a mut ManifestNodeLoader<'a, E>,
) -> impl Iterator<Item = Result<PositionedChunk, ManifestReadError<E>>> + use<'a, E> {
    let mut cursor = Some(ManifestCursor::new(head, 0));
    std::iter::from_fn(move || {
        let next = cursor.as_mut()?.next(get).transpose();
        if !matches!(next, Some(Ok(_))) {
            cursor = None;
        }
        next
    })
}

/// Yields, in file order, the chunks of the leaves found only in the new manifest.
#[derive(Debug)]
pub struct ManifestDiff {
    leaves: vec::IntoIter<PositionedManifestNode>,
    open: Option<ManifestFrame>,
    bytes: u64,
}

impl ManifestDiff {
    /// Returns the total size of the diff's chunks, including chunks already yielded.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns the next chunk.
    ///
    /// # Errors
    /// Fails without advancing if a node is missing or invalid.
    pub fn next<E>(
        &mut self,
        get: &mut ManifestNodeLoader<E>,
    ) -> Result<Option<PositionedChunk>, ManifestReadError<E>> {
        loop {
            if let Some(f) = &mut self.open
                && let ManifestStep::Chunk(place) = f.next()
            {
                f.skip();
                return Ok(Some(place));
            }
            let Some(node) = self.leaves.as_slice().first() else {
                return Ok(None);
            };
            self.open = Some(ManifestFrame::new(0, open(node, 0, get)?, Some(node)));
            self.leaves.next();
        }
    }
}

/// Loads the given nodes and returns the children.
fn load_children<E>(
    nodes: &[PositionedManifestNode],
    level: u8,
    get: &mut ManifestNodeLoader<E>,
) -> Result<Vec<PositionedManifestNode>, ManifestReadError<E>> {
    let mut out = Vec::new();
    for s in nodes {
        push_children(
            ManifestFrame::new(level, open(s, level, get)?, Some(s)),
            &mut out,
        );
    }
    Ok(out)
}

fn push_children(mut f: ManifestFrame, out: &mut Vec<PositionedManifestNode>) {
    while let ManifestStep::Node(s) = f.next() {
        out.push(s);
        f.skip();
    }
}

/// Finds the chunks of `new` possibly absent from `old`.
///
/// Loads only differing inner nodes and no leaves. The result may include moved chunks and
/// neighbours of changed chunks, but never omits a new chunk.
///
/// # Errors
/// Fails if a differing node is missing or invalid.
pub fn diff<E>(
    old: &ManifestHead,
    new: &ManifestHead,
    get: &mut ManifestNodeLoader<E>,
) -> Result<ManifestDiff, ManifestReadError<E>> {
    let (mut new_nodes, mut old_nodes) = (Vec::new(), Vec::new());
    if (old.top, old.level) != (new.top, new.level) {
        for (head, nodes) in [(new, &mut new_nodes), (old, &mut old_nodes)] {
            push_children(
                ManifestFrame::new(head.level, open_top(head, get)?, None),
                nodes,
            );
        }
    }
    // Descend in the taller tree until the levels match, then drop shared nodes level by level.
    let (mut new_level, mut old_level) = (new.level - 1, old.level - 1);
    loop {
        if new_level == old_level {
            let ids = |s: &[PositionedManifestNode]| {
                s.iter().map(|s| s.child.id).collect::<HashSet<Oid>>()
            };
            let (has, wanted) = (ids(&old_nodes), ids(&new_nodes));
            new_nodes.retain(|s| !has.contains(&s.child.id));
            old_nodes.retain(|s| !wanted.contains(&s.child.id));
            if new_level == 0 {
                break;
            }
        }
        let (new_is, old_is) = (new_level, old_level);
        if new_is >= old_is {
            new_nodes = load_children(&new_nodes, new_level, get)?;
            new_level -= 1;
        }
        if old_is >= new_is {
            old_nodes = load_children(&old_nodes, old_level, get)?;
            old_level -= 1;
        }
    }
    let bytes = new_nodes.iter().map(|s| s.child.bytes).sum();
    Ok(ManifestDiff {
        leaves: new_nodes.into_iter(),
        open: None,
        bytes,
    })
}

//! Manifest traversal: seeking, full reads and diffs.
//!
//! Invariant: a traversal never skips an unreadable entry, so a failed step can be retried. Memory:
//! a cursor holds a node per level, and a diff holds the ids of the differing leaves. Starts no
//! threads.

use std::collections::HashSet;
use std::vec;

use cellfs_base::id::Oid;

use super::{
    InvalidManifest, ManifestChild, ManifestEntries, ManifestHead, ManifestNodeLoader,
    ManifestNodePosition, ManifestReadError, ManifestSums, kind,
};
use crate::chunk::{ChunkRef, ChunkedFile};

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
    level: u8,
    position: ManifestNodePosition,
}

impl PositionedManifestNode {
    /// The head does not state the number of chunks, so the top tree has the count 0.
    fn top(head: &ManifestHead) -> Self {
        let id = head.top;
        let bytes = head.len;
        let chunks = 0;
        Self {
            child: ManifestChild { id, bytes, chunks },
            index: 0,
            at: 0,
            level: head.level,
            position: ManifestNodePosition::Top,
        }
    }

    fn is_top(&self) -> bool {
        self.position == ManifestNodePosition::Top
    }

    fn end(&self) -> u64 {
        self.at + self.child.bytes
    }

    /// Loads the node, and checks its totals against the parent's entry.
    fn open<E>(
        self,
        get: &mut ManifestNodeLoader<E>,
    ) -> Result<ManifestFrame, ManifestReadError<E>> {
        let child = self.child;
        let bytes = get(&child.id, kind(self.level)).map_err(ManifestReadError::Get)?;
        let bad = |e| ManifestReadError::Bad(child.id, e);
        let entries = ManifestEntries::decode(self.level, &bytes, self.position).map_err(bad)?;
        let ManifestSums { bytes: sum, chunks } = entries.sums();
        if sum != child.bytes {
            return Err(bad(InvalidManifest::Sum(sum, child.bytes)));
        }
        if !self.is_top() && chunks != u64::from(child.chunks) {
            return Err(bad(InvalidManifest::Count(chunks, child.chunks.into())));
        }
        Ok(ManifestFrame {
            node: self,
            entries,
            next: 0,
            index: self.index,
            at: self.at,
        })
    }
}

/// A loaded node and the iteration state within the node.
#[derive(Debug)]
struct ManifestFrame {
    node: PositionedManifestNode,
    entries: ManifestEntries,
    /// The number of the next entry, and the index and file offset of that entry's first chunk.
    next: usize,
    index: u32,
    at: u64,
}

enum ManifestStep {
    Chunk(PositionedChunk),
    Node(PositionedManifestNode),
}

impl ManifestFrame {
    /// Returns the next entry, or `None` at the end of the node.
    fn peek(&self) -> Option<ManifestStep> {
        let index = self.index;
        let at = self.at;
        let children = match &self.entries {
            ManifestEntries::Children(children) => children,
            ManifestEntries::Chunks(chunks) => {
                let chunk = *chunks.get(self.next)?;
                return Some(ManifestStep::Chunk(PositionedChunk { index, at, chunk }));
            }
        };
        let is_last =
            self.node.position != ManifestNodePosition::Inner && self.next + 1 == children.len();
        Some(ManifestStep::Node(PositionedManifestNode {
            child: *children.get(self.next)?,
            index,
            at,
            level: self.node.level - 1,
            position: if is_last {
                ManifestNodePosition::Last
            } else {
                ManifestNodePosition::Inner
            },
        }))
    }

    /// Returns the bytes and the chunks below the next entry.
    fn next_totals(&self) -> Option<(u64, u32)> {
        match &self.entries {
            ManifestEntries::Chunks(all) => all.get(self.next).map(|chunk| (chunk.len.into(), 1)),
            ManifestEntries::Children(all) => {
                all.get(self.next).map(|part| (part.bytes, part.chunks))
            }
        }
    }

    fn skip(&mut self) {
        let (bytes, chunks) = self.next_totals().unwrap_or_default();
        self.at += bytes;
        self.index += chunks;
        self.next += 1;
    }

    /// Moves to the entry containing `offset`, clamped to the start or end of the node.
    fn seek(&mut self, offset: u64) {
        self.next = 0;
        self.index = self.node.index;
        self.at = self.node.at;
        while self
            .next_totals()
            .is_some_and(|(bytes, _)| self.at + bytes <= offset)
        {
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
        let is_outside =
            |f: &ManifestFrame| !f.node.is_top() && !(f.node.at..f.node.end()).contains(&offset);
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
            self.push(PositionedManifestNode::top(&self.head).open(get)?);
        }
        while let Some(frame) = self.stack.last_mut() {
            match frame.peek() {
                Some(ManifestStep::Chunk(place)) => {
                    frame.skip();
                    return Ok(Some(place));
                }
                Some(ManifestStep::Node(node)) => self.push(node.open(get)?),
                None if frame.node.is_top() => break,
                None => {
                    self.stack.pop();
                    if let Some(above) = self.stack.last_mut() {
                        above.skip();
                    }
                }
            }
        }
        Ok(None)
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
}

impl ManifestDiff {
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
                && let Some(ManifestStep::Chunk(place)) = f.peek()
            {
                f.skip();
                return Ok(Some(place));
            }
            let Some(node) = self.leaves.as_slice().first() else {
                return Ok(None);
            };
            self.open = Some(node.open(get)?);
            self.leaves.next();
        }
    }
}

/// Loads the given nodes and returns the children.
fn load_children<E>(
    nodes: &[PositionedManifestNode],
    get: &mut ManifestNodeLoader<E>,
) -> Result<Vec<PositionedManifestNode>, ManifestReadError<E>> {
    let mut out = Vec::new();
    for node in nodes {
        let mut frame = node.open(get)?;
        while let Some(ManifestStep::Node(child)) = frame.peek() {
            out.push(child);
            frame.skip();
        }
    }
    Ok(out)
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
    let mut new_nodes = Vec::new();
    let mut old_nodes = Vec::new();
    if (old.top, old.level) != (new.top, new.level) {
        new_nodes = load_children(&[PositionedManifestNode::top(new)], get)?;
        old_nodes = load_children(&[PositionedManifestNode::top(old)], get)?;
    }

    // Descend in the taller tree until the levels match, then drop shared nodes level by level.
    let mut new_level = new.level - 1;
    let mut old_level = old.level - 1;
    loop {
        if new_level == old_level {
            let ids = |s: &[PositionedManifestNode]| {
                s.iter().map(|s| s.child.id).collect::<HashSet<Oid>>()
            };
            let has = ids(&old_nodes);
            let wanted = ids(&new_nodes);
            new_nodes.retain(|s| !has.contains(&s.child.id));
            old_nodes.retain(|s| !wanted.contains(&s.child.id));
            if new_level == 0 {
                break;
            }
        }
        let new_is = new_level;
        let old_is = old_level;
        if new_is >= old_is {
            new_nodes = load_children(&new_nodes, get)?;
            new_level -= 1;
        }
        if old_is >= new_is {
            old_nodes = load_children(&old_nodes, get)?;
            old_level -= 1;
        }
    }
    Ok(ManifestDiff {
        leaves: new_nodes.into_iter(),
        open: None,
    })
}

//! Manifest traversal: seeking, full reads and diffs.
//!
//! Invariant: a traversal never skips an unreadable entry, so a failed step can be retried. Memory:
//! a cursor holds a node per level, and a diff holds the ids of the differing leaves. Starts no
//! threads.

use std::collections::HashSet;
use std::vec;

use super::{BadManifest, Child, Entries, Get, Head, ReadError, Side, kind};
use crate::base::id::Oid;
use crate::chunk::{Piece, Survey};

/// A chunk with a position in a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Place {
    /// Index among the file's chunks.
    pub index: u32,
    /// File offset of the first byte.
    pub at: u64,
    /// The chunk id and length.
    pub piece: Piece,
}

impl Place {
    /// Returns the file offset just past the chunk.
    #[must_use]
    pub fn end(&self) -> u64 {
        self.at + u64::from(self.piece.len)
    }
}

/// A manifest node with the index and file offset of the node's first chunk.
#[derive(Debug, Clone, Copy)]
struct Spot {
    child: Child,
    index: u32,
    at: u64,
    side: Side,
}

fn open_top<E>(head: &Head, get: &mut Get<E>) -> Result<Entries, ReadError<E>> {
    let bytes = get(&head.top, kind(head.level)).map_err(ReadError::Get)?;
    let bad = |e| ReadError::Bad(head.top, e);
    let entries = Entries::decode(head.level, &bytes, Side::Top).map_err(bad)?;
    let (sum, _) = entries.sums();
    if sum != head.len {
        return Err(bad(BadManifest::Sum(sum, head.len)));
    }
    Ok(entries)
}

fn open<E>(s: &Spot, level: u8, get: &mut Get<E>) -> Result<Entries, ReadError<E>> {
    let c = &s.child;
    let bytes = get(&c.id, kind(level)).map_err(ReadError::Get)?;
    let bad = |e| ReadError::Bad(c.id, e);
    let entries = Entries::decode(level, &bytes, s.side).map_err(bad)?;
    let (sum, pieces) = entries.sums();
    if sum != c.bytes {
        return Err(bad(BadManifest::Sum(sum, c.bytes)));
    }
    if pieces != u64::from(c.pieces) {
        return Err(bad(BadManifest::Count(pieces, c.pieces.into())));
    }
    Ok(entries)
}

/// A loaded node and the iteration state within the node.
#[derive(Debug)]
struct Frame {
    level: u8,
    side: Side,
    entries: Entries,
    next: usize,
    index: u32,
    at: u64,
    first: u32,
    begin: u64,
    end: u64,
}

enum Next {
    Piece(Place),
    Node(Spot),
    End,
}

impl Frame {
    fn new(level: u8, entries: Entries, spot: Option<&Spot>) -> Self {
        let (first, begin, side) = spot.map_or((0, 0, Side::Top), |s| (s.index, s.at, s.side));
        Self {
            level,
            side,
            next: 0,
            index: first,
            at: begin,
            first,
            begin,
            end: begin + entries.sums().0,
            entries,
        }
    }

    fn next(&self) -> Next {
        let (index, at) = (self.index, self.at);
        match &self.entries {
            Entries::Pieces(pieces) => pieces.get(self.next).map_or(Next::End, |p| {
                let piece = *p;
                Next::Piece(Place { index, at, piece })
            }),
            Entries::Children(children) => children.get(self.next).map_or(Next::End, |c| {
                let is_last = self.side != Side::Inner && self.next + 1 == children.len();
                let side = if is_last { Side::Last } else { Side::Inner };
                Next::Node(Spot {
                    child: *c,
                    index,
                    at,
                    side,
                })
            }),
        }
    }

    fn skip(&mut self) {
        let (bytes, pieces) = match &self.entries {
            Entries::Pieces(p) => p.get(self.next).map_or((0, 0), |p| (p.len.into(), 1)),
            Entries::Children(c) => c.get(self.next).map_or((0, 0), |c| (c.bytes, c.pieces)),
        };
        self.at += bytes;
        self.index += pieces;
        self.next += 1;
    }

    /// Moves to the entry containing `offset`, clamped to the start or end of the node.
    fn seek(&mut self, offset: u64) {
        (self.next, self.index, self.at) = (0, self.first, self.begin);
        loop {
            let end = match self.next() {
                Next::Piece(p) => p.end(),
                Next::Node(s) => s.at + s.child.bytes,
                Next::End => return,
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
pub struct Cursor {
    head: Head,
    want: u64,
    stack: Vec<Frame>,
}

impl Cursor {
    /// Creates a cursor at the chunk containing `offset`. Nodes are loaded lazily.
    #[must_use]
    pub fn new(head: &Head, offset: u64) -> Self {
        Self {
            head: *head,
            want: offset,
            stack: Vec::new(),
        }
    }

    /// Moves forward or backward to the chunk containing `offset`.
    pub fn seek(&mut self, offset: u64) {
        self.want = offset;
        let is_outside = |f: &Frame| f.side != Side::Top && !(f.begin..f.end).contains(&offset);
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
    pub fn next<E>(&mut self, get: &mut Get<E>) -> Result<Option<Place>, ReadError<E>> {
        if self.stack.is_empty() {
            let entries = open_top(&self.head, get)?;
            self.push(Frame::new(self.head.level, entries, None));
        }
        loop {
            let Some(f) = self.stack.last_mut() else {
                return Ok(None);
            };
            match f.next() {
                Next::Piece(place) => {
                    f.skip();
                    return Ok(Some(place));
                }
                Next::Node(spot) => {
                    let level = f.level - 1;
                    let entries = open(&spot, level, get)?;
                    self.push(Frame::new(level, entries, Some(&spot)));
                }
                Next::End if f.side == Side::Top => return Ok(None),
                Next::End => {
                    self.stack.pop();
                    if let Some(above) = self.stack.last_mut() {
                        above.skip();
                    }
                }
            }
        }
    }

    fn push(&mut self, mut f: Frame) {
        f.seek(self.want);
        self.stack.push(f);
    }
}

/// Reads a whole manifest. Check the length of an untrusted head first: the result takes up to 36
/// bytes per 64 KiB of declared length.
///
/// # Errors
/// Fails if a node is missing or invalid.
pub fn read<E>(head: &Head, get: &mut Get<E>) -> Result<Survey, ReadError<E>> {
    let mut cursor = Cursor::new(head, 0);
    let mut pieces = Vec::new();
    while let Some(place) = cursor.next(get)? {
        pieces.push(place.piece);
    }
    Ok(Survey {
        len: head.len,
        sha256: head.sha256,
        pieces,
    })
}

/// Returns the chunk containing `offset`, or `None` past the end. Loads a root-to-leaf path.
///
/// # Errors
/// Fails if a node on the path is missing or invalid.
pub fn piece_at<E>(
    head: &Head,
    offset: u64,
    get: &mut Get<E>,
) -> Result<Option<Place>, ReadError<E>> {
    if offset >= head.len {
        return Ok(None);
    }
    Cursor::new(head, offset).next(get)
}

/// Iterates over the chunks in file order, holding a node per level. Ends after the first error.
pub fn pieces<'a, E: 'a>(
    head: &Head,
    get: &'a mut Get<'a, E>,
) -> impl Iterator<Item = Result<Place, ReadError<E>>> + use<'a, E> {
    let mut cursor = Some(Cursor::new(head, 0));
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
pub struct Diff {
    leaves: vec::IntoIter<Spot>,
    open: Option<Frame>,
    bytes: u64,
}

impl Diff {
    /// Returns the total size of the diff's chunks, including chunks already yielded.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns the next chunk.
    ///
    /// # Errors
    /// Fails without advancing if a node is missing or invalid.
    pub fn next<E>(&mut self, get: &mut Get<E>) -> Result<Option<Place>, ReadError<E>> {
        loop {
            if let Some(f) = &mut self.open
                && let Next::Piece(place) = f.next()
            {
                f.skip();
                return Ok(Some(place));
            }
            let Some(spot) = self.leaves.as_slice().first() else {
                return Ok(None);
            };
            self.open = Some(Frame::new(0, open(spot, 0, get)?, Some(spot)));
            self.leaves.next();
        }
    }
}

/// Loads the given nodes and returns the children.
fn below<E>(spots: &[Spot], level: u8, get: &mut Get<E>) -> Result<Vec<Spot>, ReadError<E>> {
    let mut out = Vec::new();
    for s in spots {
        list(Frame::new(level, open(s, level, get)?, Some(s)), &mut out);
    }
    Ok(out)
}

fn list(mut f: Frame, out: &mut Vec<Spot>) {
    while let Next::Node(s) = f.next() {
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
pub fn diff<E>(old: &Head, new: &Head, get: &mut Get<E>) -> Result<Diff, ReadError<E>> {
    let (mut new_spots, mut old_spots) = (Vec::new(), Vec::new());
    if (old.top, old.level) != (new.top, new.level) {
        for (head, spots) in [(new, &mut new_spots), (old, &mut old_spots)] {
            list(Frame::new(head.level, open_top(head, get)?, None), spots);
        }
    }
    // Descend in the taller tree until the levels match, then drop shared nodes level by level.
    let (mut new_level, mut old_level) = (new.level - 1, old.level - 1);
    loop {
        if new_level == old_level {
            let ids = |s: &[Spot]| s.iter().map(|s| s.child.id).collect::<HashSet<Oid>>();
            let (has, wanted) = (ids(&old_spots), ids(&new_spots));
            new_spots.retain(|s| !has.contains(&s.child.id));
            old_spots.retain(|s| !wanted.contains(&s.child.id));
            if new_level == 0 {
                break;
            }
        }
        let (new_is, old_is) = (new_level, old_level);
        if new_is >= old_is {
            new_spots = below(&new_spots, new_level, get)?;
            new_level -= 1;
        }
        if old_is >= new_is {
            old_spots = below(&old_spots, old_level, get)?;
            old_level -= 1;
        }
    }
    let bytes = new_spots.iter().map(|s| s.child.bytes).sum();
    Ok(Diff {
        leaves: new_spots.into_iter(),
        open: None,
        bytes,
    })
}

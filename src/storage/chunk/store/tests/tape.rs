//! Records the chunk store's disk operations on the current thread, and makes a chosen one fail.

use std::cell::RefCell;
use std::io;
use std::path::PathBuf;

#[derive(Debug, Clone)]
pub(crate) enum ChunkDiskOp {
    Create(PathBuf),
    Write(PathBuf, u64, Vec<u8>),
    Length(PathBuf, u64),
    Sync(PathBuf),
    SyncDir(PathBuf),
    Rename(PathBuf, PathBuf),
    Remove(PathBuf),
}

#[derive(Default)]
struct DiskOpTape {
    ops: Vec<ChunkDiskOp>,
    keep: bool,
    /// Number of operations before the injected failure, and the error kind.
    fails: Option<(usize, io::ErrorKind)>,
}

thread_local! {
    static TAPE: RefCell<DiskOpTape> = RefCell::default();
}

pub(crate) fn note(op: ChunkDiskOp) -> io::Result<()> {
    TAPE.with_borrow_mut(|t| {
        if let Some((n, kind)) = &mut t.fails {
            if *n == 0 {
                let kind = *kind;
                t.fails = None;
                return Err(kind.into());
            }
            *n -= 1;
        }
        if t.keep {
            t.ops.push(op);
        }
        Ok(())
    })
}

/// Starts recording the current thread's operations.
pub(crate) fn record() {
    TAPE.with_borrow_mut(|t| t.keep = true);
}

/// Returns the number of recorded operations.
pub(crate) fn len() -> usize {
    TAPE.with_borrow(|t| t.ops.len())
}

/// Stops recording and returns the operations.
pub(crate) fn stop() -> Vec<ChunkDiskOp> {
    TAPE.take().ops
}

/// Makes the `n`th operation from now fail. Returns whether an earlier injected failure was
/// still pending.
pub(crate) fn fail(n: Option<(usize, io::ErrorKind)>) -> bool {
    TAPE.with_borrow_mut(|t| std::mem::replace(&mut t.fails, n))
        .is_some()
}

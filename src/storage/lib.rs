//! What a volume keeps on disk: [`git`] objects and the [`chunk`]s of large files.

pub mod chunk;
pub mod git;

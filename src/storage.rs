//! What a volume keeps on disk: [`git`] objects, the [`chunk`]s of large files, and the [`journal`]
//! of writes that await a commit.

pub mod chunk;
pub mod git;
pub mod journal;

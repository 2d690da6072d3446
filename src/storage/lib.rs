//! What a volume keeps on disk: [`git`] objects and the [`chunk`]s of large files.
//! Both use [`splice`] for deltas.

pub mod chunk;
pub mod git;
pub mod splice;

//! The rules of earlier releases that stored commits still depend on. No result of this module may ever change.
//!
//! A past state is a join that is computed again, the clones have the ids of exported commits, and a node that was away
//! can still bring old commits. So none of this can become a migration.
//!
//! | Rules | Made by | Module |
//! |---|---|---|
//! | Version 2 of the merge rules | Releases up to 0.2.0 | `merge_v2`, `json`, `alignment` |
//! | Version 3 of the merge rules | Release 0.3.0 | `alignment`; otherwise version 4 without its bounds and checks |
//! | The export | Each release | [`export`] |
//! | Purges without findings | Release 0.1.0 | [`purges`], and `src/removal/purge/frozen.rs` |
//! | Pushes without a marker | The first release | `src/pushes/frozen.rs` |
//!
//! Pure. Threads: any.

pub(crate) mod alignment;
pub mod export;
mod json;
pub(crate) mod merge_v2;
pub mod purges;

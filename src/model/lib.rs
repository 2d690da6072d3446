//! What the stored objects mean: [`record`]s of files, the [`merge`] of concurrent heads with its
//! [`merge_drivers`], and how long a version lives ([`lifetime`]).
//! The rules that only stored commits still need are [`frozen`].
//!
//! No module here starts a thread or talks to another node.

pub mod cut_point;
pub mod evidence;
pub mod frozen;
pub mod lease;
pub mod lifetime;
pub mod merge;
pub mod merge_drivers;
pub mod record;
#[cfg(any(test, feature = "test-kit"))]
pub mod test_kit;

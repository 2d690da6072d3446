//! Finds the stores that two sides have changed, and remembers them until a person settles them.
//!
//! A *store* is a directory, or a file with its logs, that one program needs in a state of its own making. The join
//! merges such files one by one, and nothing here changes that. This module only names the commits in which each
//! side has the store whole. `docs/dev/stores.md` has the design.
//!
//! Invariant: the unsettled stores are a function of the heads. Pure except for reading objects. Threads: any.

pub mod contents;
mod differences;
pub(crate) mod evidence;
pub mod finder;
pub mod formats;
mod meeting;
pub mod note;
mod sides;
pub(crate) mod unsettled_files;

pub use differences::{find_changed_in_use, find_touched};
pub use meeting::StoreMeeting;

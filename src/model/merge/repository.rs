//! Reads the git repositories that people keep in a folder.

pub mod directory;
pub(crate) mod index;
pub mod layout;

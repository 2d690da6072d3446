//! What cellfs knows about the files of other programs, with one module for each.

pub mod saves;
pub mod syncthing;
pub mod trash;

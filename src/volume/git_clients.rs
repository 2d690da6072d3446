//! Serves git clients: publishes the exported history in ref files, and turns pushes into commits.

pub(crate) mod publish;
pub(crate) mod requests;

pub(crate) use cellfs_pushes::{self as push, ref_files};

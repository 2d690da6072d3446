//! Serves git clients: publishes the exported history in ref files, and turns pushes into commits.

pub(crate) mod publish;
pub(crate) mod push;
pub(crate) mod ref_files;
pub(crate) mod requests;

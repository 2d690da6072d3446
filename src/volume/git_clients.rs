//! Serves git clients: publishes the exported history in ref files, and turns pushes into commits.

pub(crate) mod publish;
pub(crate) mod requests;

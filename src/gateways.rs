//! Gateways: access to volumes over HTTP.
//!
//! [`http`] owns the port and restricts access. [`api`] serves files and objects to any HTTP client,
//! [`git`] serves volumes to git clients, and [`lfs`] serves large files to git-lfs. The node
//! supplies the data by implementing traits. Runs on the caller's tokio runtime.

pub mod api;
pub mod git;
pub mod http;
pub mod lfs;

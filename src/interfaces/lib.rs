//! The ways into a node: the folder ([`fuse`]), the TCP port ([`http`]) with the HTTP `api`, the `web`
//! page, [`git`] and [`lfs`], and the `ssh` server.
//!
//! An interface translates between its protocol and the services. It decides nothing itself.

pub mod api;
pub mod fuse;
pub mod git;
pub mod lfs;
pub mod ssh;
pub mod web;

pub use cellfs_interfaces_http as http;

//! The ways into a node: the folder ([`fuse`]), the TCP port ([`http`]) with the HTTP `api`, the `web`
//! page, [`git`] and [`lfs`], the `ssh` server, and the commands ([`cli`], [`export`]).
//!
//! An interface translates between its protocol and the services. It decides nothing itself.

pub(crate) mod api;
pub mod cli;
pub mod export;
pub mod fuse;
pub mod git;
pub mod http;
pub mod lfs;
pub(crate) mod ssh;
pub(crate) mod web;

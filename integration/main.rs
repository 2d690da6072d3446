//! Tests without a kernel mount, and tests of several nodes.

mod bench;
mod big;
mod by_id;
mod cli;
mod cluster;
mod derive;
mod git_gateway;
mod growth;
#[path = "testkit/harness/mod.rs"]
mod harness;
mod http_api;
mod http_gateway;
mod lfs_gateway;
mod lfs_node;
mod local_cell;
mod members;
mod mount;
mod oracle;
mod packaging;
mod power;
mod pushes;
mod removal;
mod sim;
mod tidy;

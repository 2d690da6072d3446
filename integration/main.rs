//! Tests without a kernel mount, and tests of several nodes.

#![expect(
    clippy::unwrap_used,
    reason = "clippy allows it in tests, but knows only the standard attribute"
)]

#[macro_use]
extern crate needs;

mod by_id;
mod cli;
mod cluster;
mod git_gateway;
mod http_api;
mod http_gateway;
mod lfs_gateway;
mod lfs_node;
mod local_cell;
mod members;
mod oracle;
mod packaging;
mod power;
mod pushes;
mod removal;
mod replication_model;
mod shell_scripts;
mod test_runner;
mod tidy;

fn main() -> std::process::ExitCode {
    harness::runner::run_tests(env!("CARGO_BIN_EXE_cellfs"), &[])
}

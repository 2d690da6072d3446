//! Fuzzes the batches of the HTTP API, of git-lfs, and of objects between nodes.

#![no_main]

use cellfs_fuzz::FuzzedParser;
use cellfs_interfaces::{api, lfs, ssh};
use cellfs_network::replicator::stream::fuzzing as stream;
use cellfs_network::transfer::fuzzing as transfer;
use cellfs_storage::git::fuzzing as git;

const PARSERS: &[FuzzedParser] = &[
    FuzzedParser::new(api::fuzzing::check, api::fuzzing::seeds),
    FuzzedParser::new(lfs::fuzzing::check, lfs::fuzzing::seeds),
    FuzzedParser::new(ssh::lfs_fuzzing::check, ssh::lfs_fuzzing::seeds),
    FuzzedParser::new(
        cellfs_mirrors::fuzzing::check,
        cellfs_mirrors::fuzzing::seeds,
    ),
    // The largest object that may be a delta.
    FuzzedParser::new(stream::check_stream, stream::stream_seeds).allow_mib(64),
    // zlib expands a thousandfold.
    FuzzedParser::new(git::check_object_batch, git::object_batch_seeds).allow_mib(16),
    FuzzedParser::new(transfer::check_availability, transfer::availability_seeds),
];

libfuzzer_sys::fuzz_target!(
    init: cellfs_fuzz::write_seeds(PARSERS),
    |input: &[u8]| cellfs_fuzz::run(PARSERS, input)
);

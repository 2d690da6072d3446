//! Fuzzes the deltas of objects, of chunks and of gossiped state.

#![no_main]

use cellfs_fuzz::FuzzedParser;
use cellfs_network::peers::fuzzing::gossip;
use cellfs_network::replicator::stream::fuzzing as stream;
use cellfs_network::transfer::fuzzing as transfer;
use cellfs_storage::git::fuzzing as git;

const PARSERS: &[FuzzedParser] = &[
    // The largest object that may be a delta.
    FuzzedParser::new(stream::check_record, stream::record_seeds).allow_mib(64),
    // One byte can copy 64 KiB.
    FuzzedParser::new(git::check_tree_delta, git::tree_delta_seeds).allow_mib(512),
    FuzzedParser::new(transfer::check_chunk_delta, transfer::chunk_delta_seeds),
    FuzzedParser::new(transfer::check_packed_chunk, transfer::packed_chunk_seeds),
    FuzzedParser::new(gossip::check_table, gossip::table_seeds),
    // Each compressed block can stand for 64 KiB.
    FuzzedParser::new(gossip::check_chitchat, gossip::chitchat_seeds).allow_mib(32),
];

libfuzzer_sys::fuzz_target!(
    init: cellfs_fuzz::write_seeds(PARSERS),
    |input: &[u8]| cellfs_fuzz::run(PARSERS, input)
);

//! Fuzzes the frames of a tunnel, and forwarded datagrams.

#![no_main]

use cellfs_fuzz::FuzzedParser;
use cellfs_network::peers::fuzzing::tunnel;

const PARSERS: &[FuzzedParser] = &[
    FuzzedParser::new(tunnel::check_frames, tunnel::frame_seeds),
    FuzzedParser::new(tunnel::check_datagrams, tunnel::datagram_seeds),
];

libfuzzer_sys::fuzz_target!(
    init: cellfs_fuzz::write_seeds(PARSERS),
    |input: &[u8]| cellfs_fuzz::run(PARSERS, input)
);

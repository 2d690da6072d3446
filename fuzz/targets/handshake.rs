//! Fuzzes hellos, join requests and their answers, and the membership log behind them.

#![no_main]

use cellfs_fuzz::FuzzedParser;
use cellfs_network::peers::fuzzing::handshake;

const PARSERS: &[FuzzedParser] = &[
    FuzzedParser::new(handshake::check_hello, handshake::hello_seeds),
    FuzzedParser::new(handshake::check_join, handshake::join_seeds),
    FuzzedParser::new(handshake::check_answer, handshake::answer_seeds),
    FuzzedParser::new(handshake::check_statements, handshake::statement_seeds),
    FuzzedParser::new(handshake::check_revocations, handshake::revocation_seeds),
];

libfuzzer_sys::fuzz_target!(
    init: cellfs_fuzz::write_seeds(PARSERS),
    |input: &[u8]| cellfs_fuzz::run(PARSERS, input)
);

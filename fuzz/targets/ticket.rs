//! Fuzzes tickets, tokens and pairing codes.

#![no_main]

use cellfs_fuzz::FuzzedParser;
use cellfs_network::peers::fuzzing::ticket;

const PARSERS: &[FuzzedParser] = &[
    FuzzedParser::new(ticket::check_text, ticket::text_seeds),
    FuzzedParser::new(ticket::check_content, ticket::content_seeds),
];

libfuzzer_sys::fuzz_target!(
    init: cellfs_fuzz::write_seeds(PARSERS),
    |input: &[u8]| cellfs_fuzz::run(PARSERS, input)
);

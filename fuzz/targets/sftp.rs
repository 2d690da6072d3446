//! Fuzzes the packets of an SFTP client.

#![no_main]

use cellfs_fuzz::FuzzedParser;
use cellfs_interfaces::ssh::sftp_fuzzing as sftp;

const PARSERS: &[FuzzedParser] = &[FuzzedParser::new(sftp::check, sftp::seeds)];

libfuzzer_sys::fuzz_target!(
    init: cellfs_fuzz::write_seeds(PARSERS),
    |input: &[u8]| cellfs_fuzz::run(PARSERS, input)
);

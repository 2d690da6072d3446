//! Fuzzes the packets of multicast DNS, and what a node reads from their records. Opens no socket.

#![no_main]

use std::panic;

use cellfs_fuzz::FuzzedParser;
use cellfs_network::peers::fuzzing::discovery;

const PARSERS: &[FuzzedParser] = &[
    FuzzedParser::new(discovery::check_service, discovery::service_seeds),
    FuzzedParser::new(check_packet, packet_seeds),
];

/// The library's entry for fuzzers asserts this after the parser has returned, although the parser skips
/// questions of unknown types on purpose. A node never calls that entry.
const WRONG_ASSERTION: &str = "parsed question count must match the header";

fn start() {
    // libFuzzer's hook aborts, so every other panic remains a finding.
    let report = panic::take_hook();
    panic::set_hook(Box::new(move |panic| {
        let message = panic.payload_as_str().unwrap_or_default();
        if !message.contains(WRONG_ASSERTION) {
            report(panic);
        }
    }));
    cellfs_fuzz::write_seeds(PARSERS);
}

/// The library does not tell whether it has accepted a packet.
fn check_packet(bytes: &[u8]) -> bool {
    panic::catch_unwind(|| mdns_sd::fuzz_api::parse_packet(bytes)).is_ok()
}

/// Returns an announcement with the records PTR, SRV, TXT, A and AAAA, and a question.
fn packet_seeds() -> Vec<Vec<u8>> {
    let service = b"\x07_cellfs\x04_udp\x05local\0";
    // Points to the name in the first record's content.
    let instance = b"\xc0\x2a";
    let record = |name: &[u8], kind: u8, content: &[u8]| {
        let len = u8::try_from(content.len()).expect("a short record");
        [name, &[0, kind, 0, 1, 0, 0, 0, 120, 0, len], content].concat()
    };
    let announcement = [
        vec![0, 0, 0x84, 0, 0, 0, 0, 3, 0, 0, 0, 2],
        record(service, 12, b"\x04node\xc0\x0c"),
        record(instance, 33, b"\0\0\0\0\x1b\x58\xc0\x2a"),
        record(instance, 16, b"\x0dcell=01234567\x08name=one"),
        record(instance, 1, &[192, 0, 2, 1]),
        record(instance, 28, &[0xfd; 16]),
    ];
    let header = [0, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    let question = [&header[..], service, &[0, 12, 0, 1]];
    vec![announcement.concat(), question.concat()]
}

libfuzzer_sys::fuzz_target!(
    init: start(),
    |input: &[u8]| cellfs_fuzz::run(PARSERS, input)
);

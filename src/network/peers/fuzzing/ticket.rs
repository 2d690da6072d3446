//! Fuzzes the text that a user pastes: tickets, tokens and pairing codes.

use cellfs_base::id::NodeId;
use cellfs_base::pasted;
use data_encoding::BASE32_NOPAD;

use super::handshake::sample_addrs;
use crate::peers::joining::pending::normalize_code;
use crate::peers::joining::ticket::{
    ADDRS_MAX, InviteTicket, InviteToken, NodeAddr, TICKET_NODES_MAX,
};
use crate::peers::wire;

pub(super) fn sample_ticket() -> InviteTicket {
    let issuer = NodeId([7; 32]);
    let token = BASE32_NOPAD.encode(&[7; 24]).parse();
    InviteTicket {
        cell: NodeId([1; 32]),
        issuer,
        nodes: vec![NodeAddr {
            node: issuer,
            addrs: sample_addrs(),
        }],
        token: token.expect("a token has 24 bytes"),
        expires_s: 9,
        is_of_named_cell: false,
    }
}

fn check_ticket(text: &str) -> bool {
    let Ok(ticket) = text.parse::<InviteTicket>() else {
        return false;
    };
    assert!((1..=TICKET_NODES_MAX).contains(&ticket.nodes.len()));
    let mut nodes = ticket.nodes.iter();
    assert!(nodes.all(|node| node.addrs.len() <= ADDRS_MAX));
    let line = ticket.to_string();
    assert!(pasted::is_secret(&line) && !pasted::redact(&line).contains(&line));
    assert_eq!(line.parse::<InviteTicket>().ok(), Some(ticket));
    true
}

/// Checks text as a ticket, as a token and as a pairing code.
pub fn check_text(bytes: &[u8]) -> bool {
    let text = String::from_utf8_lossy(bytes);
    let _ = (pasted::is_secret(&text), pasted::redact(&text));
    let token = text.parse::<InviteToken>().ok();
    if let Some(token) = token {
        assert_eq!(token.to_string().parse::<InviteToken>().ok(), Some(token));
    }
    let code = normalize_code(&text);
    if let Some(code) = &code {
        assert_eq!(normalize_code(code).as_ref(), Some(code));
    }
    check_ticket(&text) || token.is_some() || code.is_some()
}

/// Returns a ticket, the same as a mail shows it, a token and a code.
pub fn text_seeds() -> Vec<Vec<u8>> {
    let ticket = sample_ticket();
    let texts = [
        ticket.to_string(),
        format!("> cellfs mount --join “{ticket}”.\r\n"),
        ticket.token.to_string(),
        "abcde-FGHIJ klmno-pqrst-uvw27".to_owned(),
    ];
    texts.map(String::into_bytes).into()
}

/// Checks the content of a ticket under a right checksum, which a fuzzer cannot compute.
pub fn check_content(bytes: &[u8]) -> bool {
    let checksum = blake3::hash(bytes);
    let text = BASE32_NOPAD.encode(&[bytes, &checksum.as_bytes()[..4]].concat());
    check_ticket(&format!("{}{text}", pasted::TICKET_PREFIX))
}

/// Returns the content of a ticket.
pub fn content_seeds() -> Vec<Vec<u8>> {
    vec![wire::encode(&sample_ticket())]
}

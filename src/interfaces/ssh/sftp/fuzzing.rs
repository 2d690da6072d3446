//! The entry for the fuzz target: the packets of an SFTP client.
//!
//! Serving a request needs a whole node, so this module checks the fields as a session would before it serves one.

use std::io::Cursor;
use std::sync::Arc;

use bytes::Bytes;
use cellfs_volume::fs::by_path::CLIENT_MODE_BITS;
use futures::executor::block_on;
use russh_sftp::protocol::{FileAttributes, Packet, SftpString};
use tokio::sync::Semaphore;

use super::path::{PathStep, SftpPath, parse_steps};
use super::{
    HandleTable, PACKET_BYTES_MAX, SessionInput, SftpAnswer, SftpResult, read_packet, wire,
};

/// Checks a string as a path and as a handle.
fn check_name(text: &[u8]) -> SftpResult<()> {
    let mut handles = HandleTable::new(Arc::new(Semaphore::new(1)));
    assert!(handles.get(&text.into()).is_err());

    let (steps, _) = parse_steps(text)?;
    let mut names = Vec::new();
    for step in steps.into_iter().rev() {
        if let PathStep::Name(name) = step {
            let bytes = name.as_bytes();
            assert!(!matches!(bytes, b"" | b"." | b".."));
            assert!(!bytes.contains(&b'/') && !bytes.contains(&0));
            names.push(name);
        }
    }
    let path = SftpPath(names);
    path.check_length()?;
    let _volume_may_be_invalid = path.split();
    let (again, _) = parse_steps(&path.to_bytes()).expect("a printed path parses");
    let expected = path.0.into_iter().rev().map(PathStep::Name);
    assert!(again.into_iter().eq(expected));
    Ok(())
}

fn check_attributes(attributes: FileAttributes) -> SftpResult<()> {
    let asked = wire::to_write_attributes(&attributes);
    let names = SftpAnswer::Names(vec![(Vec::new(), attributes)]);
    assert!(wire::encode(1, Ok(names)).is_ok());
    assert!(asked?.mode.is_none_or(|mode| mode & !CLIENT_MODE_BITS == 0));
    Ok(())
}

/// Checks one request of each layout, and returns whether the packet is such a request.
fn check_packet(packet: Bytes) -> SftpResult<bool> {
    match wire::decode_request(packet)? {
        Packet::SetStat(change) => {
            check_name(&change.path)?;
            check_attributes(change.attrs)?;
        }
        Packet::Open(open) => {
            check_name(&open.filename)?;
            check_attributes(open.attrs)?;
        }
        Packet::Read(read) => check_name(read.handle.as_bytes())?,
        Packet::Write(write) => check_name(write.handle.as_bytes())?,
        Packet::Extended(extended) => {
            let (from, to): (SftpString, SftpString) = wire::decode_fields(extended.data)?;
            check_name(&from)?;
            check_name(&to)?;
        }
        _ => return Ok(false),
    }
    Ok(true)
}

/// Checks the input of a session, and returns whether it has a valid request.
pub fn check(bytes: &[u8]) -> bool {
    let mut input: SessionInput = Box::pin(Cursor::new(bytes.to_vec()));
    let mut has_request = false;
    while let Ok(Some(packet)) = block_on(read_packet(&mut input)) {
        assert!(packet.len() <= PACKET_BYTES_MAX);
        let outcome = check_packet(packet);
        has_request |= matches!(outcome, Ok(true));
        assert!(wire::encode(1, outcome.map(|_| SftpAnswer::Done)).is_ok());
    }
    has_request
}

fn encode_string(bytes: &[u8]) -> Vec<u8> {
    let len = u32::try_from(bytes.len()).expect("a short string");
    [&len.to_be_bytes(), bytes].concat()
}

/// Returns a session for each layout.
pub fn seeds() -> Vec<Vec<u8>> {
    let path = encode_string(b"/cell/a/../b/./c");
    let attributes = [15, 0, 5, 0, 0, 0o644, 1, 2].map(u32::to_be_bytes).concat();
    // The types are those of SETSTAT, OPEN, READ, WRITE and EXTENDED.
    let requests = [
        (9, attributes.clone()),
        (3, [vec![0, 0, 0, 0x1a], attributes].concat()),
        (5, vec![1; 12]),
        (6, [vec![0; 8], encode_string(b"a")].concat()),
        (200, path.repeat(2)),
    ];
    let init = encode_string(&[1, 0, 0, 0, 3]);
    let mut sessions = Vec::new();
    for (kind, rest) in requests {
        let packet = [&[kind, 0, 0, 0, 1][..], &path, &rest].concat();
        sessions.push([init.clone(), encode_string(&packet)].concat());
    }
    sessions
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seeds_are_accepted() {
        assert!(seeds().iter().all(|seed| check(seed)));
    }
}

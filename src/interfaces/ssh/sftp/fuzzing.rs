//! The entry for the fuzz target: the packets of an SFTP client.
//!
//! A session reads the fields of a request while it serves the request, and serving needs a whole node.
//! This module therefore reads each packet in every layout that some request has.

use std::io::Cursor;
use std::sync::Arc;

use bytes::Bytes;
use cellfs_volume::fs::by_path::CLIENT_MODE_BITS;
use futures::executor::block_on;
use tokio::sync::Semaphore;

use super::path::{PathStep, SftpPath, parse_steps};
use super::{
    HandleTable, PACKET_BYTES_MAX, SessionInput, SftpAnswer, SftpReader, SftpResult, read_packet,
    request, wire,
};

/// Checks a string as a path and as a handle.
fn check_name(text: &[u8]) -> SftpResult<()> {
    let mut handles = HandleTable::new(Arc::new(Semaphore::new(1)));
    assert!(handles.get(text).is_err());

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

fn check_attributes(mut packet: SftpReader) -> SftpResult<()> {
    let attributes = packet.attributes()?;
    let answer = wire::encode(1, Ok(SftpAnswer::Attributes(attributes)));
    assert_eq!(SftpReader(answer.slice(9..)).attributes(), Ok(attributes));
    wire::encode(1, Ok(SftpAnswer::Names(vec![(Vec::new(), attributes)])));
    let mode = attributes.to_write_attributes()?.mode;
    assert!(mode.is_none_or(|mode| mode & !CLIENT_MODE_BITS == 0));
    Ok(())
}

/// What can follow the first string of a request.
const LAYOUTS: [fn(SftpReader) -> SftpResult<()>; 5] = [
    check_attributes,
    |mut open| open.u32().and_then(|_| check_attributes(open)),
    |mut read| read.u64().and_then(|_| read.u32()).map(drop),
    |mut write| write.u64().and_then(|_| write.string()).map(drop),
    |mut names| check_name(&names.string()?).and_then(|()| check_name(&names.string()?)),
];

fn check_packet(packet: Bytes) -> SftpResult<()> {
    let mut packet = SftpReader(packet);
    packet.byte()?;
    let id = packet.u32()?;
    let first = packet.string()?;
    for layout in LAYOUTS {
        let outcome = layout(SftpReader(packet.0.clone()));
        let mut answer = SftpReader(wire::encode(id, outcome.map(|()| SftpAnswer::Done)));
        assert!(answer.string().is_ok() && answer.0.is_empty());
    }
    check_name(&first)
}

/// Checks the input of a session, and returns whether some packet starts with a valid path.
pub fn check(bytes: &[u8]) -> bool {
    let mut input: SessionInput = Box::pin(Cursor::new(bytes.to_vec()));
    let mut has_request = false;
    while let Ok(Some(packet)) = block_on(read_packet(&mut input)) {
        assert!(packet.len() <= PACKET_BYTES_MAX);
        has_request |= check_packet(packet).is_ok();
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
    let requests = [
        (request::SETSTAT, attributes.clone()),
        (request::OPEN, [vec![0, 0, 0, 0x1a], attributes].concat()),
        (request::READ, vec![1; 12]),
        (request::WRITE, [vec![0; 8], encode_string(b"a")].concat()),
        (request::EXTENDED, path.repeat(2)),
    ];
    let init = encode_string(&[request::INIT, 0, 0, 0, 3]);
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

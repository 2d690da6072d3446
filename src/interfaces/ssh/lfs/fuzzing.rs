//! The entry for the fuzz target: the requests of `git-lfs-transfer`, such as a batch.

use std::io::Cursor;

use futures::executor::block_on;

use super::{SessionInput, TransferRequest, pkt, read_lines};

/// Checks the input of a session, and returns whether it has a whole batch.
pub fn check(bytes: &[u8]) -> bool {
    let mut input: SessionInput = Box::pin(Cursor::new(bytes.to_vec()));
    let mut has_batch = false;
    while let Ok(Some(request)) = block_on(TransferRequest::read(&mut input)) {
        if request.has_body {
            let Ok(body) = block_on(read_lines(&mut input)) else {
                break;
            };
            assert!(body.lines.concat().len() <= bytes.len());
            has_batch |= request.verb == "batch";
        }
    }
    has_batch
}

/// Returns a session with a batch.
pub fn seeds() -> Vec<Vec<u8>> {
    let parts = [
        pkt::line("version 1\n"),
        "0000".to_owned(),
        pkt::line("batch\n"),
        pkt::line("hash-algo=sha256\n"),
        "0001".to_owned(),
        pkt::line(&format!("{} 5\n", "0a".repeat(32))),
        "0000".to_owned(),
    ];
    vec![parts.concat().into_bytes()]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seeds_are_accepted() {
        assert!(seeds().iter().all(|seed| check(seed)));
    }
}

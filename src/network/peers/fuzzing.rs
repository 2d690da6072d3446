//! Entries for the fuzz targets: what a stranger can send to a node, and the deltas of gossip.
//!
//! Each `check_` function passes bytes to a parser, asserts what must hold for the result, and returns
//! whether the parser has accepted the bytes. Each `_seeds` function returns inputs that it accepts.

pub mod discovery;
pub mod gossip;
pub mod handshake;
pub mod ticket;
pub mod tunnel;

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn assert_accepted(check: fn(&[u8]) -> bool, seeds: &[Vec<u8>]) {
        assert!(seeds.iter().all(|seed| check(seed)));
        assert!(!check(&[0xff]));
    }

    #[test]
    fn seeds_are_accepted() {
        assert_accepted(handshake::check_hello, &handshake::hello_seeds());
        assert_accepted(handshake::check_join, &handshake::join_seeds());
        assert_accepted(handshake::check_answer, &handshake::answer_seeds());
        assert_accepted(handshake::check_statements, &handshake::statement_seeds());
        assert_accepted(handshake::check_revocations, &handshake::revocation_seeds());
        assert_accepted(ticket::check_text, &ticket::text_seeds());
        assert_accepted(ticket::check_content, &ticket::content_seeds());
        assert_accepted(tunnel::check_frames, &tunnel::frame_seeds());
        assert_accepted(tunnel::check_datagrams, &tunnel::datagram_seeds());
        assert_accepted(discovery::check_service, &discovery::service_seeds());
        assert_accepted(gossip::check_chitchat, &gossip::chitchat_seeds());
        assert_accepted(gossip::check_table, &gossip::table_seeds());
    }
}

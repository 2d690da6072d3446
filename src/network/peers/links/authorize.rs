//! Runs the membership handshake for this node, and decides whether the peer gets a link.

use std::sync::atomic::Ordering;

use cellfs_base::clock;

use super::hello::{
    CompletedHandshake, HandshakeError, HelloMessage, ORDERING_MARK, PACKED_MARK, PeerHandshake,
    RESUME_MARK, ROUTES_MARK, SCALABLE_MARK, SLICES_MARK, check_membership,
};
use super::merge_rules;
use crate::peers::connections::transport::QuicConnection;
use crate::peers::core::PeerContext;
use crate::peers::error::PeerRefusal;
use crate::peers::membership::clones;

impl PeerContext {
    /// Runs the membership handshake on a new connection.
    pub(crate) async fn handshake(
        &self,
        conn: &QuicConnection,
    ) -> Result<CompletedHandshake, HandshakeError> {
        let greeter = PeerHandshake {
            version: self.config.protocol,
            hello: self.own_hello(),
            authorize: &|_, hello| self.authorize(conn, hello),
        };
        greeter.run(conn).await
    }

    fn own_hello(&self) -> HelloMessage {
        let mut addrs = self.own_addrs();
        addrs.extend([
            SCALABLE_MARK,
            RESUME_MARK,
            ROUTES_MARK,
            PACKED_MARK,
            SLICES_MARK,
        ]);
        addrs.extend(self.config.rule_marks());
        addrs.extend(self.config.knows_ordering.then_some(ORDERING_MARK));
        self.with_log(|log| HelloMessage {
            cell: self.cell,
            chain: log.chain(self.me),
            addrs,
            boot: self.generation,
            digest: log.digest(),
            release: env!("CARGO_PKG_VERSION").to_owned(),
            wall_ms: clock::now_ms(),
        })
    }

    fn authorize(&self, conn: &QuicConnection, hello: &HelloMessage) -> Result<(), PeerRefusal> {
        let node = conn.node();
        if self.with_log(|log| log.is_suspended(node)) {
            return Err(PeerRefusal::Disputed);
        }
        if self.is_blocked(node) || self.is_stopped() {
            return Err(PeerRefusal::Busy);
        }
        self.with_log(|log| check_membership(log, node, hello))?;
        merge_rules::check_hello(self, node, &hello.addrs)?;

        let lacks_removals = self.config.refuses_first_release.load(Ordering::Relaxed)
            && !hello.addrs.contains(&SCALABLE_MARK);
        let lacks_ordering = self.config.needs_ordering.load(Ordering::Relaxed)
            && !hello.addrs.contains(&ORDERING_MARK)
            && self.may_write(node);
        if lacks_removals || lacks_ordering {
            // Those releases show this refusal as "install the same release of cellfs on both".
            return Err(PeerRefusal::Malformed);
        }

        clones::check_start(self, node, hello.boot, conn.addr())
    }
}

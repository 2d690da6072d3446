//! Runs the membership handshake for this node, and decides whether the peer gets a link.

use cellfs_base::clock;
use cellfs_base::sync::lock;

use super::hello::{
    CompletedHandshake, HandshakeError, HelloMessage, PeerHandshake, check_membership,
};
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
        let outcome = greeter.run(conn).await;
        // A member that only dials, as from behind a router, must be named too.
        if let Err(HandshakeError::Refusing(PeerRefusal::Version { theirs, ours })) = outcome
            && self.is_member(conn.node())
        {
            let mirrored = PeerRefusal::Version {
                theirs: ours,
                ours: theirs,
            };
            lock(&self.refusals).insert(conn.node(), mirrored);
        }
        outcome
    }

    fn own_hello(&self) -> HelloMessage {
        let addrs = self.own_addrs();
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
        clones::check_start(self, node, hello.boot, conn.addr())
    }
}

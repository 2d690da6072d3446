//! The client side of lanes: takes a lane from the pool of a link, and dials more lanes in the
//! background.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::ServerName;

use super::core::Core;
use super::lanes::exchange::{self, Exchange, Lane};
use super::lanes::{LANES_MAX, Lanes, PAUSE_MIN};
use super::link::Link;
use super::locks::lock;

/// Members farther away than this are asked over the link: one request at a time would leave the
/// way empty for a round trip each.
const NEAR: Duration = Duration::from_millis(10);
/// An address answers in this time, with the handshake, or is given up.
const DIAL_TIMEOUT: Duration = Duration::from_secs(2);
/// The longest pause.
const PAUSE_MAX: Duration = Duration::from_secs(300);

impl Lanes {
    /// A lane for one request, if there is one. What is not urgent waits until one is free.
    pub(crate) async fn take(
        core: &Arc<Core>,
        link: &Arc<Link>,
        is_urgent: bool,
    ) -> Option<Arc<Exchange>> {
        let lanes = &link.lanes;
        loop {
            let freed = lanes.freed.notified();
            let mut freed = std::pin::pin!(freed);
            freed.as_mut().enable();
            lanes.dial_if_needed(core, link);
            {
                let mut ours = lock(&lanes.ours);
                if ours.is_over {
                    return None;
                }
                if let Some(lane) = ours.take(is_urgent) {
                    let home = Arc::downgrade(lanes);
                    let exchange = Exchange::begin(lane, move |lane| {
                        if let Some(lanes) = home.upgrade() {
                            lanes.back(lane, is_urgent);
                        }
                    });
                    ours.busy.push(Arc::downgrade(&exchange));
                    return Some(exchange);
                }
                if is_urgent || ours.open == 0 {
                    return None;
                }
            }
            freed.await;
        }
    }

    fn dial_if_needed(&self, core: &Arc<Core>, link: &Arc<Link>) {
        {
            let mut ours = lock(&self.ours);
            let may = !ours.is_dialling && !ours.is_over && ours.open < LANES_MAX;
            if !may || ours.try_at > Instant::now() {
                return;
            }
            if link.conn.rtt().is_none_or(|rtt| rtt > NEAR) {
                ours.try_at = Instant::now() + PAUSE_MIN;
                return;
            }
            ours.is_dialling = true;
        }
        let (task_core, link) = (core.clone(), link.clone());
        core.spawn(async move {
            tokio::select! {
                () = link.lanes.dial(&task_core, &link) => {}
                _ = link.conn.ended() => {}
                () = task_core.stopped() => {}
            }
        });
    }

    /// Dials until there are enough, or one fails.
    async fn dial(&self, core: &Core, link: &Link) {
        loop {
            let dialled = dial(core, link).await;
            let mut ours = lock(&self.ours);
            match dialled {
                Ok(lane) if !ours.is_over => {
                    ours.idle.push((lane, Instant::now()));
                    ours.open += 1;
                    ours.pause = PAUSE_MIN;
                    self.freed.notify_one();
                    if ours.open < LANES_MAX {
                        continue;
                    }
                }
                Ok(_) => {}
                Err(error) => {
                    tracing::debug!(peer = ?link.node, %error, pause = ?ours.pause, "no lane");
                    ours.try_at = Instant::now() + ours.pause;
                    ours.pause = (2 * ours.pause).min(PAUSE_MAX);
                }
            }
            ours.is_dialling = false;
            return;
        }
    }
}

/// Where the port of a member may be: where it is now, and where it says that it is.
fn addrs(core: &Core, link: &Link) -> Vec<SocketAddr> {
    let mut all: Vec<SocketAddr> = link.conn.addr().into_iter().collect();
    for addr in core.addrs_of(link.node) {
        if !all.contains(&addr) {
            all.push(addr);
        }
    }
    all
}

async fn dial(core: &Core, link: &Link) -> io::Result<Lane> {
    let badge = core.badge.as_ref();
    let badge = badge.ok_or_else(|| io::Error::other("no key for TLS"))?;
    let config = badge.client(link.node).map_err(io::Error::other)?;
    let tls = TlsConnector::from(Arc::new(config));
    let mut failed = io::Error::other("no address is known");
    for addr in addrs(core, link) {
        let lane = async {
            let socket = TcpStream::connect(addr).await?;
            let name = ServerName::IpAddress(addr.ip().into());
            let stream = tls.connect(name, exchange::wire(socket)?).await?;
            let mut lane = Lane::new(stream.into());
            #[cfg(test)]
            (lane.sent = link.lanes.sent.clone());
            // The handshake is over here before the other end has judged this one.
            lane.is_welcome().await?;
            io::Result::Ok(lane)
        };
        match timeout(DIAL_TIMEOUT, lane).await {
            Ok(Ok(lane)) => return Ok(lane),
            Ok(Err(e)) => failed = e,
            Err(e) => failed = e.into(),
        }
    }
    Err(failed)
}

#[cfg(test)]
impl super::Peers {
    /// Takes lanes at the TCP port of the same number, as a node's does; false if it is taken.
    pub(crate) async fn open_tcp(&self) -> bool {
        let Ok(listener) = tokio::net::TcpListener::bind(self.local_addr()).await else {
            return false;
        };
        let core = self.core.clone();
        self.core.spawn(async move {
            while let Some(Ok((socket, _))) = tokio::select! {
                accepted = listener.accept() => Some(accepted),
                () = core.stopped() => None,
            } {
                let core = core.clone();
                tokio::spawn(async move {
                    let hello = tokio_rustls::rustls::server::Acceptor::default();
                    let begun = tokio_rustls::LazyConfigAcceptor::new(hello, socket).await;
                    if let Ok(begun) = begun {
                        super::lane_serve::answer(&core, begun).await;
                    }
                });
            }
        });
        true
    }

    /// Breaks all lanes that this node dialled. Says how many bytes went on them.
    pub(crate) fn break_lanes(&self) -> u64 {
        let links = self.core.links();
        links.iter().for_each(|l| l.lanes.hang_up());
        let sent = |l: &Arc<Link>| l.lanes.sent.load(std::sync::atomic::Ordering::Relaxed);
        links.iter().map(sent).sum()
    }
}

//! Lanes: TCP connections beside a link, for the bytes of large files.
//!
//! QUIC costs three times the processor time of TLS over TCP, and more headers. So a member that
//! is near is asked for pieces on a few TCP connections, one request at a time on each; all else
//! stays on its link. Where no lane can be had, requests go over the link, and nobody waits to
//! find out: lanes are dialled in the background.
//!
//! Invariant: a lane belongs to a link, and ends with it at once; both ends have proved their node
//! keys. At most [`LANES_MAX`] are dialled and [`SERVED_MAX`] served for one member. What readers
//! wait for never waits for a lane.
//!
//! Tasks: one per link while it dials, one per lane that is served.

mod exchange;
mod keys;
mod serve;

use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use tokio::net::TcpStream;
use tokio::sync::{Notify, Semaphore};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::ServerName;

pub(crate) use self::exchange::Exchange;
use self::exchange::Lane;
pub(crate) use self::keys::{ALPN_LANE, Badge};
pub(crate) use self::serve::answer;
use super::core::{Core, lock};
use super::link::Link;

/// Lanes that are dialled to one member.
const LANES_MAX: usize = 8;
/// Of those, how many are used at a time for what no reader waits for: as many pieces as one member
/// is given at a time.
const PATIENT_MAX: usize = 4;
/// Lanes from one member: those of its last run may not have ended yet.
pub(crate) const SERVED_MAX: usize = 2 * LANES_MAX;
/// Members farther away than this are asked over the link: one request at a time would leave the
/// way empty for a round trip each.
const NEAR: Duration = Duration::from_millis(10);
/// An address answers in this time, with the handshake, or is given up.
const DIAL_TIMEOUT: Duration = Duration::from_secs(2);
/// The first pause after nothing could be dialled; doubled each time.
const PAUSE_MIN: Duration = Duration::from_secs(1);
/// The longest pause.
const PAUSE_MAX: Duration = Duration::from_secs(300);
/// A lane that was not used for so long is closed by the end that dialled it.
pub(crate) const IDLE_MAX: Duration = Duration::from_secs(30);

/// The lanes of one link.
#[derive(Debug)]
pub(crate) struct Lanes {
    ours: Mutex<Ours>,
    /// A lane is free, or there is none any more.
    freed: Notify,
    /// Places for lanes that the member dials.
    served: Arc<Semaphore>,
    #[cfg(test)]
    pub(crate) sent: Arc<std::sync::atomic::AtomicU64>,
}

/// Those that we dialled.
#[derive(Debug)]
struct Ours {
    idle: Vec<(Lane, Instant)>,
    busy: Vec<Weak<Exchange>>,
    /// How many of those are used for what is not urgent.
    patient: usize,
    open: usize,
    is_dialling: bool,
    /// When it may be dialled again, and the pause after that.
    try_at: Instant,
    pause: Duration,
    /// The link has ended.
    is_over: bool,
}

impl Default for Lanes {
    fn default() -> Self {
        Self {
            ours: Mutex::new(Ours {
                idle: Vec::new(),
                busy: Vec::new(),
                patient: 0,
                open: 0,
                is_dialling: false,
                try_at: Instant::now(),
                pause: PAUSE_MIN,
                is_over: false,
            }),
            freed: Notify::new(),
            served: Arc::new(Semaphore::new(SERVED_MAX)),
            #[cfg(test)]
            sent: Arc::default(),
        }
    }
}

impl Ours {
    /// The lane that was used last, if one may be taken.
    fn take(&mut self, is_urgent: bool) -> Option<Lane> {
        if !is_urgent && self.patient >= PATIENT_MAX {
            return None;
        }
        while let Some((mut lane, _)) = self.idle.pop() {
            if lane.is_quiet() {
                self.patient += usize::from(!is_urgent);
                return Some(lane);
            }
            // The other end closed it meanwhile.
            self.open -= 1;
        }
        None
    }
}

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

    /// Takes a lane back from a request.
    fn back(&self, mut lane: Lane, is_urgent: bool) {
        let is_good = lane.is_settled();
        let mut ours = lock(&self.ours);
        ours.patient -= usize::from(!is_urgent);
        ours.busy.retain(|b| b.strong_count() > 0);
        if is_good && !ours.is_over {
            ours.idle.push((lane, Instant::now()));
        } else {
            ours.open -= 1;
        }
        let is_none_left = ours.open == 0;
        drop(ours);
        if is_none_left {
            self.freed.notify_waiters();
        } else {
            self.freed.notify_one();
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

    /// Closes lanes that nobody has used for so long.
    pub(crate) fn tidy(&self, idle_max: Duration) {
        let mut ours = lock(&self.ours);
        let before = ours.idle.len();
        ours.idle.retain(|(_, since)| since.elapsed() < idle_max);
        ours.open -= before - ours.idle.len();
    }

    /// Lanes that the member may still dial.
    #[cfg(test)]
    pub(crate) fn places(&self) -> usize {
        self.served.available_permits()
    }

    /// Ends them all, for the link has ended.
    pub(crate) fn end(&self) {
        lock(&self.ours).is_over = true;
        self.hang_up();
    }

    /// Closes the outgoing connections and delays the next dial.
    ///
    /// The connections share a network path, so the first failure condemns the rest. Trying them
    /// in turn would cost a TCP timeout per connection.
    pub(crate) fn suspend(&self) {
        {
            let mut ours = lock(&self.ours);
            ours.try_at = ours.try_at.max(Instant::now() + PAUSE_MIN);
        }
        self.hang_up();
    }

    /// Ends those that we dialled, whoever uses them.
    pub(crate) fn hang_up(&self) {
        let (idle, busy) = {
            let mut ours = lock(&self.ours);
            ours.open -= ours.idle.len();
            (
                std::mem::take(&mut ours.idle),
                std::mem::take(&mut ours.busy),
            )
        };
        drop(idle);
        for exchange in busy.iter().filter_map(Weak::upgrade) {
            exchange.hang_up();
        }
        self.freed.notify_waiters();
    }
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
                        answer(&core, begun).await;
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

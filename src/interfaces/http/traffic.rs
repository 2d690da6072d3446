//! Counts the bytes of all HTTP connections of this process, without the overhead of TLS.

use std::sync::atomic::{AtomicU64, Ordering};

use tokio::io::{AsyncRead, AsyncWrite};
use tokio_util::io::{InspectReader, InspectWriter};

static RECEIVED: AtomicU64 = AtomicU64::new(0);
static SENT: AtomicU64 = AtomicU64::new(0);

/// The totals of all HTTP connections.
#[derive(Clone, Copy, Debug)]
pub struct HttpTraffic {
    /// The bytes received.
    pub received: u64,
    /// The bytes sent.
    pub sent: u64,
}

/// Returns the bytes received and the bytes sent.
#[must_use]
pub fn traffic_bytes() -> HttpTraffic {
    let load = |total: &AtomicU64| total.load(Ordering::Relaxed);
    HttpTraffic {
        received: load(&RECEIVED),
        sent: load(&SENT),
    }
}

/// Returns the stream with its bytes counted.
pub(super) fn counted<S: AsyncRead + AsyncWrite>(stream: S) -> impl AsyncRead + AsyncWrite {
    let stream = InspectReader::new(stream, |bytes| count(&RECEIVED, bytes));
    InspectWriter::new(stream, |bytes| count(&SENT, bytes))
}

fn count(total: &AtomicU64, bytes: &[u8]) {
    total.fetch_add(bytes.len() as u64, Ordering::Relaxed);
}

//! A timeout that limits the silence of a peer instead of the duration of an exchange.
//!
//! The [`super::streams`] note their activity in a variable of the thread while they
//! are polled. [`limit_silence`] reads the notes that polling its future has left, so it needs no
//! access to the streams.

use std::cell::Cell;
use std::future::poll_fn;
use std::io;
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use cellfs_base::timeouts;
use tokio::time::{Instant, sleep};

/// A written request waits in a buffer, so its answer is due only once the slowest link has carried it.
const SLOWEST_BYTES_PER_MS: u64 = 10;
/// The most bytes of a stream that wait in the buffer.
const BUFFERED_BYTES_MAX: u64 = 2 << 20;

thread_local! {
    static ACTIVITY: Cell<StreamActivity> = Cell::default();
}

/// The peer has sent nothing for too long.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the peer does not answer")]
pub struct PeerSilent;

impl From<PeerSilent> for io::Error {
    fn from(error: PeerSilent) -> Self {
        Self::new(io::ErrorKind::TimedOut, error)
    }
}

/// What streams did while they were polled.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct StreamActivity {
    pub(crate) round_trip: Duration,
    pub(super) has_received: bool,
    pub(super) awaits_answer: bool,
    pub(super) written_bytes: u64,
}

impl StreamActivity {
    /// Tells every [`limit_silence`] around the running poll.
    pub(crate) fn note(self) {
        let before = ACTIVITY.get();
        ACTIVITY.set(Self {
            round_trip: before.round_trip.max(self.round_trip),
            has_received: before.has_received || self.has_received,
            awaits_answer: before.awaits_answer || self.awaits_answer,
            written_bytes: before.written_bytes.saturating_add(self.written_bytes),
        });
    }
}

/// Runs `work` until its streams have neither received nor sent a byte for `limit`, plus a few round
/// trips of their link.
///
/// # Errors
/// Fails after such a silence, and drops `work`.
pub async fn limit_silence<F: Future>(limit: Duration, work: F) -> Result<F::Output, PeerSilent> {
    let mut work = pin!(work);
    let mut timer = pin!(sleep(limit));
    let mut last_byte = Instant::now();
    let mut round_trip = Duration::ZERO;
    let mut unanswered = 0;
    poll_fn(|context| {
        let outer = ACTIVITY.take();
        let polled = work.as_mut().poll(context);
        let activity = ACTIVITY.replace(outer);
        activity.note();
        if let Poll::Ready(output) = polled {
            return Poll::Ready(Ok(output));
        }
        if activity != StreamActivity::default() {
            if activity.has_received || activity.written_bytes > 0 {
                last_byte = Instant::now();
            }
            let earlier = if activity.has_received { 0 } else { unanswered };
            unanswered = BUFFERED_BYTES_MAX.min(activity.written_bytes.saturating_add(earlier));
            round_trip = round_trip.max(activity.round_trip);
            let sending_ms = u64::from(activity.awaits_answer) * unanswered / SLOWEST_BYTES_PER_MS;
            let allowed = timeouts::with_round_trips(limit, round_trip);
            timer
                .as_mut()
                .reset(last_byte + allowed + Duration::from_millis(sending_ms));
        }
        timer.as_mut().poll(context).map(|()| Err(PeerSilent))
    })
    .await
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: Duration = Duration::from_secs(10);

    /// Returns after how many seconds the limit ends a stream that is active each second for a while.
    async fn seconds_until_silent(activity: StreamActivity, active_seconds: u32) -> u64 {
        let began = Instant::now();
        let stream = async {
            for _ in 0..active_seconds {
                sleep(Duration::from_secs(1)).await;
                activity.note();
            }
            std::future::pending::<()>().await;
        };
        let inner = limit_silence(LIMIT * 100, stream);
        assert_eq!(limit_silence(LIMIT, inner).await, Err(PeerSilent));
        began.elapsed().as_secs()
    }

    #[tokio::test(start_paused = true)]
    async fn only_silence_counts() {
        let waiting = StreamActivity {
            awaits_answer: true,
            ..StreamActivity::default()
        };
        let receiving = StreamActivity {
            has_received: true,
            ..waiting
        };
        let distant = StreamActivity {
            round_trip: Duration::from_secs(5),
            ..waiting
        };
        let asking = StreamActivity {
            written_bytes: 500_000,
            ..waiting
        };
        assert_eq!(seconds_until_silent(waiting, 100).await, 10);
        assert_eq!(seconds_until_silent(receiving, 100).await, 110);
        assert_eq!(seconds_until_silent(distant, 100).await, 30);
        assert_eq!(seconds_until_silent(asking, 1).await, 61);
    }
}

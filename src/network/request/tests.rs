//! Tests of requests between two members over loopback.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use serde::Deserialize;
use tokio::time::sleep;

use super::table::write_answer;
use super::*;
use crate::test_kit::TestMember;

/// Defines a request that carries an [`Order`].
macro_rules! test_request {
    ($name:ident, $kind:ident, $answer:ty, $timeout:expr) => {
        #[derive(Serialize, Deserialize)]
        struct $name(Order);

        impl PeerRequest for $name {
            type Answer = $answer;
            const KIND: RequestKind = RequestKind::$kind;
            const BYTES_MAX: usize = 10;
            const TIMEOUT: Duration = $timeout;
            const ANSWER_BYTES_MAX: usize = 15;
            const SERVED_MAX: usize = 2;
        }
    };
}

const PATIENT: Duration = Duration::from_secs(60);
const IMPATIENT: Duration = Duration::from_secs(1);

test_request!(Bare, Clock, String, PATIENT);
test_request!(Sibling, ExpiredCommits, String, PATIENT);
test_request!(WithHeartbeats, Backlog, String, PATIENT);
test_request!(Hasty, Message, String, IMPATIENT);
test_request!(Unserved, Consent, String, PATIENT);
test_request!(Streamed, ForwardOperation, RequestStreams, PATIENT);
// The two ends of an answer that arrives slowly.
test_request!(Trickled, Publish, String, IMPATIENT);
test_request!(Trickling, Publish, RequestStreams, PATIENT);

#[derive(Serialize, Deserialize)]
enum Order {
    Double(String),
    Fail,
    Hang,
}

fn double(text: &str) -> Order {
    Order::Double(text.to_owned())
}

#[derive(Default)]
struct Service {
    begun: AtomicUsize,
}

impl Service {
    async fn obey(self: Arc<Self>, order: Order) -> Result<String, &'static str> {
        self.begun.fetch_add(1, Ordering::SeqCst);
        match order {
            Order::Double(text) => Ok(text.repeat(2)),
            Order::Fail => Err("as ordered"),
            Order::Hang => std::future::pending().await,
        }
    }

    async fn wait_until_begun(&self, count: usize) {
        while self.begun.load(Ordering::SeqCst) < count {
            sleep(Duration::from_millis(1)).await;
        }
    }
}

async fn echo(
    _: Arc<Service>,
    _: NodeId,
    _: Streamed,
    mut streams: RequestStreams,
) -> io::Result<()> {
    tokio::io::copy(&mut streams.from, &mut streams.to).await?;
    streams.to.shutdown().await
}

async fn trickle(
    _: Arc<Service>,
    _: NodeId,
    _: Trickling,
    mut streams: RequestStreams,
) -> io::Result<()> {
    for byte in frame::encode_body(&[ANSWER_FOLLOWS], &"slow but alive") {
        streams.to.write_all(&[byte]).await?;
        sleep(IMPATIENT / 8).await;
    }
    streams.to.shutdown().await
}

/// Returns a caller, a member that serves, and its service.
async fn start() -> (TestMember, TestMember, Arc<Service>) {
    let service = Arc::new(Service::default());
    let mut table = RequestTable::default();
    table.serve(&service, |service, _, Bare(order)| service.obey(order));
    table.serve(&service, |service, _, Sibling(_)| {
        service.obey(double("other"))
    });
    table.serve(&service, |service, _, WithHeartbeats(order)| {
        service.obey(order)
    });
    table.serve(&service, |service, _, Hasty(order)| service.obey(order));
    table.serve_streams(&service, echo);
    table.serve_streams(&service, trickle);
    let server = TestMember::found(table).await;
    (server.admit(RequestTable::default()).await, server, service)
}

#[test]
fn a_request_begins_with_one_or_two_bytes() {
    assert_request_bytes(&Hasty(double("a")), &[b"\x0d\0\x01a"]);
    assert_request_bytes(&Sibling(Order::Hang), &[b"\x1f\x01\x02"]);
    assert_answer_bytes::<Bare>("a".into(), &[b"\x01a"]);
}

#[tokio::test(start_paused = true)]
async fn heartbeats_go_out_until_the_answer_is_ready() {
    let work = async {
        sleep(Duration::from_secs(10)).await;
        Ok(frame::encode_body(&[ANSWER_FOLLOWS], &"a"))
    };
    let mut bytes = Vec::new();
    let write = write_answer(WithHeartbeats::KIND, work, &mut bytes);
    write.await.unwrap();
    assert_eq!(bytes, b"\0\0\0\x01\x01a");
    let answer = read_answer(RequestTerms::of::<WithHeartbeats>(), &mut &bytes[..]).await;
    assert_eq!(answer.unwrap(), b"\x01a");
}

#[test]
#[should_panic(expected = "Publish has two handlers")]
fn two_types_cannot_share_a_kind() {
    let service = Arc::new(Service::default());
    let mut table = RequestTable::default();
    table.serve_streams(&service, trickle);
    table.serve(&service, |service, _, Trickled(order)| service.obey(order));
}

#[tokio::test]
async fn each_request_reaches_its_handler() {
    let (caller, server, _service) = start().await;
    let peers = &caller.peers;
    let to = server.id();
    let twice = Ok("abab".to_owned());
    assert_eq!(peers.call(to, &Bare(double("ab"))).await, twice);
    assert_eq!(peers.call(to, &WithHeartbeats(double("ab"))).await, twice);
    let other = peers.call(to, &Sibling(double("ab"))).await;
    assert_eq!(other.unwrap(), "otherother");
    let mut streams = peers.open(to, &Streamed(Order::Fail)).await.unwrap();
    streams.to.write_all(b"more").await.unwrap();
    streams.to.finish();
    let echoed = frame::read_rest(&mut streams.from, 9).await;
    assert_eq!(echoed.unwrap(), b"more");
}

#[tokio::test]
async fn failures_are_told_apart() {
    let (caller, server, service) = start().await;
    let peers = &caller.peers;
    let to = server.id();
    let stranger = peers.call(NodeId([1; 32]), &Bare(double("a"))).await;
    assert_eq!(stranger, Err(RequestError::Unreachable));
    let unknown = peers.call(to, &Unserved(double("a"))).await;
    assert_eq!(unknown, Err(RequestError::Aborted));
    let failed = peers.call(to, &Bare(Order::Fail)).await;
    let reason = RequestRefusal::Failed("as ordered".to_owned());
    assert_eq!(failed, Err(RequestError::Refused(reason)));
    let hanging = peers.call(to, &Hasty(Order::Hang)).await;
    assert_eq!(hanging, Err(RequestError::Silent));
    let cut_link = async {
        service.wait_until_begun(3).await;
        server.peers.set_paused(true);
    };
    let (cut, ()) = tokio::join!(peers.call(to, &Bare(Order::Hang)), cut_link);
    assert_eq!(cut, Err(RequestError::Unreachable));
}

#[tokio::test]
async fn slow_answer_outlasts_the_timeout() {
    let (caller, server, _service) = start().await;
    let answer = caller.peers.call(server.id(), &Trickled(Order::Fail)).await;
    assert_eq!(answer.unwrap(), "slow but alive");
}

#[tokio::test]
async fn limits_hold_on_both_sides() {
    let (caller, server, service) = start().await;
    let peers = &caller.peers;
    let to = server.id();
    let malformed = Err(RequestError::Malformed);
    assert_eq!(peers.call(to, &Bare(double("123456789"))).await, malformed);
    assert_eq!(service.begun.load(Ordering::SeqCst), 0);
    // The longest request is served, but its answer has two bytes too many.
    let longest = || double("12345678");
    assert_eq!(peers.call(to, &Bare(longest())).await, malformed);
    assert!(peers.call(to, &Bare(double("1234567"))).await.is_ok());
    assert_eq!(service.begun.load(Ordering::SeqCst), 2);
    // No body follows these beginnings. A member that waited for one would be silent.
    for bytes in [&b"\x0c\0\0\0\x0d"[..], b"\0\0\0\0\x0d", b"\x01\0\0\0\x1f"] {
        let (mut send, mut receive) = peers.open_stream(to).await.unwrap();
        send.write_all(bytes).await.unwrap();
        let read = limit_silence(Duration::from_secs(8), receive.read_u8()).await;
        let error = RequestError::from(read.unwrap().unwrap_err());
        assert_eq!(error, RequestError::Aborted, "{bytes:?}");
    }
}

#[tokio::test]
async fn requests_beyond_the_served_number_wait() {
    let (caller, server, service) = start().await;
    let peers = &caller.peers;
    let to = server.id();
    let _first = peers.open(to, &Hasty(Order::Hang)).await.unwrap();
    let _second = peers.open(to, &Hasty(Order::Hang)).await.unwrap();
    service.wait_until_begun(2).await;
    assert!(peers.call(to, &Hasty(double("a"))).await.is_err());
    assert_eq!(service.begun.load(Ordering::SeqCst), 2);
    assert!(peers.call(to, &Bare(double("a"))).await.is_ok());
}

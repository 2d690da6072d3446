//! Two QUIC endpoints on loopback, on one thread.

use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::*;

struct TwoEndpoints {
    dialler: QuicTransport,
    acceptor: QuicTransport,
    acceptor_id: NodeId,
}

impl TwoEndpoints {
    async fn bind() -> Self {
        let keys = [1, 2].map(|seed| NodeKey::from_seed([seed; 32]));
        let any = (Ipv4Addr::LOCALHOST, 0).into();
        Self {
            dialler: QuicTransport::bind(&keys[0], any).await.unwrap(),
            acceptor: QuicTransport::bind(&keys[1], any).await.unwrap(),
            acceptor_id: keys[1].node(),
        }
    }

    async fn connect(&self) -> (QuicConnection, QuicConnection) {
        let addrs = [self.acceptor.local_addr()];
        let dial = self.dialler.dial(
            self.acceptor_id,
            &addrs,
            ALPN_PEER,
            timeouts::SLOW_HANDSHAKE,
        );
        let accept = async { self.acceptor.accept().await.unwrap().accept().await };
        let (near, far) = tokio::join!(dial, accept);
        (near.unwrap(), far.unwrap())
    }
}

#[tokio::test]
async fn refusal_is_told_from_other_failures() {
    let ends = TwoEndpoints::bind().await;
    let addrs = [ends.acceptor.local_addr()];
    let dial = ends.dialler.dial(
        ends.acceptor_id,
        &addrs,
        ALPN_PEER,
        timeouts::SLOW_HANDSHAKE,
    );
    let refuse = async { ends.acceptor.accept().await.unwrap().refuse() };
    let (dialled, ()) = tokio::join!(dial, refuse);
    assert!(matches!(dialled, Err(DialError::Refused)), "{dialled:?}");
}

#[tokio::test]
async fn second_handshake_replaces_the_first_and_tells_the_acceptor() {
    let ends = TwoEndpoints::bind().await;
    let (first, first_far) = ends.connect().await;
    let initial = Duration::from_secs(8);
    let accept = async {
        let incoming = ends.acceptor.accept().await.unwrap();
        (
            incoming.initial_round_trip(),
            incoming.accept().await.unwrap(),
        )
    };
    let second = ends
        .dialler
        .redial(first, ends.acceptor.local_addr(), initial);
    let (second, (asked, second_far)) = tokio::join!(second, accept);
    assert_eq!(asked, Some(initial));
    assert!(!second_far.is_join() && second.exporter(b"x") == second_far.exporter(b"x"));
    let ended = first_far.ended().await;
    assert!(matches!(
        ended,
        ConnectionEnd::Closed(CloseReason::Duplicate)
    ));
}

#[tokio::test]
async fn first_connection_stays_if_the_second_gets_no_answer() {
    let ends = TwoEndpoints::bind().await;
    let (first, far) = ends.connect().await;
    let initial = Duration::from_millis(120);
    let kept = ends
        .dialler
        .redial(first, ends.acceptor.local_addr(), initial)
        .await;
    assert!(kept.exporter(b"x") == far.exporter(b"x") && kept.0.close_reason().is_none());
}

#[tokio::test]
async fn cancelled_response_is_not_sent_to_its_end() {
    const LEN: u64 = 2_000_000;
    let ends = TwoEndpoints::bind().await;
    let (near, far) = ends.connect().await;
    near.trust();
    let (mut ask, answer) = near.open_bi().await.unwrap();
    ask.write_all(b"?").await.unwrap();
    let (mut reply, mut request) = far.accept_bi().await.unwrap();
    request.read_u8().await.unwrap();
    let mut body = tokio::io::repeat(7).take(LEN);
    tokio::io::copy(&mut body, &mut reply).await.unwrap();
    let before = near.traffic_bytes().received;
    drop(answer);
    reply.finish_unless_cancelled().await;
    // The streams of a connection take turns, so this one ends after all that the first still sends.
    let mut last = far.open_uni().await.unwrap();
    let mut body = tokio::io::repeat(7).take(LEN);
    tokio::io::copy(&mut body, &mut last).await.unwrap();
    last.finish();
    let mut arriving = near.accept_uni().await.unwrap();
    tokio::io::copy(&mut arriving, &mut tokio::io::sink())
        .await
        .unwrap();
    let received = near.traffic_bytes().received - before;
    assert!(received < LEN * 8 / 5, "{received}");
}

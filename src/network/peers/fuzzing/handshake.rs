//! Fuzzes the frames that two nodes exchange before they trust each other.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::LazyLock;

use cellfs_base::id::NodeId;
use futures::executor::block_on;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::frame;
use crate::peers::error::PeerRefusal;
use crate::peers::joining::grant::{
    JoinGrant, JoinMethod, JoinRequest, JoinResponse, REQUEST_BYTES_MAX, RESPONSE_BYTES_MAX,
};
use crate::peers::joining::pending::{self, PendingJoiners};
use crate::peers::joining::ticket::NodeAddr;
use crate::peers::links::hello::{
    HELLO_BYTES_MAX, HelloMessage, PROTOCOL_VERSION, ProtocolPreamble, check_membership,
};
use crate::peers::membership::cell::sanitize_name;
use crate::peers::membership::key::{self, NodeKey};
use crate::peers::membership::membership_log::MembershipLog;
use crate::peers::membership::revocation_exchange::{MESSAGE_BYTES_MAX, RevocationMessage};
use crate::peers::membership::statement::{
    CHAIN_MAX, ForgetStatement, LeaveStatement, MemberCertificate, NODE_NAME_BYTES_MAX,
    SignedStatement, StatementBody,
};
use crate::peers::wire;

/// A cell with fixed keys and times, so that an input means the same in every run.
pub(super) struct SampleCell {
    /// Has the founder, a member, and a forgotten member.
    pub(super) log: MembershipLog,
    /// A node with a valid certificate that the log does not have yet.
    newcomer: NodeId,
    /// The certificates from the newcomer up to the founder.
    chain: Vec<SignedStatement>,
    /// The forgotten member, and the node that it has admitted afterwards.
    refused: [NodeId; 2],
    /// Every statement that was ever signed.
    signed: Vec<SignedStatement>,
}

pub(super) static CELL: LazyLock<SampleCell> = LazyLock::new(|| {
    let [founder, member, newcomer, forgotten, stranger] =
        [1, 2, 3, 4, 5].map(|seed| NodeKey::from_seed([seed; 32]));
    let cell = founder.node();
    let certify = |issuer: &NodeKey, subject: &NodeKey| {
        let certificate = make_certificate(cell, issuer.node(), subject.node());
        SignedStatement::sign(issuer, &StatementBody::Certificate(certificate))
    };
    let forget = StatementBody::Forget(ForgetStatement {
        cell,
        subject: forgotten.node(),
        by: cell,
        time_ms: 2,
        heads: Vec::new(),
        keep: Vec::new(),
    });
    let chain = vec![
        certify(&member, &newcomer),
        certify(&founder, &member),
        certify(&founder, &founder),
    ];
    let mut known = chain[1..].to_vec();
    known.push(certify(&founder, &forgotten));
    known.push(SignedStatement::sign(&founder, &forget));
    let mut log = MembershipLog::new(cell);
    log.add(known.clone()).expect("the log has room");
    known.extend([chain[0].clone(), certify(&forgotten, &stranger)]);
    SampleCell {
        log,
        newcomer: newcomer.node(),
        chain,
        refused: [forgotten.node(), stranger.node()],
        signed: known,
    }
});

fn make_certificate(cell: NodeId, issuer: NodeId, subject: NodeId) -> MemberCertificate {
    MemberCertificate {
        cell,
        subject,
        issuer,
        serial: 1,
        time_ms: 1,
        name: "node".to_owned(),
    }
}

pub(super) fn sample_addrs() -> Vec<SocketAddr> {
    vec![
        (Ipv4Addr::new(192, 0, 2, 1), 7000).into(),
        (Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1), 7000).into(),
    ]
}

pub(super) fn encode_frame(value: &impl Serialize) -> Vec<u8> {
    frame::encode(&[cellfs_base::format::CELL], value)
}

fn encode_opening(value: &impl Serialize) -> Vec<u8> {
    let preamble = encode_frame(&(*b"cellfs", PROTOCOL_VERSION));
    [preamble, encode_frame(value)].concat()
}

/// Reads a frame, and asserts that its value survives another encoding.
pub(super) fn read_frame<T: Serialize + DeserializeOwned>(
    from: &mut &[u8],
    max: usize,
) -> Option<T> {
    let before = from.len();
    let value: T = block_on(wire::read_frame(from, max)).ok()?;
    assert!(before - from.len() <= 4 + max);
    let encoded = wire::encode(&value);
    let again: T = wire::decode(&encoded).expect("an encoded value decodes");
    assert_eq!(wire::encode(&again), encoded);
    Some(value)
}

/// Reads the preamble and the frame behind it.
fn read_opening<T: Serialize + DeserializeOwned>(mut bytes: &[u8], max: usize) -> Option<T> {
    read_frame::<ProtocolPreamble>(&mut bytes, 64)?;
    read_frame(&mut bytes, max)
}

/// Offers statements to the log, which must take none that was not signed.
fn offer_statements(statements: Vec<SignedStatement>) {
    let mut log = CELL.log.clone();
    let added = log.add(statements).expect("the log has room");
    assert!(added.iter().all(|each| CELL.signed.contains(each)));
    assert!(CELL.refused.iter().all(|node| !log.is_member(*node)));
}

/// Checks what a dialler sends first on `cellfs/peer/1`.
pub fn check_hello(bytes: &[u8]) -> bool {
    let Some(hello) = read_opening::<HelloMessage>(bytes, HELLO_BYTES_MAX) else {
        return false;
    };
    assert!(check_membership(&CELL.log, CELL.refused[1], &hello).is_err());
    if check_membership(&CELL.log, CELL.newcomer, &hello).is_ok() {
        assert!(hello.chain.contains(&CELL.chain[0]));
    }
    offer_statements(hello.chain);
    true
}

/// Returns hellos with a valid chain, a void chain, and no chain.
pub fn hello_seeds() -> Vec<Vec<u8>> {
    let void = Vec::from_iter(CELL.signed.last().cloned());
    let encode = |chain| {
        encode_opening(&HelloMessage {
            cell: CELL.log.cell(),
            chain,
            addrs: sample_addrs(),
            boot: 1,
            digest: CELL.log.digest(),
            release: "1.0.0".to_owned(),
            wall_ms: 1,
        })
    };
    [CELL.chain.clone(), void, Vec::new()].map(encode).into()
}

/// Checks what a joiner sends first on `cellfs/join/1`.
pub fn check_join(bytes: &[u8]) -> bool {
    let Some(request) = read_opening::<JoinRequest>(bytes, REQUEST_BYTES_MAX) else {
        return false;
    };
    let founder = CELL.log.cell();
    match &request.method {
        JoinMethod::Token { name, .. } => _ = name.names_issuer(founder),
        JoinMethod::Signed { signature, .. } | JoinMethod::Secret { signature } => {
            assert!(!key::verify(founder, b"a session", signature));
        }
        JoinMethod::Code | JoinMethod::Revocations => {}
    }

    // The name of a waiting joiner reaches the other members as text.
    let name = sanitize_name(&request.name, CELL.newcomer);
    assert!((1..=NODE_NAME_BYTES_MAX).contains(&name.len()) && !name.contains(char::is_control));
    let addr = request
        .addrs
        .first()
        .copied()
        .unwrap_or_else(|| sample_addrs()[0]);
    let waiting = PendingJoiners::default().register(CELL.newcomer, name, addr, || "a".repeat(25));
    let waiting = waiting.expect("the list has room");
    let gossiped = pending::from_text(&pending::to_text(&waiting)).expect("the text parses");
    assert_eq!((gossiped.name, gossiped.addr), (waiting.name, waiting.addr));
    true
}

/// Returns a join request of each method.
pub fn join_seeds() -> Vec<Vec<u8>> {
    let name = super::ticket::sample_ticket().token.public();
    let signature = NodeKey::from_seed([6; 32]).sign(b"a session").to_vec();
    let methods = [
        JoinMethod::Token {
            name,
            proof: [7; 32],
            cell: Some(CELL.log.cell()),
        },
        JoinMethod::Code,
        JoinMethod::Signed {
            name,
            signature: signature.clone(),
        },
        JoinMethod::Secret { signature },
        JoinMethod::Revocations,
    ];
    let encode = |method| {
        encode_opening(&JoinRequest {
            method,
            name: "bücher".to_owned(),
            addrs: sample_addrs(),
        })
    };
    methods.map(encode).into()
}

/// Checks the revocations that a forgotten node shows, which must change no member.
pub fn check_revocations(mut bytes: &[u8]) -> bool {
    let Some(message) = read_frame::<RevocationMessage>(&mut bytes, MESSAGE_BYTES_MAX) else {
        return false;
    };
    // A node that has only heard of a revocation examines the evidence against it.
    let mut log = MembershipLog::new(CELL.log.cell());
    let known = CELL
        .log
        .statements()
        .map(|(_, statement)| statement.clone());
    log.receive(CELL.newcomer, known.collect(), u64::MAX)
        .expect("the log has room");
    log.hear_refused(CELL.newcomer, CELL.refused[0], &message.revocations, 0);
    assert_eq!(
        (log.digest(), log.list_disputes()),
        (CELL.log.digest(), Vec::new())
    );
    assert!(!log.is_revoked_by(CELL.newcomer, &message.revocations));
    true
}

/// Returns a message with a revocation, and one without.
pub fn revocation_seeds() -> Vec<Vec<u8>> {
    let encode = |peer| encode_frame(&(CELL.log.revocations_for(CELL.log.cell(), peer), 1_u64));
    CELL.refused.map(encode).into()
}

/// Checks the answer that a joiner gets.
pub fn check_answer(mut bytes: &[u8]) -> bool {
    let Some(answer) = read_frame::<JoinResponse>(&mut bytes, RESPONSE_BYTES_MAX) else {
        return false;
    };
    match answer.outcome {
        Ok(grant) => offer_statements(grant.log),
        Err(refusal) => assert!(!refusal.to_string().is_empty()),
    }
    true
}

/// Returns a grant and a refusal.
pub fn answer_seeds() -> Vec<Vec<u8>> {
    let cell = CELL.log.cell();
    let grant = JoinGrant {
        cell,
        log: CELL.signed.clone(),
        nodes: vec![NodeAddr {
            node: cell,
            addrs: sample_addrs(),
        }],
    };
    let granted = JoinResponse::proved(Ok(grant), &[1; 32], &[2; 32], CELL.newcomer);
    let refused = JoinResponse::refuse(PeerRefusal::Version { theirs: 1, ours: 2 });
    vec![encode_frame(&granted), encode_frame(&refused)]
}

/// Checks a list of statements as if their signatures were valid, because a fuzzer cannot sign.
pub fn check_statements(bytes: &[u8]) -> bool {
    let Ok(bodies) = wire::decode::<Vec<StatementBody>>(bytes) else {
        return false;
    };
    let wrap = |body: &StatementBody| {
        let unsigned = (wire::encode(body), [[0_u8; 32]; 2]);
        wire::decode(&wire::encode(&unsigned)).expect("the form of a statement")
    };
    let statements: Vec<SignedStatement> = bodies.iter().map(wrap).collect();
    let mut log = CELL.log.clone();
    log.add_trusted(statements.clone())
        .expect("the log has room");
    for node in log.statuses().keys() {
        assert!(log.chain(*node).len() <= CHAIN_MAX + 1);
    }
    let surplus = log.surplus_members();
    assert!(surplus.into_iter().all(|node| log.is_member(node)));

    let digest = log.digest();
    log.add_trusted(statements).expect("the log has room");
    assert_eq!(log.digest(), digest, "a repetition adds nothing");
    true
}

/// Returns a list with a statement of each kind.
pub fn statement_seeds() -> Vec<Vec<u8>> {
    let cell = CELL.log.cell();
    let [writer, reader] = [8, 9].map(|byte| NodeId([byte; 32]));
    let certificate = StatementBody::Certificate(make_certificate(cell, cell, writer));
    let id = *blake3::hash(&wire::encode(&certificate)).as_bytes();
    let bodies = vec![
        certificate,
        StatementBody::ReadOnlyCertificate(make_certificate(cell, writer, reader)),
        StatementBody::WriterCertificate(make_certificate(cell, writer, NodeId([10; 32]))),
        StatementBody::Leave(LeaveStatement {
            cell,
            subject: writer,
            time_ms: 3,
            ends: vec![id],
            keep: vec![id],
        }),
        StatementBody::Forget(ForgetStatement {
            cell,
            subject: reader,
            by: cell,
            time_ms: 4,
            heads: [&b"\0next secret\0"[..], &wire::encode(&(reader, id))].concat(),
            keep: vec![id],
        }),
    ];
    vec![wire::encode(&bodies)]
}

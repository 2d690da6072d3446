//! Tests for member statuses, independent of the statements' arrival order.

use super::*;
use crate::peers::membership::key::NodeKey;
use crate::peers::membership::statement::LeaveStatement;

fn key(n: u8) -> NodeKey {
    NodeKey::from_seed([n; 32])
}

fn certify(cell: &NodeKey, issuer: &NodeKey, subject: &NodeKey) -> SignedStatement {
    let body = StatementBody::Certificate(MemberCertificate {
        cell: cell.node(),
        subject: subject.node(),
        issuer: issuer.node(),
        serial: 1,
        time_ms: 5,
        name: "n".to_owned(),
    });
    SignedStatement::sign(issuer, &body)
}

fn forget(
    cell: &NodeKey,
    by: &NodeKey,
    subject: &NodeKey,
    keep: &[&SignedStatement],
) -> SignedStatement {
    let body = StatementBody::Forget(ForgetStatement {
        cell: cell.node(),
        subject: subject.node(),
        by: by.node(),
        time_ms: 9,
        heads: vec![1],
        keep: keep.iter().map(|s| s.id()).collect(),
    });
    SignedStatement::sign(by, &body)
}

/// Builds a log and checks that the arrival order does not matter.
fn build_log(cell: &NodeKey, statements: &[SignedStatement]) -> MembershipLog {
    let mut forward = MembershipLog::new(cell.node());
    forward.add(statements.to_vec()).unwrap();
    let mut backward = MembershipLog::new(cell.node());
    for s in statements.iter().rev() {
        backward.add(vec![s.clone()]).unwrap();
    }
    backward.add(statements.to_vec()).unwrap();
    for s in statements.iter().rev() {
        backward.add(vec![s.clone()]).unwrap();
    }
    assert_eq!(forward.digest(), backward.digest());
    assert_eq!(forward.statuses(), backward.statuses());
    forward
}

#[test]
fn a_read_only_member_can_sign_only_its_own_departure() {
    let a = key(1);
    let b = key(2);
    let reader = key(3);
    let guest = key(4);
    let read_only = crate::peers::membership::cell::certificate_with_serial(
        &b,
        a.node(),
        reader.node(),
        "r",
        1,
        MemberRole::Reader,
    );
    let accepted = [certify(&a, &a, &a), certify(&a, &a, &b), read_only.clone()];
    let refused = [
        certify(&a, &reader, &guest),
        certify(&a, &reader, &reader),
        forget(&a, &reader, &b, &[]),
    ];
    let mut log = build_log(&a, &[&accepted[..], &refused].concat());
    assert_eq!(log.statements().count(), accepted.len());
    assert!(log.is_read_only(reader.node()) && !log.may_write(reader.node()));
    assert!(log.may_write(b.node()));
    let stranger = MembershipLog::new(a.node());
    let shown = stranger.status_with(reader.node(), &log.chain(reader.node()));
    assert!(matches!(shown, Some(MemberStatus::Member { .. })));

    let leave = |time_ms| {
        let body = StatementBody::Leave(LeaveStatement {
            cell: a.node(),
            subject: reader.node(),
            time_ms,
            ends: vec![read_only.id()],
            keep: refused.iter().map(SignedStatement::id).collect(),
        });
        SignedStatement::sign(&reader, &body)
    };
    let added = log.add([&[leave(1), leave(2)], &refused[..]].concat());
    assert_eq!(added.unwrap(), [leave(1)]);
    assert!(!log.is_member(reader.node()) && !log.is_member(guest.node()));
    log.add(vec![certify(&a, &b, &reader)]).unwrap();
    assert!(log.may_write(reader.node()));
}

#[test]
fn forget_voids_certificates_unknown_to_the_revoker() {
    let a = key(1);
    let b = key(2);
    let c = key(3);
    let d = key(4);
    let e = key(5);
    let ab = certify(&a, &a, &b);
    let bc = certify(&a, &b, &c);
    let bd = certify(&a, &b, &d);
    let de = certify(&a, &d, &e);
    let gone = forget(&a, &a, &b, &[&bc]);
    let r = build_log(&a, &[certify(&a, &a, &a), ab, bc, bd.clone(), de, gone]);
    assert!(r.is_member(a.node()) && r.is_member(c.node()));
    assert!(matches!(
        r.status(b.node()),
        Some(MemberStatus::Forgotten { .. })
    ));
    assert_eq!(r.status(d.node()), None);
    assert_eq!(r.status(e.node()), None, "its issuer's certificate is void");
    assert_eq!(r.status_with(d.node(), &[bd]), None);
    assert_eq!(r.forgotten_heads(b.node()), vec![vec![1]]);
    // A second revocation can keep additional certificates.
    let mut more = r;
    more.add(vec![forget(&a, &c, &b, &[&certify(&a, &b, &d)])])
        .unwrap();
    assert!(more.is_member(d.node()) && more.is_member(c.node()));
}

#[test]
fn node_nearer_the_founder_wins_mutual_forget() {
    let a = key(1);
    let b = key(2);
    let c = key(3);
    let certs = [certify(&a, &a, &b), certify(&a, &b, &c)];
    let mut all = certs.to_vec();
    all.push(forget(&a, &c, &b, &[]));
    all.push(forget(&a, &b, &c, &[]));
    let r = build_log(&a, &all);
    assert!(r.is_member(b.node()));
    assert!(!r.is_member(c.node()));
    // The founder can undo a compromised node's statements by forgetting the node.
    let mut all = certs.to_vec();
    all.push(forget(&a, &b, &c, &[]));
    all.push(forget(&a, &a, &b, &[&certs[1]]));
    let r = build_log(&a, &all);
    assert!(r.is_member(c.node()) && !r.is_member(b.node()));
}

#[test]
fn a_node_leaves_and_comes_back() {
    let a = key(1);
    let b = key(2);
    let c = key(3);
    let ab = certify(&a, &a, &b);
    let bye = SignedStatement::sign(
        &b,
        &StatementBody::Leave(LeaveStatement {
            cell: a.node(),
            subject: b.node(),
            time_ms: 7,
            ends: vec![ab.id()],
            keep: vec![],
        }),
    );
    let late = certify(&a, &b, &c);
    let mut all = vec![ab, bye, late];
    let r = build_log(&a, &all);
    assert!(matches!(
        r.status(b.node()),
        Some(MemberStatus::Left { .. })
    ));
    assert_eq!(r.status(c.node()), None, "issued after leaving");
    all.push(SignedStatement::sign(
        &a,
        &StatementBody::Certificate(MemberCertificate {
            cell: a.node(),
            subject: b.node(),
            issuer: a.node(),
            serial: 2,
            time_ms: 8,
            name: "b".to_owned(),
        }),
    ));
    let r = build_log(&a, &all);
    assert!(r.is_member(b.node()) && r.is_member(c.node()));
    assert_eq!(r.chain(c.node()).len(), 2);
}

#[test]
fn unauthorized_and_forged_statements_are_dropped() {
    let a = key(1);
    let b = key(2);
    let x = key(8);
    let y = key(9);
    let mut r = MembershipLog::new(a.node());
    // Signed by a stranger, for another cell, or by the wrong key.
    let forged = SignedStatement::sign(
        &x,
        &StatementBody::Certificate(MemberCertificate {
            cell: a.node(),
            subject: x.node(),
            issuer: a.node(),
            serial: 0,
            time_ms: 0,
            name: "x".to_owned(),
        }),
    );
    let added = r
        .add(vec![certify(&a, &x, &y), certify(&x, &x, &y), forged])
        .unwrap();
    assert!(added.is_empty());
    assert_eq!(r.statements().count(), 0);
    r.add(vec![certify(&a, &a, &b)]).unwrap();
    assert_eq!(r.depth(b.node()), Some(1));
    assert_eq!(r.chain(b.node()).len(), 1);
}

#[test]
fn a_leaving_node_cannot_end_the_certificate_of_another_node() {
    let a = key(1);
    let b = key(2);
    let aa = certify(&a, &a, &a);
    let ab = certify(&a, &a, &b);
    let body = StatementBody::Leave(LeaveStatement {
        cell: a.node(),
        subject: b.node(),
        time_ms: 9,
        ends: vec![aa.id(), ab.id()],
        keep: Vec::new(),
    });
    let r = build_log(&a, &[aa, ab, SignedStatement::sign(&b, &body)]);
    assert!(r.is_member(a.node()) && !r.is_member(b.node()));
}

#[test]
fn a_full_log_reports_the_revocation_that_it_accepted() {
    let a = key(1);
    let b = key(2);
    let ab = certify(&a, &a, &b);
    let filler = (ab.clone(), ab.body().unwrap());
    let mut r = build_log(&a, &[certify(&a, &a, &a), ab]);
    for n in 0..STATEMENTS_MAX - STATEMENTS_RESERVED {
        r.statements
            .insert(*blake3::hash(&n.to_le_bytes()).as_bytes(), filler.clone());
    }
    let gone = forget(&a, &a, &b, &[]);
    assert_eq!(
        r.add(vec![certify(&a, &b, &key(3)), gone.clone()]).unwrap(),
        [gone]
    );
}

impl MembershipLog {
    /// Returns the opaque head notes in the `Forget` statements about a forgotten node.
    pub(crate) fn forgotten_heads(&self, node: NodeId) -> Vec<Vec<u8>> {
        if !matches!(self.status(node), Some(MemberStatus::Forgotten { .. })) {
            return Vec::new();
        }
        self.forgets()
            .filter(|(_, f)| f.subject == node)
            .map(|(_, f)| f.heads.clone())
            .collect()
    }
}

#[test]
fn a_replaced_secret_keeps_its_members_and_admits_no_more() {
    let secret = key(1);
    let a = key(2);
    let b = key(3);
    let late = key(4);
    let next = key(5);
    let last = key(6);
    let mut statements = vec![certify(&secret, &secret, &a), certify(&secret, &secret, &b)];
    let first = build_log(&secret, &statements);
    assert_eq!(first.secret_keys(), [secret.node()]);
    assert_eq!(first.members().count(), 2);

    let replace = |by: &NodeKey, old: &NodeKey, new: &NodeKey| {
        let body = StatementBody::Forget(ForgetStatement {
            cell: secret.node(),
            subject: old.node(),
            by: by.node(),
            time_ms: 9,
            heads: SecretVerifier::of(new).to_note(),
            keep: first.signed_by(old.node()),
        });
        SignedStatement::sign(by, &body)
    };
    statements.extend([
        replace(&a, &secret, &next),
        certify(&secret, &secret, &late),
    ]);
    // A node that the old secret has admitted too late cannot issue a secret.
    statements.push(replace(&late, &next, &key(7)));
    let second = build_log(&secret, &statements);
    assert_eq!(second.secret_keys(), [next.node()]);
    assert_eq!(second.statuses(), first.statuses());

    statements.push(replace(&b, &next, &last));
    assert_eq!(build_log(&secret, &statements).secret_keys(), [last.node()]);
    assert_eq!(build_log(&a, &[certify(&a, &a, &a)]).secret_keys(), []);
}

#[test]
fn a_hello_cannot_undo_a_revocation() {
    use crate::peers::links::hello::{HelloMessage, check_membership};
    let secret = key(1);
    let a = key(2);
    let late = key(3);
    let admitted = certify(&secret, &secret, &a);
    let replaced = forget(&secret, &a, &secret, &[&admitted]);
    let log = build_log(&secret, &[admitted, replaced]);
    let hello = HelloMessage {
        cell: secret.node(),
        chain: vec![
            certify(&secret, &secret, &late),
            forget(&secret, &secret, &a, &[]),
        ],
        addrs: Vec::new(),
        boot: 0,
        digest: [0; 32],
        release: String::new(),
        wall_ms: 0,
    };
    assert!(check_membership(&log, late.node(), &hello).is_err());
}

#[test]
fn of_all_statements_a_writer_can_sign_only_its_own_departure() {
    use crate::peers::membership::cell::certificate_with_serial;

    let admin = key(1);
    let writer = key(2);
    let cell = admin.node();
    let own = certificate_with_serial(&admin, cell, writer.node(), "w", 1, MemberRole::Writer);
    let base = build_log(&admin, &[certify(&admin, &admin, &admin), own.clone()]);
    assert!(base.may_write(writer.node()) && !base.may_administer(writer.node()));

    let leave = StatementBody::Leave(LeaveStatement {
        cell,
        subject: writer.node(),
        time_ms: 1,
        ends: vec![own.id()],
        keep: Vec::new(),
    });
    let mut statements = vec![SignedStatement::sign(&writer, &leave)];
    statements.extend([&admin, &key(3)].map(|subject| forget(&admin, &writer, subject, &[])));
    for subject in [writer.node(), key(3).node()] {
        statements.extend(
            MemberRole::ALL
                .map(|role| certificate_with_serial(&writer, cell, subject, "n", 2, role)),
        );
    }

    let mut kinds = HashSet::new();
    for statement in statements {
        let body = statement.body().unwrap();
        kinds.insert(std::mem::discriminant(&body));
        // A new kind of statement does not compile until it is listed here.
        let is_permitted = match body {
            StatementBody::Leave(_) => true,
            StatementBody::Certificate(_)
            | StatementBody::WriterCertificate(_)
            | StatementBody::ReadOnlyCertificate(_)
            | StatementBody::Forget(_) => false,
        };
        let added = base.clone().receive(cell, vec![statement], 0).unwrap();
        assert_eq!(added.len(), usize::from(is_permitted), "{body:?}");
    }

    // The encoding numbers the kinds, so a kind that the list above lacks would decode.
    let mut next_kind = crate::peers::wire::encode(&own.body().unwrap());
    next_kind[1] = u8::try_from(kinds.len()).unwrap();
    assert!(crate::peers::wire::decode::<StatementBody>(&next_kind).is_err());
}

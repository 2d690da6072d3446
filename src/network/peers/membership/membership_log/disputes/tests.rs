//! Tests what each node makes of revocations that contradict each other, in every order of their arrival.

use super::*;
use crate::peers::membership::cell::certificate;
use crate::peers::membership::key::NodeKey;
use crate::peers::membership::statement::MemberCertificate;

/// When the nodes hear of the first revocation.
const HEARD_MS: u64 = 100;

/// A cell of four administrators, one of which is the founder.
struct TheftScene {
    server: NodeKey,
    thief: NodeKey,
    desktop: NodeKey,
    other: NodeKey,
    log: MembershipLog,
}

impl TheftScene {
    fn with_each_founder() -> impl Iterator<Item = Self> {
        (0..4).map(|founder| {
            let keys = [1, 2, 3, 4].map(|seed| NodeKey::from_seed([seed; 32]));
            let cell = keys[founder].node();
            let mut log = MembershipLog::new(cell);
            let certify =
                |key: &NodeKey| certificate(&keys[founder], cell, key.node(), "n").unwrap();
            log.add(keys.iter().map(certify).collect()).unwrap();
            let [server, thief, desktop, other] = keys;
            Self {
                server,
                thief,
                desktop,
                other,
                log,
            }
        })
    }

    fn forget(&self, by: &NodeKey, subject: &NodeKey, time_ms: u64) -> SignedStatement {
        let body = StatementBody::Forget(ForgetStatement {
            cell: self.log.cell(),
            subject: subject.node(),
            by: by.node(),
            time_ms,
            heads: Vec::new(),
            keep: self.log.signed_by(subject.node()),
        });
        SignedStatement::sign(by, &body)
    }

    fn log_after(&self, me: &NodeKey, statements: &[&SignedStatement]) -> MembershipLog {
        let mut log = self.log.clone();
        for statement in statements {
            log.receive(me.node(), vec![(*statement).clone()], HEARD_MS)
                .unwrap();
        }
        log
    }

    fn call(
        &self,
        log: &mut MembershipLog,
        caller: &NodeKey,
        shown: &[&SignedStatement],
        skew_ms: i64,
    ) {
        let shown = Vec::from_iter(
            shown
                .iter()
                .filter_map(|statement| self.log.with_chain(statement)),
        );
        log.hear_refused(self.desktop.node(), caller.node(), &shown, skew_ms);
    }

    /// Returns whether the server and the thief may write.
    fn writers(&self, log: &MembershipLog) -> [bool; 2] {
        [&self.server, &self.thief].map(|key| log.may_write(key.node()))
    }
}

#[test]
fn a_node_that_meets_the_thief_first_trusts_neither_until_it_is_settled() {
    for scene in TheftScene::with_each_founder() {
        let TheftScene {
            server,
            thief,
            desktop,
            ..
        } = &scene;
        let honest = scene.forget(server, thief, 10);
        let false_one = scene.forget(thief, server, 20);
        let mut log = scene.log_after(desktop, &[&false_one]);
        assert_eq!(log.list_unheard(0), [server.node()].into());

        scene.call(&mut log, server, &[&honest], 0);
        assert_eq!(scene.writers(&log), [false, false]);
        assert!(log.is_member(thief.node()) && !log.contains(&honest));
        let dispute = MemberDispute {
            accuser: server.node(),
            accused: thief.node(),
        };
        assert_eq!(log.list_disputes(), [dispute]);

        let mut restarted = MembershipLog::new(log.cell());
        restarted
            .add_trusted(
                log.statements()
                    .map(|(_, statement)| statement.clone())
                    .collect(),
            )
            .unwrap();
        restarted.restore_disputes(desktop.node(), log.dispute_ledger().clone());
        assert_eq!(scene.writers(&restarted), [false, false]);

        log.settle_against(desktop.node(), thief.node());
        scene.call(&mut log, thief, &[&false_one], 0);
        log.receive(desktop.node(), vec![false_one.clone()], HEARD_MS)
            .unwrap();
        assert_eq!(scene.writers(&log), [true, false]);
        assert_eq!(log.list_disputes(), []);
        assert_eq!(
            log.digest(),
            scene.log_after(server, &[&honest, &false_one]).digest()
        );
    }
}

#[test]
fn a_call_changes_nothing_if_the_revocation_is_later_or_the_caller_has_had_its_say() {
    for scene in TheftScene::with_each_founder() {
        let TheftScene {
            server,
            thief,
            desktop,
            ..
        } = &scene;
        let informed = scene.log_after(desktop, &[&scene.forget(server, thief, 10)]);

        // The thief's clock is right, or is behind both at the signing and at the call.
        for (signed_ms, skew_ms) in [(HEARD_MS + 1, 0), (1, -500)] {
            let mut log = informed.clone();
            scene.call(
                &mut log,
                thief,
                &[&scene.forget(thief, server, signed_ms)],
                skew_ms,
            );
            assert_eq!(
                (scene.writers(&log), log.list_disputes()),
                ([true, false], vec![])
            );
        }

        let mut log = informed.clone();
        scene.call(&mut log, thief, &[], 0);
        scene.call(&mut log, thief, &[&scene.forget(thief, server, 0)], 0);
        assert_eq!(
            (scene.writers(&log), log.list_disputes()),
            ([true, false], vec![])
        );
        assert!(log.list_unheard(0).is_empty());

        // A revocation of a bystander contests nothing.
        let mut log = informed;
        scene.call(&mut log, thief, &[&scene.forget(thief, &scene.other, 0)], 0);
        assert!(log.may_write(scene.other.node()) && log.list_disputes().is_empty());
    }
}

#[test]
fn both_revocations_from_a_member_open_a_dispute_in_either_order() {
    for scene in TheftScene::with_each_founder() {
        let TheftScene {
            server,
            thief,
            desktop,
            other,
            ..
        } = &scene;
        let honest = scene.forget(server, thief, 10);
        let false_one = scene.forget(thief, server, 2 * HEARD_MS);
        for order in [[&honest, &false_one], [&false_one, &honest]] {
            let mut log = scene.log_after(desktop, &order);
            assert_eq!(scene.writers(&log), [false, false]);

            // Another member's decision does not settle the dispute on this node.
            log.receive(
                desktop.node(),
                vec![scene.forget(other, thief, 30)],
                HEARD_MS,
            )
            .unwrap();
            if order[0] == &false_one {
                assert_eq!(scene.writers(&log), [false, false]);
            }
            log.settle_against(desktop.node(), thief.node());
            assert_eq!(
                (scene.writers(&log), log.list_disputes()),
                ([true, false], vec![])
            );
        }
    }
}

#[test]
fn a_machine_that_the_thief_admits_later_cannot_decide_for_it() {
    for scene in TheftScene::with_each_founder() {
        let TheftScene {
            server,
            thief,
            desktop,
            ..
        } = &scene;
        let accomplice = NodeKey::from_seed([9; 32]);
        let admission = certificate(thief, scene.log.cell(), accomplice.node(), "m").unwrap();
        let mut log = scene.log_after(
            desktop,
            &[&admission, &scene.forget(&accomplice, server, 20)],
        );

        scene.call(&mut log, server, &[&scene.forget(server, thief, 10)], 0);
        assert!(log.is_suspended(accomplice.node()));
        log.settle_against(desktop.node(), thief.node());
        assert_eq!(scene.writers(&log), [true, false]);
        assert!(!log.is_member(accomplice.node()) && log.list_disputes().is_empty());
    }
}

#[test]
fn a_void_revocation_lets_its_subject_return_only_on_that_node_itself() {
    for scene in TheftScene::with_each_founder() {
        let TheftScene {
            server,
            thief,
            desktop,
            other,
            ..
        } = &scene;
        let statements = [
            &scene.forget(thief, other, 20),
            &scene.forget(server, thief, 10),
        ];
        assert!(scene.log_after(other, &statements).may_write(other.node()));

        let mut log = scene.log_after(desktop, &statements);
        assert!(!log.may_write(other.node()) && log.may_write(server.node()));
        log.settle_against(desktop.node(), thief.node());
        assert!(log.may_write(other.node()));
    }
}

#[test]
fn a_refused_node_is_shown_only_its_own_revocation_and_can_judge_it() {
    for scene in TheftScene::with_each_founder() {
        let TheftScene {
            server,
            thief,
            desktop,
            other,
            ..
        } = &scene;
        let false_one = scene.forget(thief, server, 20);
        let log = scene.log_after(desktop, &[&false_one, &scene.forget(thief, other, 20)]);
        let shown = log.revocations_for(desktop.node(), server.node());
        assert_eq!(
            Vec::from_iter(shown.iter().map(|chained| &chained.revocation)),
            [&false_one]
        );

        assert!(scene.log.is_revoked_by(server.node(), &shown));
        let forewarned = scene.log_after(server, &[&scene.forget(server, thief, 10)]);
        assert!(!forewarned.is_revoked_by(server.node(), &shown));
    }
}

#[test]
fn only_a_reader_of_its_time_passes_on_the_commits_of_a_former_member() {
    for mut scene in TheftScene::with_each_founder() {
        let early = NodeKey::from_seed([5; 32]);
        let late = NodeKey::from_seed([6; 32]);
        let former = NodeKey::from_seed([7; 32]);
        for (key, time_ms) in [(&early, 9), (&late, 11), (&former, 9)] {
            let body = StatementBody::ReadOnlyCertificate(MemberCertificate {
                cell: scene.log.cell(),
                subject: key.node(),
                issuer: scene.server.node(),
                serial: time_ms,
                time_ms,
                name: "reader".to_owned(),
            });
            scene
                .log
                .add(vec![SignedStatement::sign(&scene.server, &body)])
                .unwrap();
        }

        let revocations = [&scene.thief, &former].map(|key| scene.forget(&scene.server, key, 10));
        let log = scene.log_after(&scene.desktop, &revocations.each_ref());
        let thief = scene.thief.node();
        assert!(log.may_pass_on(early.node(), thief));
        for other in [&late, &former, &scene.other, &scene.thief] {
            assert!(!log.may_pass_on(other.node(), thief));
        }
        assert!(
            !log.may_pass_on(early.node(), former.node()),
            "a former reader never wrote"
        );
        assert!(!log.may_pass_on(early.node(), late.node()));
    }
}

#[test]
fn the_call_of_one_victim_does_not_silence_another() {
    for scene in TheftScene::with_each_founder() {
        let honest = scene.forget(&scene.server, &scene.thief, 10);
        let false_ones =
            [&scene.other, &scene.server].map(|key| scene.forget(&scene.thief, key, 20));
        let mut log = scene.log_after(&scene.desktop, &false_ones.each_ref());

        scene.call(&mut log, &scene.other, &[], 0);
        assert_eq!(scene.writers(&log), [false, true]);
        scene.call(&mut log, &scene.server, &[&honest], 0);
        assert_eq!(scene.writers(&log), [false, false]);
    }
}

//! Decides whether a node has received a volume, or the list of volumes, for the first time. Pure.
//!
//! A member that is itself still joining can have commits from its own folder. Such a member proves nothing about
//! the volume, unless no member knows more.

/// What one member has said about a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum MemberWord {
    /// The member has received the volume, and the volume has commits.
    HasCommits {
        /// Whether this node has admitted those commits.
        are_here: bool,
    },
    /// The member knows that the volume has no commit.
    HasNone,
    /// The member has not received the volume either.
    Awaits {
        /// Whether this node has admitted the member's own commits.
        are_here: bool,
    },
    /// The member does not store the volume, and cannot tell.
    CannotTell,
}

/// What a node knows of one other member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct MemberEvidence {
    /// The member's answer in this run, if it has given one.
    pub(super) word: Option<MemberWord>,
    pub(super) is_connected: bool,
    /// Whether the member is to store the volume.
    pub(super) is_host: bool,
    /// Whether this node's view has a head of the member.
    pub(super) has_head_here: bool,
}

impl MemberEvidence {
    fn awaits(&self) -> bool {
        matches!(self.word, Some(MemberWord::Awaits { .. }))
    }

    /// Whether the member is known to have nothing that this node lacks.
    fn adds_nothing(&self) -> bool {
        matches!(
            self.word,
            Some(MemberWord::Awaits { are_here: true } | MemberWord::HasNone)
        )
    }
}

/// What a node knows of a volume that it awaits.
#[derive(Clone, Debug, Default)]
pub(super) struct ReceiptEvidence {
    pub(super) members: Vec<MemberEvidence>,
    /// Whether a head was announced that this node lacks.
    pub(super) lacks_announced_head: bool,
    /// Whether this node has had the volume, and has lost it.
    pub(super) is_lost: bool,
    /// Whether this node has any commit of the volume.
    pub(super) has_commits: bool,
}

/// Returns whether the node may show the volume to clients.
pub(super) fn has_received(evidence: &ReceiptEvidence) -> bool {
    let members = &evidence.members;
    let has_said = |word| members.iter().any(|member| member.word == Some(word));
    if has_said(MemberWord::HasCommits { are_here: true }) {
        return true;
    }

    // No member in reach can name newer heads. A head that is here then suffices, unless its author may be a joining node
    // while an absent host knows more.
    let may_confirm = |member: &MemberEvidence| {
        member.is_connected && !member.awaits() && member.word != Some(MemberWord::CannotTell)
    };
    let hosts = || members.iter().filter(|member| member.is_host);
    let is_accounted_for = |host: &MemberEvidence| host.has_head_here || host.adds_nothing();
    let proves_receipt = |member: &MemberEvidence| match member.word {
        Some(MemberWord::HasCommits { .. }) => member.has_head_here,
        None => member.has_head_here && hosts().all(is_accounted_for),
        Some(_) => false,
    };
    if !members.iter().any(may_confirm) && members.iter().any(proves_receipt) {
        return true;
    }

    if evidence.lacks_announced_head || has_said(MemberWord::HasCommits { are_here: false }) {
        return false;
    }
    let is_all_here = hosts().all(MemberEvidence::adds_nothing);
    if evidence.is_lost {
        // A member that has joined after the loss has never heard of the volume, or has only its own commits.
        let is_from_joiner = members
            .iter()
            .any(|member| member.awaits() && member.has_head_here);
        return is_all_here && evidence.has_commits && !is_from_joiner;
    }
    has_said(MemberWord::HasNone) || is_all_here
}

/// What a node may do about the list of volumes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ListVerdict {
    Wait,
    /// Clients are served, until a member appears that knows more.
    ServeForNow,
    /// A member that has the list has answered.
    Received,
    /// All members are as new as this node.
    NobodyKnowsMore,
}

/// Judges the list of volumes. Each answer implies that the member's settings have arrived.
///
/// `may_meet_older_cell` says that the node has admitted itself with a secret, and may yet find a host that knows more.
pub(super) fn judge_list(members: &[MemberEvidence], may_meet_older_cell: bool) -> ListVerdict {
    let knows_list = |member: &MemberEvidence| member.word.is_some() && !member.awaits();
    if members.iter().any(knows_list) {
        ListVerdict::Received
    } else if !members.iter().all(MemberEvidence::awaits) {
        ListVerdict::Wait
    } else if may_meet_older_cell {
        ListVerdict::ServeForNow
    } else {
        ListVerdict::NobodyKnowsMore
    }
}

#[cfg(test)]
mod tests {
    use super::MemberWord::{Awaits, CannotTell, HasCommits, HasNone};
    use super::*;

    const ARRIVED: Option<MemberWord> = Some(HasCommits { are_here: true });
    const ON_THE_WAY: Option<MemberWord> = Some(HasCommits { are_here: false });
    const JOINING: Option<MemberWord> = Some(Awaits { are_here: true });

    fn connected(word: Option<MemberWord>) -> MemberEvidence {
        MemberEvidence {
            word,
            is_connected: true,
            is_host: word != Some(CannotTell),
            has_head_here: false,
        }
    }

    fn away(word: Option<MemberWord>) -> MemberEvidence {
        MemberEvidence {
            is_connected: false,
            ..connected(word)
        }
    }

    fn evidence_of(members: &[MemberEvidence]) -> ReceiptEvidence {
        ReceiptEvidence {
            members: members.to_vec(),
            ..ReceiptEvidence::default()
        }
    }

    #[test]
    fn a_volume_is_received_once_a_member_that_has_it_agrees() {
        for (members, expected) in [
            (&[][..], true),
            (&[away(None)], false),
            (&[connected(None)], false),
            (&[connected(ON_THE_WAY)], false),
            (&[away(ON_THE_WAY)], false),
            (&[connected(ARRIVED), connected(ON_THE_WAY)], true),
            (&[connected(Some(HasNone)), away(None)], true),
            (&[connected(Some(HasNone)), connected(ON_THE_WAY)], false),
            (&[connected(JOINING), away(None)], false),
            (&[connected(JOINING), away(JOINING)], true),
            (&[connected(Some(Awaits { are_here: false }))], false),
            (&[connected(Some(CannotTell)), away(None)], false),
            (&[connected(Some(CannotTell))], true),
        ] {
            assert_eq!(has_received(&evidence_of(members)), expected, "{members:?}");
        }
    }

    #[test]
    fn an_announced_head_outweighs_a_member_that_has_none() {
        let evidence = ReceiptEvidence {
            lacks_announced_head: true,
            ..evidence_of(&[connected(Some(HasNone))])
        };
        assert!(!has_received(&evidence));
    }

    #[test]
    fn a_lost_volume_is_received_only_with_commits() {
        let joiner = MemberEvidence {
            has_head_here: true,
            ..connected(JOINING)
        };
        for (members, has_commits, expected) in [
            (vec![], false, false),
            (vec![], true, true),
            (vec![connected(Some(HasNone))], false, false),
            (vec![connected(Some(HasNone)), away(None)], true, false),
            (vec![joiner], true, false),
            (vec![connected(ARRIVED), away(None)], true, true),
        ] {
            let evidence = ReceiptEvidence {
                is_lost: true,
                has_commits,
                ..evidence_of(&members)
            };
            assert_eq!(has_received(&evidence), expected, "{evidence:?}");
        }
    }

    #[test]
    fn an_admitted_head_suffices_only_if_nobody_can_be_asked_or_knows_more() {
        for (author, other, expected) in [
            (away(None), None, true),
            (away(None), Some(connected(JOINING)), true),
            // The author may be a joining node.
            (away(None), Some(away(None)), false),
            (away(JOINING), Some(away(None)), false),
            (away(ON_THE_WAY), Some(away(None)), true),
            (connected(None), None, false),
            (connected(ON_THE_WAY), None, false),
        ] {
            let author = MemberEvidence {
                has_head_here: true,
                ..author
            };
            let members = Vec::from_iter([author].into_iter().chain(other));
            assert_eq!(
                has_received(&evidence_of(&members)),
                expected,
                "{members:?}"
            );
        }
    }

    #[test]
    fn the_list_needs_one_member_that_has_it_or_all_members() {
        use ListVerdict::{NobodyKnowsMore, Received, ServeForNow, Wait};
        for (members, is_seeking, expected) in [
            (&[][..], false, NobodyKnowsMore),
            (&[], true, ServeForNow),
            (&[connected(None)], true, Wait),
            (&[connected(JOINING)], true, ServeForNow),
            (&[connected(JOINING)], false, NobodyKnowsMore),
            (&[connected(JOINING), away(None)], false, Wait),
            (&[connected(ON_THE_WAY), away(None)], true, Received),
        ] {
            assert_eq!(judge_list(members, is_seeking), expected, "{members:?}");
        }
    }
}

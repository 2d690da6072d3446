//! Words the disputes, the cloned machines and a withheld join for `cellfs status` and the health.

use std::path::Path;

use cellfs_base::id::NodeId;
use cellfs_base::path::quote_for_shell;
use cellfs_network::peers::{ClonedIdentity, MemberDispute};

use super::{MemberService, member_argument};

/// Returns the warning of a service that has started without its join.
#[must_use]
pub fn explain_withheld_join(state: &Path) -> String {
    // Without the state directory, a pasted command could send the files of the default node.
    format!(
        "this node has not joined the cell that its setting `join` names, because that cell would get all its files, \
         with their history. To agree, run `cellfs serve --state {} --join TICKET --bring-files`. Otherwise remove \
         the setting, and start the node again",
        quote_for_shell(state)
    )
}

impl MemberService {
    /// Returns a sentence for each pair of nodes of which this node cannot tell which one is right.
    pub fn describe_disputes(&self) -> Vec<String> {
        let Some(peers) = self.peers() else {
            return Vec::new();
        };
        let all = peers.members();
        // One of the two is a former member, whose name may be in use again.
        let argument = |node: NodeId| {
            member_argument(
                node,
                all.iter().map(|member| (member.node, member.name.as_str())),
            )
        };

        let disputes = peers.list_disputes().into_iter();
        let describe = |dispute: MemberDispute| {
            let accuser = argument(dispute.accuser);
            let accused = argument(dispute.accused);
            format!(
                "{accuser} has forgotten {accused}, but was forgotten itself. One of them may be stolen, so this node \
                 sends files to neither. Name the one that must go, on this machine: `cellfs node forget {accused} \
                 --stolen` or `cellfs node forget {accuser} --stolen`"
            )
        };
        disputes.map(describe).collect()
    }

    /// Returns a sentence while the node stays alone, because nobody has agreed to its join.
    pub fn describe_withheld_join(&self) -> Option<String> {
        (self.options.is_join_withheld && self.others().is_empty())
            .then(|| explain_withheld_join(&self.options.state))
    }

    /// Returns a sentence for each member that runs on two machines.
    pub fn describe_clones(&self) -> Vec<String> {
        let clones = self
            .peers()
            .map(|peers| peers.list_clones())
            .unwrap_or_default();
        let describe = |clone: ClonedIdentity| {
            format!(
                "two machines, at {}, run with the identity of {}, so only one of them is in sync. Repeat the start \
                 command of the copy with: --new-identity --join TICKET --name NAME",
                clone.addrs,
                self.name_of(clone.node)
            )
        };
        clones.into_iter().map(describe).collect()
    }
}

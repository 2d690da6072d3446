//! Decides which node a `mount` or `serve` starts, and whether that node may move into another cell. Pure.
//!
//! Invariant: files reach another cell only by [`StartChoice::Move`], which needs a command that names their node and
//! never follows from the ticket of a named cell.

use std::path::PathBuf;

use cellfs_base::id::NodeId;
use cellfs_cell::members::standing::NodeStanding;

/// A state directory, which may be unused.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::cli) struct LocalNode {
    pub(in crate::cli) state: PathBuf,
    pub(in crate::cli) standing: NodeStanding,
    pub(in crate::cli) is_default: bool,
}

/// Where `--join` leads.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::cli) enum JoinGoal {
    /// The command joins nothing, or a secret decides.
    Nowhere,
    Ticket {
        cell: NodeId,
        is_named: bool,
    },
    /// The nodes that have answered at the hosts.
    Hosts(Vec<NodeId>),
}

/// How a command has chosen its node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::cli) enum ChoiceOrigin {
    /// By `--state`, by `CELLFS_STATE`, by one of the node's own folders, or as `serve`. These name the node.
    Naming,
    /// By `--cell`, for a directory that is not yet a folder of that cell.
    CellFlag,
}

/// What a command says about its node.
#[derive(Clone, Debug)]
pub(in crate::cli) struct StartRequest {
    pub(in crate::cli) chosen: Option<(LocalNode, ChoiceOrigin)>,
    pub(in crate::cli) has_folder: bool,
    pub(in crate::cli) goal: JoinGoal,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::cli) enum StartChoice {
    /// The node starts, joins its first cell, or finds its own again. It refuses other cells by itself.
    Use(LocalNode),
    /// The node is alone, and goes into the other cell with all that it has.
    Move(LocalNode),
    NewCell,
    /// The ticket of a named cell would make the default node.
    RefuseAsDefault,
    /// The command has chosen a node of another cell, and may not move it.
    RefuseOtherCell(LocalNode),
}

impl JoinGoal {
    fn is_named(&self) -> bool {
        matches!(self, Self::Ticket { is_named: true, .. })
    }

    fn leads_into_cell_of(&self, node: &LocalNode) -> bool {
        let Some(membership) = node.standing.membership() else {
            return false;
        };
        match self {
            Self::Nowhere => false,
            Self::Ticket { cell, .. } => *cell == membership.cell,
            Self::Hosts(found) => membership.others.iter().any(|(id, _)| found.contains(id)),
        }
    }

    /// Returns whether the goal is another cell than that of a used node, or may turn out to be.
    fn leads_away_from(&self, node: &LocalNode) -> bool {
        let membership = node.standing.membership();
        match self {
            Self::Nowhere => false,
            _ if self.leads_into_cell_of(node) => false,
            Self::Ticket { .. } => true,
            // A member takes a silent host for an old address of its cell. Any other node waits for it, and joins.
            Self::Hosts(found) => membership
                .filter(|membership| membership.is_member)
                .is_none_or(|membership| found.iter().any(|id| *id != membership.node)),
        }
    }
}

impl LocalNode {
    pub(in crate::cli) fn is_member(&self) -> bool {
        self.standing
            .membership()
            .is_some_and(|cell| cell.is_member)
    }

    pub(in crate::cli) fn has_company(&self) -> bool {
        match &self.standing {
            NodeStanding::InCell(cell) => cell.is_member && !cell.others.is_empty(),
            NodeStanding::Unreadable => true,
            NodeStanding::Unused | NodeStanding::WithoutCell => false,
        }
    }
}

/// Chooses among the nodes of this machine. `named` has those of the named cells.
pub(in crate::cli) fn choose_start(
    request: StartRequest,
    default: LocalNode,
    named: Vec<LocalNode>,
) -> StartChoice {
    let goal = &request.goal;
    if let Some((node, origin)) = request.chosen {
        return judge_chosen(node, origin, goal);
    }
    let mut all = [default.clone()].into_iter().chain(named);
    if let Some(node) = all.find(|node| goal.leads_into_cell_of(node)) {
        return StartChoice::Use(node);
    }

    if goal.is_named() {
        return StartChoice::NewCell;
    }
    if !request.has_folder || default.standing == NodeStanding::Unused {
        return judge_chosen(default, ChoiceOrigin::Naming, goal);
    }
    // A lone node has no member that a silent host could be.
    let is_silent = *goal == JoinGoal::Hosts(Vec::new());
    if goal.leads_away_from(&default) || is_silent && !default.has_company() {
        StartChoice::NewCell
    } else {
        StartChoice::Use(default)
    }
}

fn judge_chosen(node: LocalNode, origin: ChoiceOrigin, goal: &JoinGoal) -> StartChoice {
    if node.standing == NodeStanding::Unused {
        return if node.is_default && goal.is_named() {
            StartChoice::RefuseAsDefault
        } else {
            StartChoice::Use(node)
        };
    }
    if !goal.leads_away_from(&node) {
        StartChoice::Use(node)
    } else if goal.is_named() {
        StartChoice::RefuseOtherCell(node)
    } else if node.has_company() {
        StartChoice::Use(node)
    } else if origin == ChoiceOrigin::Naming {
        StartChoice::Move(node)
    } else {
        StartChoice::RefuseOtherCell(node)
    }
}

#[cfg(test)]
mod tests {
    use cellfs_cell::members::standing::StoredMembership;

    use super::*;

    const OWN_CELL: NodeId = NodeId([1; 32]);
    const SELF: NodeId = NodeId([2; 32]);
    const MEMBER: NodeId = NodeId([3; 32]);
    const STRANGER: NodeId = NodeId([4; 32]);

    fn in_cell(is_member: bool, has_others: bool) -> NodeStanding {
        NodeStanding::InCell(StoredMembership {
            cell: OWN_CELL,
            node: SELF,
            is_member,
            others: Vec::from_iter(has_others.then(|| (MEMBER, "laptop".to_owned()))),
        })
    }

    fn node(standing: NodeStanding, is_default: bool) -> LocalNode {
        LocalNode {
            state: PathBuf::new(),
            standing,
            is_default,
        }
    }

    fn ticket(cell: NodeId, is_named: bool) -> JoinGoal {
        JoinGoal::Ticket { cell, is_named }
    }

    fn mount_new_directory(default: &NodeStanding, goal: JoinGoal) -> StartChoice {
        let request = StartRequest {
            chosen: None,
            has_folder: true,
            goal,
        };
        choose_start(request, node(default.clone(), true), Vec::new())
    }

    #[test]
    fn no_request_takes_a_node_into_another_cell_without_naming_it() {
        let standings = [
            NodeStanding::Unused,
            NodeStanding::WithoutCell,
            in_cell(true, false),
            in_cell(true, true),
            in_cell(false, false),
            in_cell(false, true),
        ];
        let foreign_goals = [
            ticket(STRANGER, false),
            ticket(STRANGER, true),
            JoinGoal::Hosts(vec![STRANGER]),
        ];
        let origins = [
            None,
            Some(ChoiceOrigin::Naming),
            Some(ChoiceOrigin::CellFlag),
        ];
        let mut moves = 0;
        for standing in &standings {
            for goal in &foreign_goals {
                for origin in origins {
                    for has_folder in [false, true] {
                        let default = node(standing.clone(), true);
                        let request = StartRequest {
                            chosen: origin.map(|origin| (default.clone(), origin)),
                            has_folder,
                            goal: goal.clone(),
                        };
                        let case = format!("{request:?}");
                        let is_named = origin.map_or(!has_folder, |by| by == ChoiceOrigin::Naming);
                        match choose_start(request, default, Vec::new()) {
                            StartChoice::Move(moved) => {
                                assert!(is_named && !goal.is_named(), "{case}");
                                assert!(!moved.has_company(), "{case}");
                                moves += 1;
                            }
                            StartChoice::Use(used) => {
                                let is_unused = used.standing == NodeStanding::Unused;
                                assert!(is_unused || used.has_company(), "{case}");
                                assert!(!goal.is_named(), "{case}");
                            }
                            _ => {}
                        }
                    }
                }
            }
        }
        assert_eq!(moves, 4 * 2 * 3);
    }

    #[test]
    fn a_new_directory_makes_a_cell_only_for_another_cell() {
        let alone = in_cell(true, false);
        let member = in_cell(true, true);
        let left = in_cell(false, true);
        for (default, goal, makes_cell) in [
            (&NodeStanding::Unused, ticket(STRANGER, false), false),
            (&NodeStanding::Unused, ticket(STRANGER, true), true),
            (&alone, JoinGoal::Nowhere, false),
            (&alone, ticket(STRANGER, false), true),
            (&alone, JoinGoal::Hosts(Vec::new()), true),
            (&alone, JoinGoal::Hosts(vec![SELF]), false),
            (&member, ticket(OWN_CELL, true), false),
            (&member, JoinGoal::Hosts(Vec::new()), false),
            (&member, JoinGoal::Hosts(vec![STRANGER, MEMBER]), false),
            (&member, JoinGoal::Hosts(vec![STRANGER]), true),
            (&left, ticket(OWN_CELL, false), false),
        ] {
            let case = format!("{default:?} {goal:?}");
            let expected = if makes_cell {
                StartChoice::NewCell
            } else {
                StartChoice::Use(node(default.clone(), true))
            };
            assert_eq!(mount_new_directory(default, goal), expected, "{case}");
        }
    }

    #[test]
    fn a_ticket_goes_to_the_named_cell_that_it_is_for() {
        let named = node(in_cell(true, true), false);
        let request = StartRequest {
            chosen: None,
            has_folder: true,
            goal: ticket(OWN_CELL, true),
        };
        let default = node(NodeStanding::Unused, true);
        let choice = choose_start(request, default, vec![named.clone()]);
        assert_eq!(choice, StartChoice::Use(named));
    }
}

//! Steps that let old versions expire: policies, `gc`, and the passing of time.

use std::time::Duration;

use super::{Step, StepResult, require};
use crate::whole_cell::cell::Cell;
use crate::whole_cell::checks::settle;
use crate::whole_cell::ledger::{Node, Period, Policy};

/// Longer than the shortest policy, and than the resolution of times in commands.
pub(super) const MOMENT: Duration = Duration::from_millis(1200);
/// The days of one `pass-month`. Two of them stay within the daily states of the policy `month`.
const MONTH_DAYS: i64 = 40;

pub fn read_policy(cell: &Cell, node: Node) -> Option<Policy> {
    let report = cell.run(node, &["volume", "retention", "--json"]).json();
    let period = match report.get("policy")?["keep_within"].as_u64() {
        None => Period::Forever,
        Some(1) => Period::Second,
        Some(_) => Period::Month,
    };
    Some(Policy {
        period,
        cuts_history: period != Period::Forever && !report["history"].is_null(),
    })
}

pub(super) fn set_policy(cell: &mut Cell, step: &Step) -> StepResult {
    let node = step.node(0);
    let name = step.word(1);
    let (period, flags) = match name.trim_end_matches("+history") {
        "second" => (
            Period::Second,
            "--keep-within 1s --keep-daily 0 --keep-monthly 0",
        ),
        "month" => (
            Period::Month,
            "--keep-within 30d --keep-daily 60 --keep-monthly 24",
        ),
        _ => (Period::Forever, "--keep-all"),
    };
    let policy = Policy {
        period,
        cuts_history: name.ends_with("+history"),
    };
    let history = if policy.cuts_history {
        "--history"
    } else {
        "--no-history"
    };
    let mut args = vec!["volume", "retention", "--yes", history];
    args.extend(flags.split(' '));
    let is_newest = cell.ledger.attempt_policy(node, policy);
    cell.apply_expiry();
    cell.run(node, &args).accept()?;
    if is_newest {
        let mut informed = cell.running();
        informed.retain(|member| read_policy(cell, *member) == Some(policy));
        cell.ledger.confirm_policy(policy, &informed);
    }
    Ok(())
}

pub(super) fn collect(cell: &mut Cell, step: &Step) -> StepResult {
    std::thread::sleep(MOMENT);
    cell.run(step.node(0), &["node", "gc"]).accept().map(drop)
}

/// Leaves the cell alone for two rounds of upkeep, after which the nodes have renewed their caches.
pub(super) fn rest(_: &mut Cell, _: &Step) -> StepResult {
    std::thread::sleep(Duration::from_secs(11));
    Ok(())
}

/// Switches the whole cell off for more than a month.
pub(super) fn pass_month(cell: &mut Cell, _: &Step) -> StepResult {
    let members = cell.members();
    let has_right_clocks = members
        .iter()
        .all(|member| cell.ledger.clock_error(*member) == 0);
    require(has_right_clocks && cell.days_passed < 2 * MONTH_DAYS)?;
    settle(cell)?;
    members.iter().try_for_each(|member| cell.stop(*member))?;
    cell.days_passed += MONTH_DAYS;
    cell.ledger.pass_month();
    settle(cell)
}

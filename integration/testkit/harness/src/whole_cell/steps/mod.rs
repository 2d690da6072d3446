//! The table of all steps, and their text form.
//!
//! To add a step, write its function in a module below and add a row to `STEP_KINDS`. The function
//! tells the ledger what it attempts, runs the command, and checks the command's answer against the
//! disks. It must accept any state of the cell, because shrinking removes earlier steps. If a fault
//! needs several steps in a row, also add a motif to `generate.rs`.

mod containers;
mod conversions;
pub mod copies;
pub mod files;
mod huge_files;
mod leaders;
mod limits;
mod links;
pub mod machines;
mod members;
mod mirrors;
mod moving_out;
mod open_files;
pub mod ordering;
mod programs;
mod purges;
mod pushes;
mod restores;
mod retention;
mod stores;
mod undo;

use std::fmt;

use super::catalog::StepCatalog;
use super::cell::{Cell, MACHINES, name_of};
use super::checks::{check_content_spreads, settle};
use super::ledger::Node;
use super::sequence::Violation;
use Parameter::{Machine, Member, Running, Word};
pub use limits::{LimitHistory, review_limits};
pub use machines::Backup;
pub use mirrors::{MirrorServer, check_mirror_follows};
pub use programs::{ProgramHistory, check_repository};
pub use retention::read_policy;
pub use stores::check_store;

pub const FILE: Parameter = Word(&["a/1", "a/2", "b/1", "b/2", "top"]);
const PATH: Parameter = Word(&["a/1", "a/2", "b/1", "b/2", "top", "a", "b"]);
const SYNCED: Parameter = Word(&["a/1", "a/2", "b/1", "b/2", "top", ".env", "never"]);
pub const SIZE: Parameter = Word(&["small", "large"]);
const KEEP: Parameter = Word(&["share", "none", "all"]);
const LEVEL: Parameter = Word(&["1", "2", "quorum", "all"]);
const POLICY: Parameter = Word(&["all", "month", "month+history", "second", "second+history"]);

/// The kinds of steps that real and simulated cells share, by feature. A simulated cell skips those that need programs.
#[rustfmt::skip]
pub(super) const STEP_KINDS: &[StepKind] = &[
    kind("files", "write", &[Running, FILE, SIZE], files::write),
    kind("files", "append", &[Running, FILE], files::append),
    kind("files", "copy", &[Running, FILE, FILE], files::copy),
    kind("files", "delete", &[Running, FILE], files::delete),
    kind("files", "settle", &[], |cell, _| settle(cell)),
    kind("gateways", "put", &[Running, FILE, SIZE, LEVEL], files::put),
    kind("gateways", "ask-leader", &[Running, FILE, SIZE, Word(&["lazy"])], leaders::put_and_ask_leader),
    kind("gateways", "batch", &[Running, FILE, FILE, SIZE], files::batch),
    kind("gateways", "push", &[Running, FILE, SIZE], files::push),
    kind("gateways", "push-change", &[Running, Word(&["a", "b"]), Word(&["edit", "move"])], pushes::push_change),
    kind("gateways", "share", &[Running, FILE], links::share_and_revoke),
    kind("gateways", "delete-shared", &[Running, FILE, Word(&["settled", "at-once"])], links::delete_shared),
    kind("gateways", "sftp", &[Running, FILE, SIZE], containers::upload),
    kind("gateways", "sftp-resume", &[Running, FILE, SIZE], containers::resume_upload),
    kind("gateways", "check-out", &[Running], containers::check_out),
    kind("members", "replace-secret", &[Running], containers::replace_secret),
    kind("objects", "add", &[Running, SIZE, Word(&["command", "http"])], files::add_object),
    kind("objects", "add-file", &[Running, FILE], files::add_file),
    kind("objects", "remove-object", &[Running], files::remove_object),
    kind("local", "write-local", &[Running], files::write_local),
    kind("local", "sed-local", &[Running], files::sed_local),
    kind("programs", "git-commit", &[Running], programs::commit_in_repository),
    kind("programs", "git-gc", &[Running], programs::pack_repository),
    kind("programs", "use-store", &[Running], stores::run_program),
    kind("programs", "take-store", &[Running], stores::take_side),
    kind("programs", "save-unchanged", &[Running, FILE], programs::save_unchanged),
    kind("programs", "trash", &[Running, FILE], programs::move_to_trash),
    kind("programs", "save", &[Running, FILE, SIZE, Word(&["removal", "backup"])], programs::save),
    kind("programs", "rotate", &[Running, Word(&["a", "b"]), SIZE, Word(&["committed", "new"]), Word(&["sync", "kill"])], open_files::rotate),
    kind("copies", "spread", &[], |cell, _| settle(cell).and_then(|()| check_content_spreads(cell))),
    kind("copies", "sync", &[Running, SYNCED, LEVEL], copies::sync),
    kind("copies", "replicas", &[Running, Word(&["1", "2", "all"])], copies::set_number),
    kind("copies", "keep", &[Member, KEEP], copies::set_keep),
    kind("copies", "drop", &[Running, FILE], copies::drop_file),
    kind("copies", "health", &[Running], copies::check_health),
    kind("volumes", "restrict", &[Running, Member], copies::restrict),
    kind("volumes", "put-restricted", &[Running, SIZE], copies::put_restricted),
    kind("volumes", "remove-volume", &[Running, SIZE], copies::remove_volume),
    kind("volumes", "edit-huge", &[Running], huge_files::write_and_edit),
    kind("limits", "quota", &[Running, Word(&["full", "1G", "none"])], limits::set_quota),
    kind("limits", "protect", &[Running, Word(&["on", "off"])], limits::protect),
    kind("limits", "second-disk", &[Member], limits::add_second_disk),
    kind("conversions", "write-blob", &[Running, FILE], conversions::write_blob),
    kind("conversions", "convert", &[Running, PATH, Word(&["plain", "force"])], conversions::convert),
    kind("retention", "policy", &[Running, POLICY], retention::set_policy),
    kind("retention", "gc", &[Running], retention::collect),
    kind("retention", "pass-month", &[], retention::pass_month),
    kind("retention", "rest", &[], retention::rest),
    kind("restores", "restore", &[Running, FILE, Word(&["file", "directory"]), Word(&["first", "previous"])], restores::restore),
    kind("restores", "restore-time", &[Running, Word(&["a", "b"])], restores::restore_by_time),
    kind("restores", "undo", &[Running, FILE, Word(&["edit", "deletion", "latest"])], undo::undo),
    kind("restores", "export", &[Member], restores::export),
    kind("restores", "umount-export", &[Running], moving_out::unmount_with_export),
    kind("purges", "purge", &[Running, PATH, Word(&["whole", "before", "at"])], purges::purge),
    kind("purges", "purge-beside-busy", &[Running, FILE, Word(&["whole", "before"])], open_files::purge_beside_busy_file),
    kind("purges", "accept", &[Running, PATH], purges::accept),
    kind("ordering", "order", &[Running, Word(&["a", "b"]), Word(&["on", "off"])], ordering::order),
    kind("ordering", "voters", &[Running, Word(&["self", "all"])], ordering::set_voters),
    kind("ordering", "write-voted", &[Running, FILE], ordering::write_voted),
    kind("mirrors", "mirror", &[Running, Word(&["push", "both"])], mirrors::add),
    kind("mirrors", "unmirror", &[Running], mirrors::remove),
    kind("mirrors", "server", &[Word(&["commit", "off", "on"])], mirrors::change_server),
    kind("mirrors", "roll-back", &[Running], mirrors::roll_back),
    kind("members", "join", &[Machine, KEEP], members::join),
    kind("members", "drain", &[Running, Member], members::drain),
    kind("members", "undrain", &[Running, Member], members::cancel_drain),
    kind("members", "leave", &[Running], members::leave),
    kind("members", "leave-export", &[Running], moving_out::leave_with_export),
    kind("members", "leave-together", &[Running, Running], members::leave),
    kind("losses", "force-leave", &[Running], members::force_leave),
    kind("losses", "forget", &[Running, Member], members::forget),
    kind("losses", "forget-stolen", &[Running, Member], members::forget_stolen),
    kind("losses", "back-up", &[Member], machines::back_up),
    kind("losses", "restore-backup", &[Member], machines::restore_backup),
    kind("clocks", "clock", &[Member, Word(&["ahead", "behind", "right"])], machines::set_clock),
    kind("outages", "stop", &[Running], |cell, step| cell.stop(step.node(0))),
    kind("outages", "start", &[Member], |cell, step| cell.start(step.node(0))),
    kind("outages", "run-only", &[Member], machines::run_only),
    kind("outages", "kill", &[Running], machines::kill),
    kind("outages", "write-and-kill", &[Running, FILE, SIZE], files::write_and_kill),
    kind("links", "write-paused", &[Running, FILE, SIZE], files::write_paused),
    kind("links", "rate", &[Running, Word(&["2M", "8M", "none"])], machines::limit_rate),
    kind("outages", "cut-off", &[Member], machines::cut_off),
];

/// Why a step ended early.
#[derive(Debug)]
pub enum Interruption {
    /// The step does not apply to the cell as it is, and did nothing.
    Skipped,
    /// The program refused. That breaks no property, but each test limits the refusals.
    Refused(String),
    Violated(Violation),
}

pub type StepResult<T = ()> = Result<T, Interruption>;

pub fn violate<T>(kind: &str, evidence: String) -> StepResult<T> {
    let kind = kind.to_owned();
    Err(Interruption::Violated(Violation { kind, evidence }))
}

/// Skips the step unless the condition holds.
pub fn require(condition: bool) -> StepResult {
    condition.then_some(()).ok_or(Interruption::Skipped)
}

#[derive(Clone, Copy, Debug)]
pub enum Parameter {
    /// A member whose node runs. The next such member stands in for any other machine.
    Running,
    /// A member. The next member stands in for any other machine.
    Member,
    Machine,
    Word(&'static [&'static str]),
}

impl Parameter {
    pub fn values(self) -> Vec<String> {
        match self {
            Word(words) => words.iter().map(|word| (*word).to_owned()).collect(),
            _ => (1..=MACHINES).map(name_of).collect(),
        }
    }
}

type StepFunction = fn(&mut Cell, &Step) -> StepResult;

#[derive(Debug)]
pub struct StepKind {
    /// The group of steps that a seed switches on or off together.
    pub feature: &'static str,
    pub name: &'static str,
    pub parameters: &'static [Parameter],
    function: StepFunction,
}

pub const fn kind(
    feature: &'static str,
    name: &'static str,
    parameters: &'static [Parameter],
    function: StepFunction,
) -> StepKind {
    StepKind {
        feature,
        name,
        parameters,
        function,
    }
}

/// A kind of step with its arguments, such as `write n1 a/1 large`.
#[derive(Clone, Debug)]
pub struct Step {
    kind: &'static StepKind,
    arguments: Vec<String>,
}

impl Step {
    pub fn name(&self) -> &'static str {
        self.kind.name
    }

    pub fn feature(&self) -> &'static str {
        self.kind.feature
    }

    pub(super) fn parse(text: &str, catalog: &StepCatalog) -> Result<Self, String> {
        let mut words = text.split_whitespace();
        let name = words.next().unwrap_or_default();
        let kind = catalog.find_kind(name);
        let kind = kind.ok_or_else(|| format!("no step is called {name:?}"))?;
        let arguments: Vec<_> = words.map(str::to_owned).collect();
        let values: Vec<_> = kind
            .parameters
            .iter()
            .map(|parameter| parameter.values())
            .collect();
        let mut pairs = values.iter().zip(&arguments);
        if arguments.len() != values.len()
            || !pairs.all(|(values, argument)| values.contains(argument))
        {
            return Err(format!("{text:?} needs one of each of {values:?}"));
        }
        Ok(Self { kind, arguments })
    }

    pub fn word(&self, index: usize) -> &str {
        &self.arguments[index]
    }

    pub fn node(&self, index: usize) -> Node {
        self.word(index)[1..].parse().expect("a node")
    }

    /// Replaces the machines that cannot take the step. Returns `None` if no machine can.
    pub fn assign_nodes(&self, cell: &Cell) -> Option<Self> {
        let mut step = self.clone();
        for (index, parameter) in self.kind.parameters.iter().enumerate() {
            let able = match parameter {
                Running => cell.running(),
                Member => cell.members(),
                Machine | Word(_) => continue,
            };
            let next = able
                .iter()
                .find(|candidate| **candidate >= self.node(index));
            step.arguments[index] = name_of(*next.or_else(|| able.first())?);
        }
        Some(step)
    }

    pub fn take(&self, cell: &mut Cell) -> StepResult {
        (self.kind.function)(cell, self)
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.kind.name)?;
        self.arguments
            .iter()
            .try_for_each(|argument| write!(f, " {argument}"))
    }
}

pub fn format_steps(steps: &[Step]) -> String {
    let steps: Vec<_> = steps.iter().map(Step::to_string).collect();
    steps.join("; ")
}

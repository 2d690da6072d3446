//! The cells of this machine: the default one and the named ones, each with a node of its own.
//!
//! `choice` finds the cell of a command, and `start_choice` that of `mount` and `serve`. `docs/dev/cells.md` has the
//! design.

pub(super) mod choice;
pub(super) mod folders;
pub(super) mod hints;
pub(super) mod new_cell;
pub(super) mod start_choice;
pub(super) mod summary;

use std::fs;
use std::path::{Path, PathBuf};

use cellfs_base::id::VolumeName;
use cellfs_base::named_cells::{self, DEFAULT_CELL};
use cellfs_cell::members::standing::NodeStanding;
use cellfs_control::failure::CommandResult;

use super::args::StateArgs;
use super::output::print_line;

/// A cell that commands find without `--state`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct LocalCell {
    pub(super) name: String,
    pub(super) state: PathBuf,
}

impl LocalCell {
    pub(super) fn new(name: &str) -> Self {
        Self {
            name: name.to_owned(),
            state: named_cells::state_of(name),
        }
    }

    /// Lists the default cell and the named ones, also those whose first start has failed.
    fn list_with_unused() -> Vec<Self> {
        let entries = fs::read_dir(named_cells::find_cells_dir());
        let mut names = Vec::new();
        for entry in entries.into_iter().flatten().flatten() {
            let name = entry.file_name().into_string().ok();
            names.extend(name.filter(|name| name != DEFAULT_CELL && parse_name(name).is_ok()));
        }
        names.sort();
        names.insert(0, DEFAULT_CELL.to_owned());
        names.iter().map(|name| Self::new(name)).collect()
    }

    /// Lists the cells that have a membership or volumes, the default one first.
    pub(super) fn list() -> Vec<Self> {
        let mut all = Self::list_with_unused();
        all.retain(Self::exists);
        all
    }

    /// Returns the cell that has this state directory.
    pub(super) fn with_state(state: &Path) -> Option<Self> {
        Self::list().into_iter().find(|cell| cell.state == state)
    }

    pub(super) fn exists(&self) -> bool {
        ["cell", "volumes"]
            .iter()
            .any(|name| self.state.join(name).exists())
    }

    pub(super) fn is_default(&self) -> bool {
        self.name == DEFAULT_CELL
    }

    pub(super) fn to_args(&self) -> StateArgs {
        StateArgs {
            state: None,
            cell: Some(self.name.clone()),
        }
    }
}

/// Parses `--cell`. The name becomes that of a directory and of a systemd unit.
pub(super) fn parse_name(text: &str) -> Result<String, &'static str> {
    let name = text.parse::<VolumeName>();
    name.map(String::from)
        .map_err(|_| "a cell's name has letters, digits, '.', '_' and '-', at most 100")
}

/// Returns the cells that a command covers together: all, if the machine has a named one and nothing has chosen a cell.
pub(super) fn list_unless_chosen(args: &StateArgs) -> Option<Vec<LocalCell>> {
    let all = LocalCell::list();
    (!args.is_chosen() && all.iter().any(|cell| !cell.is_default())).then_some(all)
}

/// Like [`list_unless_chosen`], but without the cells that the machine has left, unless it has left all.
pub(super) fn list_joined_unless_chosen(args: &StateArgs) -> Option<Vec<LocalCell>> {
    let has_left = |cell: &LocalCell| {
        let standing = NodeStanding::read(&cell.state);
        standing
            .membership()
            .is_some_and(|membership| !membership.is_member)
    };
    let (left, joined): (Vec<_>, Vec<_>) =
        list_unless_chosen(args)?.into_iter().partition(has_left);
    Some(if joined.is_empty() { left } else { joined })
}

/// Runs a command for each cell, below a line with the cell's name. A failure does not keep it from the next cell.
pub(super) fn run_for_each(
    cells: &[LocalCell],
    mut run: impl FnMut(&StateArgs) -> CommandResult<()>,
) -> CommandResult<()> {
    let mut failures = Vec::new();
    for cell in cells {
        print_line(format!("Cell {}:", cell.name))?;
        if let Err(failure) = run(&cell.to_args()) {
            failures.push(hints::attribute_failure(failure, &cell.name));
        }
    }
    super::fail_with_last(failures)
}

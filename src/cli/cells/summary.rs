//! What `cellfs status` says about the other cells of this machine.

use std::path::{Path, PathBuf};

use cellfs_control::client::ControlClient;
use cellfs_control::failure::CommandResult;
use cellfs_control::lock::StateLock;
use cellfs_health::commands::VerdictAge;
use serde::Serialize;

use super::{LocalCell, folders};
use crate::cli::output::TextTable;
use crate::cli::restart::describe_outdated_program;
use crate::cli::status::ask_for_overview;

/// Another cell of this machine.
#[derive(Debug, Serialize)]
pub(in crate::cli) struct OtherCell {
    name: String,
    running: bool,
    /// The directories that the cell has mounted, now or earlier.
    folders: Vec<String>,
    #[serde(skip)]
    state: PathBuf,
}

/// Lists the cells beside the one in `state`. A node that only `--state` finds has none.
pub(in crate::cli) fn list_others(state: &Path) -> Vec<OtherCell> {
    let mut cells = LocalCell::list();
    if cells.iter().all(|cell| cell.state != state) {
        return Vec::new();
    }
    cells.retain(|cell| cell.state != state);
    // The status of one cell must not fail for the damaged file of another.
    let known = folders::list_remembered().unwrap_or_default();
    let describe = |cell: LocalCell| {
        let own = known.iter().filter(|(owner, _)| *owner == cell);
        OtherCell {
            folders: own
                .map(|(_, folder)| folder.dir().display().to_string())
                .collect(),
            running: StateLock::is_held(&cell.state),
            name: cell.name,
            state: cell.state,
        }
    };
    cells.into_iter().map(describe).collect()
}

impl OtherCell {
    fn describe_state(&self) -> String {
        let name = &self.name;
        let overview = match ControlClient::try_connect(&self.state) {
            Ok(Some(mut client)) => ask_for_overview(&mut client, VerdictAge::Recent),
            Ok(None) if self.running => return "Starting".to_owned(),
            Ok(None) if self.folders.is_empty() => {
                return format!("Stopped; to start it: cellfs serve --cell {name}");
            }
            Ok(None) => return format!("Stopped; to start it: cellfs mount --cell {name}"),
            Err(failure) => Err(failure),
        };
        match overview {
            Ok(overview) => match describe_outdated_program(&overview.status) {
                Some(warning) => format!("{}. Warning: {warning}", overview.summary.sentence),
                None => overview.summary.sentence,
            },
            Err(failure) => match failure.hint {
                Some(hint) => format!("{}; {hint}", failure.what),
                None => failure.what,
            },
        }
    }
}

/// Prints a line for each cell.
pub(in crate::cli) fn print_others(others: &[OtherCell]) -> CommandResult<()> {
    TextTable::new(others)
        .column("OTHER CELL", |row| &row.name)
        .column("FOLDERS", |row| row.folders.join(", "))
        .column("STATE", OtherCell::describe_state)
        .print_as_section()
}

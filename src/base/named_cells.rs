//! Where the named cells of a machine keep their state, and which nodes count as named.
//!
//! The listing of one directory beside the default state is the only registry. A name means nothing to other machines.

use std::io;
use std::path::{Path, PathBuf};

use crate::config::paths::default_state;
use crate::durable;
use crate::path::quote_for_shell;

/// The name by which commands mean the default state directory.
pub const DEFAULT_CELL: &str = "default";

const CELLS_DIR: &str = "cellfs-cells";
/// Marks a membership that the ticket of a named cell has given.
const MARK_FILE: &str = "cell/named";

/// Returns the directory that holds the state directories of the named cells.
#[must_use]
pub fn find_cells_dir() -> PathBuf {
    default_state().with_file_name(CELLS_DIR)
}

/// Returns the state directory of a cell of this machine.
#[must_use]
pub fn state_of(name: &str) -> PathBuf {
    if name == DEFAULT_CELL {
        default_state()
    } else {
        find_cells_dir().join(name)
    }
}

/// Returns the name of the cell that keeps its state in `state`, if that is a named one.
#[must_use]
pub fn name_of(state: &Path) -> Option<&str> {
    let name = state.file_name()?.to_str()?;
    (state.parent()?.file_name()? == CELLS_DIR).then_some(name)
}

/// Returns the flag, after a space, that leads a printed command to the node of `state`. The default node needs none.
#[must_use]
pub fn format_node_flag(state: &Path) -> String {
    match name_of(state) {
        Some(name) if state_of(name) == state => format!(" --cell {name}"),
        _ if state == default_state() => String::new(),
        _ => format!(" --state {}", quote_for_shell(state)),
    }
}

/// Returns whether a node admits only by ticket, and issues tickets that move no other node.
#[must_use]
pub fn is_named(state: &Path) -> bool {
    name_of(state).is_some() || state.join(MARK_FILE).exists()
}

/// Makes a node count as named for as long as it keeps its membership, wherever its state lies.
///
/// # Errors
/// Fails on an I/O error.
pub fn mark_as_named(state: &Path) -> io::Result<()> {
    durable::replace(&state.join(MARK_FILE), b"", 0o600)
}

//! Serves the commands that read or restore the past, and those that settle conflicts.

pub mod commands;
mod conflicts;
mod deleted;
mod diff;
pub mod reports;
pub(crate) mod restore;
#[cfg(test)]
mod tests;
mod volume_log;

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::sync::Arc;

use crate::base::config::NodeOptions;
use crate::base::path::VolumePath;
use crate::control::failure::{CommandError, CommandResult};
use crate::model::history::HistoryError;
use crate::services::handover::holdings::HoldingFinder;
use crate::services::members::MemberService;
use crate::services::objects::ObjectService;
use crate::services::retention::survey::ContentSurveyor;
use crate::services::volumes::VolumeService;

/// Serves the commands that read or restore the past.
pub(crate) struct HistoryService {
    pub(crate) options: Arc<NodeOptions>,
    pub(crate) members: Arc<MemberService>,
    pub(crate) volumes: Arc<VolumeService>,
    pub(crate) objects: Arc<ObjectService>,
    pub(crate) surveyor: Arc<ContentSurveyor>,
    pub(crate) holdings: Arc<HoldingFinder>,
}

impl From<HistoryError> for CommandError {
    fn from(e: HistoryError) -> Self {
        const LOG: &str = "cellfs log lists what was changed, and when";
        let f = Self::failed(&e);
        let word = |p: &VolumePath| p.for_shell();
        match &e {
            HistoryError::NoPath(_)
            | HistoryError::BeforeFirst { .. }
            | HistoryError::Empty
            | HistoryError::Expired { .. }
            | HistoryError::UnknownOrExpired { .. } => f.hint(LOG),
            HistoryError::NotNow(p) => f.hint(format!("see its history: cellfs log {}", word(p))),
            HistoryError::NotDeleted(_) => f.hint(
                "add --at TIME for an earlier state; `cellfs deleted` lists the deleted files",
            ),
            HistoryError::NoDeletion(_) => f.hint("`cellfs deleted` lists the deleted files"),
            HistoryError::NotThen { path, .. } => {
                f.hint(format!("see when it existed: cellfs log {}", word(path)))
            }
            HistoryError::NoSpec(_) => {
                f.hint("times are like 2026-11-21T10:00 (UTC) or 10min; commits are in cellfs log")
            }
            HistoryError::Ambiguous { .. } => {
                f.hint("give more of the commit's id: cellfs log --json")
            }
            HistoryError::Future(_) => f.hint("times are UTC; use main for the current state"),
            HistoryError::NoConflict(_) => f.hint("cellfs conflicts"),
            HistoryError::IsCopy { copy, of } => {
                f.hint(format!("cellfs resolve {} --take {}", word(of), word(copy)))
            }
            HistoryError::NoVersion { path, .. } | HistoryError::ManyVersions { path, .. } => f
                .hint(format!(
                    "cellfs resolve {} --take COPY, one of those that cellfs conflicts lists",
                    word(path)
                )),
            HistoryError::IsDirectory(p) | HistoryError::NotDirectory(p) => {
                f.hint(format!("move the blocking entry: mv {} OTHER", word(p)))
            }
            HistoryError::NotFile(p) => f.hint(format!("cellfs log {}", word(p))),
            HistoryError::ReservedName(_) => f.hint("copy the files you need with cp"),
            _ => f,
        }
    }
}

/// Replaces the name recorded in a commit with the member's current name, if known.
fn use_current_name(name: &mut String, node: &str, names: &BTreeMap<String, String>) {
    if let Some(n) = names.get(node) {
        name.clone_from(n);
    } else if name.is_empty() {
        *name = node.chars().take(10).collect();
    }
}

impl HistoryService {
    /// Creates a temporary directory. The client must remove the directory.
    fn create_scratch_dir(&self) -> CommandResult<PathBuf> {
        let all = self.options.state.join("tmp");
        fs::create_dir_all(&all)?;
        let dir = tempfile::Builder::new().tempdir_in(&all)?;
        Ok(dir.keep())
    }

    pub(crate) fn clear_scratch(&self) {
        let dir = self.options.state.join("tmp");
        if let Err(e) = fs::remove_dir_all(&dir)
            && e.kind() != std::io::ErrorKind::NotFound
        {
            tracing::warn!(dir = %dir.display(), error = %e, "cannot remove the temporary directory");
        }
    }
}

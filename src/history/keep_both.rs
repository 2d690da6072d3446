//! Serves `cellfs resolve --keep-both`, which turns each conflict copy into a file of its own.
//!
//! Invariant: no version gets a name under which clones would see more of it. Threads: any that may block.

use std::sync::Arc;

use cellfs_base::name::EntryName;
use cellfs_base::path::VolumePath;
use cellfs_cell::volumes::commands::PathRequest;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_model::merge::intent::{self, EntryTarget, IntentContext};
use cellfs_model::record::{RecordStore, conflict};
use cellfs_past::conflicts::{PathConflict, PathConflictVersion};
use cellfs_past::snapshot::VolumeSnapshot;
use cellfs_programs::sqlite::sidecar_names;
use cellfs_volume::error::VolumeError;
use cellfs_volume::fs::history_tip;
use cellfs_volume::removal::unfinished::require_at_rest;
use cellfs_volume::{ChangeRequest, Volume};

use super::reports::ChangeReport;
use super::stores::find_store;
use super::{HistoryService, use_current_name};

/// The most characters of a node's name that go into a file's name.
const AUTHOR_CHARS_MAX: usize = 32;

fn split(path: &VolumePath) -> CommandResult<(VolumePath, EntryName)> {
    path.split_last()
        .ok_or_else(|| CommandError::usage("name a file"))
}

/// Returns a name such as `plan (laptop).txt`, or `plan (laptop 2).txt` for the second try.
fn name_version(name: &EntryName, author: &str, attempt: u64) -> EntryName {
    let is_plain = |c: &char| c.is_alphanumeric() || "-_ ".contains(*c);
    let author = String::from_iter(author.chars().filter(is_plain).take(AUTHOR_CHARS_MAX));
    let author = if author.is_empty() { "copy" } else { &author };
    let addition = match attempt {
        1 => format!(" ({author})"),
        _ => format!(" ({author} {attempt})"),
    };
    conflict::insert_before_extension(name, addition.as_bytes())
}

/// Returns whether a version of the conflict is a database with a log, which a move of the version would leave behind.
fn has_logs(conflict: &PathConflict, present: &VolumeSnapshot) -> CommandResult<bool> {
    for version in conflict.main.iter().chain(&conflict.copies) {
        let (dir, name) = split(&version.path)?;
        for log in sidecar_names(&name) {
            if present.find(&dir.join(&log))?.is_some() {
                return Ok(true);
            }
        }
    }
    Ok(false)
}

impl HistoryService {
    pub(super) fn keep_both(&self, of: PathRequest) -> CommandResult<ChangeReport> {
        let volume = self.volumes.require_received(of.volume)?;
        let path = of.path;
        volume.flush_for_command(&path)?;
        let history = self.volumes.history(&volume);
        let now = history_tip(&volume.view());
        let is_store = find_store(&history, &now, &path)?.is_some();
        let is_in_repository = path.names().iter().any(|name| name.as_bytes() == b".git");
        let refusal = || {
            let what = format!(
                "{path} belongs together with other files, so its versions cannot stand side by side"
            );
            CommandError::failed(what)
                .hint("`cellfs conflicts` lists the versions and says how to choose one")
        };
        if is_store || is_in_repository {
            return Err(refusal());
        }
        let conflict = history.conflict(&now, &path)?;
        if has_logs(&conflict, &history.current_snapshot(&now))? {
            return Err(refusal());
        }

        let mut report = ChangeReport {
            path,
            ..ChangeReport::default()
        };
        // Two copies can be versions of one file, so each move must see the commit of the one before it.
        for copy in conflict.copies {
            self.separate_copy(&volume, copy, &mut report)?;
        }
        Ok(report)
    }

    /// Moves a conflict copy of the path in `report` to a free name.
    fn separate_copy(
        &self,
        volume: &Arc<Volume>,
        mut copy: PathConflictVersion,
        report: &mut ChangeReport,
    ) -> CommandResult<()> {
        use_current_name(&mut copy.name, &copy.node, &self.members.names());
        let local_paths = volume.local_rules.paths()?;
        let path = report.path.clone();
        let (dir, name) = split(&path)?;
        let own = volume.clone();
        let made = volume.apply_changes_at(&report.path, move |view, _, allocate| {
            let context = IntentContext {
                src: RecordStore::new(&*view.stage, own.cache()),
                state: &view.state,
            };
            let find = |path: &VolumePath| {
                context
                    .lookup_path(&path.names())
                    .map_err(VolumeError::from)
            };
            let entry = find(&copy.path)?.ok_or_else(|| {
                CommandError::failed(format!("{} has just been changed", copy.path))
                    .hint("look at the conflict again: cellfs conflicts")
            })?;

            let mut attempt = 0;
            let (new_name, new_path) = loop {
                attempt += 1;
                let new_name = name_version(&name, &copy.name, attempt);
                let new_path = dir.join(&new_name);
                if find(&new_path)?.is_none() && !local_paths.contains(&new_path) {
                    break (new_name, new_path);
                }
            };
            let filter = own.export.clone_filter(view, &[])?;
            let is_directory = !entry.dirs.is_empty();
            if filter.hides_path(&path, is_directory)?
                && !filter.hides_path(&new_path, is_directory)?
            {
                let what = format!("a .gitignore hides {path}, but would not hide {new_path}");
                return Err(CommandError::failed(what).hint("add a pattern for the new name first"));
            }

            let target = EntryTarget {
                dirs: &entry.parents,
                name: &new_name,
            };
            let moved = intent::rename(context, &entry, target, None, allocate());
            require_at_rest(&own, &path)?;
            Ok(ChangeRequest {
                changes: moved.map_err(VolumeError::from)?,
                message: format!("resolve {path}"),
                output: new_path,
            })
        });
        let (new_path, commit) = made??;
        report.kept.push(new_path);
        report.made += 1;
        report.commit = commit.map(|commit| commit.to_string());
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_kept_version_has_its_author_before_the_extension() {
        for (name, author, attempt, expected) in [
            ("plan.txt", "laptop", 1, "plan (laptop).txt"),
            (".env", "a/b.c", 2, ".env (abc 2)"),
            ("notes", "", 1, "notes (copy)"),
        ] {
            let name = EntryName::new(name).unwrap();
            assert_eq!(name_version(&name, author, attempt).to_string(), expected);
        }
    }
}

//! `mount --move-originals`: the offer, the note and the report. `relocation` does the move.

use std::path::Path;

use cellfs_base::path::quote_for_shell;
use cellfs_base::readable::{format_count, format_names};
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_plain::adoption::commands::CoveredReport;
use cellfs_plain::adoption::ledger::AdoptionLedger;

use super::plan::AdoptionPlan;
use super::relocation::OriginalsMover;
use super::{AdoptingFolder, name_node, print_list};
use crate::cli::cells::folders;
use crate::cli::output::{can_ask, confirm, print_note};
use crate::cli::paths::quoted;

fn compose_note(dir: &Path, state: &Path) -> CommandResult<String> {
    let known = folders::read_known(state)?;
    let own = known.iter().find(|folder| folder.dir() == dir);
    let volume = own.map(|folder| format!(" --volume {}", folder.volume));
    let volume = volume.unwrap_or_default();
    let dir = quote_for_shell(dir);
    let node = name_node(state);
    Ok(format!(
        "Your files are not lost. cellfs shows them here while the folder is mounted, and now it is not.\n\
         To get them back, run:\n\
         \n    cellfs mount {dir}{node}\n\n\
         To get them back after every reboot, then run:\n\
         \n    cellfs service enable{node}\n\n\
         To copy them into a new directory without a mount, run:\n\
         \n    cellfs volume export DIRECTORY{volume}{node}\n\n\
         Do not save anything here now. The folder would hide it, and your other machines would not get it.\n"
    ))
}

impl AdoptingFolder {
    pub(super) fn move_command(&self) -> String {
        let dir = quoted(&self.dir);
        format!(
            "cellfs mount {dir} --move-originals{}",
            name_node(&self.state)
        )
    }

    fn open_mover(&self, report: &CoveredReport) -> CommandResult<OriginalsMover> {
        Ok(OriginalsMover::open(&self.dir, self.open_covered(report)?)?)
    }

    /// Says what the user can do about adopted originals.
    pub(super) fn explain_originals(&self) {
        print_note(format!(
            "The originals are still hidden below the folder, and show in its place while it is not mounted. \
             To move them out: {}",
            self.move_command()
        ));
    }

    /// Moves the originals of an adoption that has just succeeded, if a person agrees.
    pub(super) fn offer_move(&self, report: &CoveredReport) -> CommandResult<()> {
        let mover = self.open_mover(report)?;
        if let Err(why) = mover.check() {
            print_note(format!(
                "The originals stay hidden below the folder, because {why}. `{}` uncovers them.",
                self.umount_command()
            ));
            return Ok(());
        }
        if can_ask() {
            print_note(format!(
                "Whenever the folder is not mounted, {} shows the originals, which get no further changes.",
                quoted(&self.dir)
            ));
            let destination = quoted(&mover.destination());
            if confirm(&format!("Move them to {destination}? Nothing is deleted.")) {
                return self.move_originals(Some(report));
            }
        }
        self.explain_originals();
        Ok(())
    }

    pub(super) fn move_originals(&self, report: Option<&CoveredReport>) -> CommandResult<()> {
        let report = report.ok_or_else(|| self.out_of_reach_error(&self.move_command()))?;

        // The ledger also keeps an adoption and another move out.
        let mut ledger = AdoptionLedger::open(&report.ledger)?;
        let covered = self.open_covered(report)?;
        let folder = self.open_folder(report)?;
        let plan = AdoptionPlan::make(&covered, &folder, &mut ledger, Vec::new())?;
        let by_hand = format!(
            "`{}` uncovers them, so that you can move them yourself; to try again: {}",
            self.umount_command(),
            self.move_command()
        );
        let note = compose_note(&self.dir, &self.state)?;
        let outcome = self.open_mover(report)?.run(&note).map_err(|error| {
            CommandError::failed(format!("cannot move the originals: {error}")).hint(&by_hand)
        })?;

        if !outcome.destinations.is_empty() {
            let places = Vec::from_iter(outcome.destinations.iter().map(|dir| quoted(dir)));
            print_note(format!("Moved the originals to {}.", format_names(&places)));
            print_list(
                "Warning: these were not adopted as they are now, so keep them, or copy them into the folder:",
                &plan.list_unadopted(),
            );
            print_list(
                "Warning: these were skipped, and may be the last copies:",
                &plan.last_copies,
            );
        } else if outcome.left.is_empty() {
            print_note(format!("The folder {} hides no files.", quoted(&self.dir)));
        }
        if outcome.left.is_empty() {
            print_note(
                "While the folder is not mounted, its directory has only a note that says how to get it back.",
            );
            return Ok(());
        }
        print_list("These stay hidden below the folder:", &outcome.left);
        let entries = format_count(outcome.left.len() as u64, "entry", "entries");
        Err(CommandError::failed(format!("{entries} could not be moved")).hint(by_hand))
    }
}

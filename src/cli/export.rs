//! `cellfs volume export`: the arguments, the progress and the report. [`cellfs_plain::extraction`] does the work.
//!
//! `in_place` uses the same export for `cellfs umount --export` and `cellfs node leave --export`.

pub(super) mod in_place;
mod obstacles;
mod work_area;

use std::path::PathBuf;
use std::time::Duration;

use cellfs_base::readable::{format_bytes, format_count};
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_plain::extraction;
use cellfs_plain::extraction::{
    ExtractionOptions, ExtractionPhase, ExtractionProgress, ExtractionRemark, ExtractionReport,
};
use clap::Args;

use super::args::{OutputArgs, VolumeArgs};
use super::output::{or_text, print_json, print_line, print_note};
use super::paths::quoted;
use super::progress_line::ProgressLine;
use super::volume_paths::select_volume_on_disk;

/// The pause between lines of progress in a log.
const LOG_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Debug, Args)]
pub(super) struct ExportArgs {
    /// New or empty directory for the files
    #[arg(value_name = "DIR")]
    dir: PathBuf,
    /// Export this time, commit, branch or tag, without local paths [default: what the folder shows]
    #[arg(long, value_name = "REVISION")]
    at: Option<String>,
    /// Where the node's second disk is, or its copy [default: where the node last had it]
    #[arg(long, value_name = "DIR")]
    content_dir: Option<PathBuf>,
    #[command(flatten)]
    volume: VolumeArgs,
    #[command(flatten)]
    show: OutputArgs,
}

pub(super) fn run(args: &ExportArgs) -> CommandResult<()> {
    let state = args.show.state.dir();
    let volume = select_volume_on_disk(&state, extraction::list_volumes(&state)?, &args.volume)?;
    let options = ExtractionOptions {
        state: &state,
        content_dir: args.content_dir.as_deref(),
        dir: &args.dir,
        volume,
        at: args.at.as_deref(),
    };
    let report = with_progress(|show| extraction::extract(&options, show))?;
    if args.show.json {
        print_json(&report)?;
    } else {
        let part = or_text(report.problems.first().map(|_| "a part of "), "");
        print_line(format!(
            "exported {part}volume {} to {}: {}",
            report.volume,
            quoted(&args.dir),
            describe_amounts(&report)
        ))?;
        print_remarks(&report);
    }

    let what = match report.problems.len() {
        0 => return Ok(()),
        1 => "the export is incomplete: 1 problem is listed".to_owned(),
        count => format!("the export is incomplete: {count} problems are listed"),
    };
    let hint = if report.lacks_content() {
        "a running node fetches missing content from other members; or export on another node, or \
         an earlier state with --at"
    } else {
        "the target has refused these entries or attributes; export to another file system"
    };
    Err(CommandError::failed(what).hint(hint))
}

/// Runs `work`, and shows the progress that it reports.
fn with_progress<T>(work: impl FnOnce(&mut dyn FnMut(ExtractionProgress)) -> T) -> T {
    let mut line = ProgressLine::new(LOG_INTERVAL);
    work(&mut |progress| line.show(|| describe_progress(&progress)))
}

fn describe_progress(progress: &ExtractionProgress) -> String {
    let (verb, unit) = match progress.phase {
        ExtractionPhase::Fetching => ("fetching", "large files"),
        ExtractionPhase::Writing => ("exporting", "entries"),
        ExtractionPhase::Verifying => ("verifying", "entries"),
    };
    let done = progress.entries;
    let total = progress.total;
    let bytes = format_bytes(progress.bytes);
    format!("{verb}: {done} of {total} {unit}, {bytes}")
}

fn describe_amounts(report: &ExtractionReport) -> String {
    format!(
        "{}, {}, {}",
        format_count(report.files, "file", "files"),
        format_count(report.directories, "directory", "directories"),
        format_bytes(report.bytes)
    )
}

fn print_remarks(report: &ExtractionReport) {
    for (label, remarks) in [("note", &report.notes), ("problem", &report.problems)] {
        for remark in remarks {
            print_note(describe(label, remark));
        }
    }
}

fn describe(label: &str, remark: &ExtractionRemark) -> String {
    let path = remark.path.as_ref().map(|path| {
        if path.is_root() {
            ".: ".to_owned()
        } else {
            format!("{}: ", path.for_shell())
        }
    });
    let place = remark.saved_as.as_ref();
    let place = place.map(|place| format!(" (saved as {})", place.for_shell()));
    let path = path.unwrap_or_default();
    let place = place.unwrap_or_default();
    format!("{label}: {path}{}{place}", remark.reason)
}

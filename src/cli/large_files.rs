//! The commands about the large files of this node: `pin`, `unpin`, `drop` and `tags`, and their lines in `info`.

use cellfs_base::path::VolumePath;
use cellfs_base::readable::{format_bytes, format_count};
use cellfs_cell::volumes::commands::PathRequest;
use cellfs_content::commands::{PinCommand, TagsCommand};
use cellfs_content::reports::{FilePlacement, PinReport, PlacementReport};
use cellfs_control::failure::{CommandError, CommandResult};
use clap::Args;

use super::args::OutputArgs;
use super::output::{
    TextTable, or_text, print_advice, print_json_list, print_line, print_omitted, short_id,
};
use super::volume_paths::{PathArgs, resolve_target};

pub(super) fn print_local(local: &VolumePath) -> CommandResult<()> {
    print_line(format!(
        "{local} stays on this node: a .cellfsignore matched when it was created. It is neither \
         committed nor sent."
    ))
}

/// Formats the amount stored per node.
fn describe_holders(file: &FilePlacement) -> Option<String> {
    let part = |bytes: u64| {
        if bytes == file.length {
            "all".to_owned()
        } else {
            format!("{} of {}", format_bytes(bytes), format_bytes(file.length))
        }
    };
    let how = |keeps: bool| if keeps { "" } else { ", not kept" };
    let each = file
        .nodes
        .iter()
        .map(|h| format!("{} ({}{})", h.name, part(h.bytes), how(h.keeps)));
    each.reduce(|all, next| format!("{all}, {next}"))
}

pub(super) fn tabulate(report: &PlacementReport) -> TextTable<'_, FilePlacement> {
    TextTable::new(&report.files)
        .column("FILE", |row| &row.path)
        .column("SIZE", |row| format_bytes(row.length))
        .column("NODES", |row| {
            or_text(describe_holders(row), "no reachable node")
        })
}

/// Sets the rule for a path, and prints how much of its content is here.
fn set_rule(args: &PathArgs, kept: Option<bool>) -> CommandResult<PinReport> {
    let mut client = args.show.connect()?;
    let PathRequest { volume, path } =
        resolve_target(&mut client, &args.path, &args.volume, &args.show.state)?;
    let report = client.call(&PinCommand { volume, path, kept })?;
    args.show.print(&report, |report| {
        if report.files == 0 {
            let path = args.path.display();
            return print_line(format!(
                "There is no large file at {path} now; the rule applies to those that come."
            ));
        }
        let files = format_count(report.files, "large file", "large files");
        let here = format_bytes(report.bytes_here);
        let all = format_bytes(report.bytes);
        print_line(format!("{files}, {here} of {all} here"))?;
        let Some(history) = report.history_bytes.map(format_bytes) else {
            return Ok(());
        };
        print_advice(&format!(
 "The volume's history still takes {history} here. It keeps the earlier copy of each converted file, until \
             `cellfs volume retention --history` cuts that off."
        ))
    })?;
    Ok(report)
}

pub(super) fn pin(args: &PathArgs) -> CommandResult<()> {
    set_rule(args, Some(true)).map(|_report| ())
}

pub(super) fn unpin(args: &PathArgs) -> CommandResult<()> {
    set_rule(args, None).map(|_report| ())
}

pub(super) fn drop(args: &PathArgs) -> CommandResult<()> {
    let p = set_rule(args, Some(false))?;
    if p.stays.is_empty() {
        return Ok(());
    }
    let count = p.stays.len() as u64 + p.stays_more;
    if !args.show.json {
        for file in &p.stays {
            print_line(format!("stays: {}: {}", file.path, file.why))?;
        }
        print_omitted(p.stays_more, "more")?;
    }
    let what = format!(
        "{} on this node for now",
        format_count(count, "file stays", "files stay")
    );
    Err(CommandError::failed(what).hint(
        "the node drops them automatically once that is safe; to keep them: cellfs copies pin PATH",
    ))
}

#[derive(Debug, Args)]
pub(super) struct TagsArgs {
    /// Replace this node's tags
    #[arg(
        long,
        value_name = "TAG,TAG",
        value_delimiter = ',',
        conflicts_with = "clear"
    )]
    set: Vec<String>,
    /// Remove this node's tags
    #[arg(long)]
    clear: bool,
    #[command(flatten)]
    show: OutputArgs,
}

pub(super) fn tags(args: TagsArgs) -> CommandResult<()> {
    let set = (args.clear || !args.set.is_empty()).then_some(args.set);
    let nodes = args.show.call(&TagsCommand { set })?;
    if args.show.json {
        return print_json_list("nodes", &nodes);
    }
    TextTable::new(&nodes)
        .column("NODE", |row| short_id(&row.node))
        .column("NAME", |row| &row.name)
        .column("KEEPS", |row| &row.keeps)
        .column("TAGS", |row| row.tags.join(", "))
        .optional("", |row| row.us.then_some("this node"))
        .print()
}

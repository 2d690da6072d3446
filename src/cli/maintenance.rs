//! The commands `gc` and `scrub`.

use cellfs_base::readable::{format_bytes, format_count};
use cellfs_cell::volumes::commands::ListVolumesCommand;
use cellfs_cell::volumes::lost::ListLossesCommand;
use cellfs_content::commands::ScrubCommand;
use cellfs_content::reports::VolumeScrubReport;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_health::commands::StatusCommand;
use cellfs_retention::commands::GcCommand;
use cellfs_retention::reports::VolumeGcReport;

use super::args::OutputArgs;
use super::output::{TextTable, print_json_list, print_line};
use super::volumes::VolumeNames;

pub(super) fn gc(args: &OutputArgs) -> CommandResult<()> {
    let done = args.call(&GcCommand)?;
    if args.json {
        return print_json_list("gc", &done);
    }
    let change = |before: u64, after: u64| format!("{before} -> {after}");
    let names = VolumeNames::ask(&mut args.connect()?);
    TextTable::new(&done)
        .column("VOLUME", |row| names.of(&row.volume))
        .column("PACKS", |row| change(row.before.packs, row.after.packs))
        .column("OBJECTS", |row| {
            change(row.before.objects, row.after.objects)
        })
        .column("SIZE", |row| {
            [row.before.bytes, row.after.bytes]
                .map(format_bytes)
                .join(" -> ")
        })
        .column("SECONDS", |row| format!("{:.1}", row.seconds))
        .column("LARGE FILES FREED", |row| {
            format_bytes(row.expiry.freed.bytes)
        })
        .print()?;
    for VolumeGcReport {
        volume,
        expiry,
        missing_bytes,
        ..
    } in &done
    {
        if let Some(missing) = missing_bytes.map(format_bytes) {
            print_line(format!(
                "volume {volume}: the repository is not compacted, which needs up to {missing} more free space"
            ))?;
        }
        if let Some(why) = &expiry.blocked {
            print_line(format!(
                "volume {volume}: expired content stays for now: {why}"
            ))?;
        }
    }
    Ok(())
}

pub(super) fn scrub(args: &OutputArgs) -> CommandResult<()> {
    let done = args.call(&ScrubCommand)?;
    if args.json {
        print_json_list("scrub", &done)?;
    } else {
        print_scrub_reports(args, &done)?;
    }

    let volumes = args.call(&ListVolumesCommand)?;
    if let Some(why) = volumes.into_iter().find_map(|volume| volume.error) {
        return Err(CommandError::failed(format!(
            "a volume was not checked: {why}"
        )));
    }

    let losses = args.call(&ListLossesCommand)?;
    if !losses.is_empty() {
        return Err(CommandError::failed(losses.join("; ")));
    }

    let content_disk = args.call(&StatusCommand)?.content_disk;
    if let Some(why) = content_disk.and_then(|disk| disk.describe_absence()) {
        return Err(CommandError::failed(format!(
            "large files were not checked: {why}"
        )));
    }

    if let missing @ 1.. = done
        .iter()
        .map(|report| report.missing_objects)
        .sum::<u64>()
    {
        let objects = format_count(missing, "object", "objects");
        let what = format!("this node has lost at least {objects} of small files and history");
        return Err(CommandError::failed(what)
            .hint("start a node that has the volume, and this node fetches them by itself"));
    }

    let count_unrepaired = |report: &VolumeScrubReport| {
        report.incomplete_files + report.damaged_packs.saturating_sub(report.repaired_packs)
    };
    match done.iter().map(count_unrepaired).sum() {
        0 => super::backups::verify(args),
        count => {
            let damaged = format_count(count, "large file or pack is", "large files or packs are");
            Err(
                CommandError::failed(format!("{damaged} still damaged")).hint(
                    "start a node that has the content, and this node repairs the damage by itself",
                ),
            )
        }
    }
}

fn print_scrub_reports(args: &OutputArgs, done: &[VolumeScrubReport]) -> CommandResult<()> {
    let names = VolumeNames::ask(&mut args.connect()?);
    TextTable::new(done)
        .column("VOLUME", |row| names.of(&row.volume))
        .column("SIZE", |row| format_bytes(row.bytes))
        .column("SECONDS", |row| format!("{:.1}", row.seconds))
        .column("DAMAGED", |row| match row.damaged {
            _ if row.incomplete_files > 0 => {
                format_count(row.incomplete_files, "large file", "large files")
            }
            0 if row.damaged_packs > 0 => "packs".to_owned(),
            0 if row.fetched_objects + row.missing_objects > 0 => "history".to_owned(),
            0 => "nothing".to_owned(),
            1 => "1 chunk, which was fetched again".to_owned(),
            n => format!("{n} chunks, which were fetched again"),
        })
        .print()?;
    for report in done.iter().filter(|report| report.damaged_packs > 0) {
        print_line(format!(
            "volume {}: damaged packs of small files and history: {} found, {} repaired",
            names.of(&report.volume),
            report.damaged_packs,
            report.repaired_packs
        ))?;
    }
    for report in done {
        if let found @ 1.. = report.fetched_objects + report.missing_objects {
            print_line(format!(
                "volume {}: lost objects of small files and history: {found} found, {} fetched again",
                names.of(&report.volume),
                report.fetched_objects
            ))?;
        }
    }
    Ok(())
}

//! The commands `gc` and `scrub`.

use cellfs_base::readable::format_bytes;
use cellfs_control::failure::CommandResult;
use cellfs_services::copies::commands::ScrubCommand;
use cellfs_services::retention::commands::GcCommand;
use cellfs_services::retention::reports::VolumeGcReport;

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
        .column("VOLUME", |it| names.of(&it.volume))
        .column("PACKS", |it| change(it.before.packs, it.after.packs))
        .column("OBJECTS", |it| change(it.before.objects, it.after.objects))
        .column("SIZE", |it| {
            [it.before.bytes, it.after.bytes]
                .map(format_bytes)
                .join(" -> ")
        })
        .column("SECONDS", |it| format!("{:.1}", it.seconds))
        .column("LARGE FILES FREED", |it| {
            format_bytes(it.expiry.freed.bytes)
        })
        .print()?;
    for VolumeGcReport { volume, expiry, .. } in &done {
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
        return print_json_list("scrub", &done);
    }
    let names = VolumeNames::ask(&mut args.connect()?);
    TextTable::new(&done)
        .column("VOLUME", |it| names.of(&it.volume))
        .column("SIZE", |it| format_bytes(it.bytes))
        .column("SECONDS", |it| format!("{:.1}", it.seconds))
        .column("DAMAGED", |it| match it.damaged {
            0 if it.damaged_packs > 0 => "packs".to_owned(),
            0 => "nothing".to_owned(),
            1 => "1 chunk, which is fetched again".to_owned(),
            n => format!("{n} chunks, which are fetched again"),
        })
        .print()?;
    for report in done.iter().filter(|it| it.damaged_packs > 0) {
        print_line(format!(
            "volume {}: damaged packs of small files and history: {} found, {} repaired",
            report.volume, report.damaged_packs, report.repaired_packs
        ))?;
    }
    Ok(())
}

//! The command `deleted`, which lists deleted files, branches and tags, and ends with the command that restores.

use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use cellfs_base::path::VolumePath;
use cellfs_base::readable::{format_bytes, format_count};
use cellfs_cell::volumes::reports::MountStatus;
use cellfs_control::failure::CommandResult;
use cellfs_health::commands::StatusCommand;
use cellfs_history::commands::DeletedFilesCommand;
use cellfs_history::reports::{DeletedFiles, RestorableFile};
use clap::Args;

use super::args::{OutputArgs, VolumeArgs};
use super::output::{
    TextTable, format_time, or_text, print_advice, print_json, print_line, print_note,
};
use super::paths::{lexical, quoted};
use super::times::complete_start;
use super::volume_paths::{resolve_path, select_volume};

#[derive(Debug, Args)]
pub(super) struct DeletedArgs {
    /// Only files that were at or below this path: a path in a mounted folder, or relative to the
    /// root of --volume
    path: Option<PathBuf>,
    /// Only files deleted since this time: yesterday, 2d, 10min, 2026-11-21
    #[arg(long, value_name = "TIME")]
    since: Option<String>,
    /// Maximum number of files
    #[arg(short = 'n', long, value_name = "N", default_value_t = 50)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..))]
    limit: u32,
    #[command(flatten)]
    volume: VolumeArgs,
    #[command(flatten)]
    show: OutputArgs,
}

pub(super) fn run(args: &DeletedArgs) -> CommandResult<()> {
    let mut client = args.show.connect()?;
    let mut request = DeletedFilesCommand {
        volume: select_volume(&mut client, &args.volume)?,
        below: VolumePath::default(),
        since: args.since.as_deref().map(complete_start).transpose()?,
        limit: args.limit,
    };
    if let Some(path) = &args.path {
        let of = resolve_path(&mut client, path, &args.volume)?;
        request.volume = of.volume;
        request.below = of.path;
    }

    let deleted = client.call(&request)?;
    if args.show.json {
        return print_json(&deleted);
    }
    if deleted.files.is_empty() {
        let place = if request.below.is_root() {
            format!("volume {}", deleted.volume)
        } else {
            request.below.to_string()
        };
        let since = or_text(args.since.as_ref().map(|_| " in that period"), "");
        print_note(format!("No files were deleted from {place}{since}."));
    } else {
        print_table(&deleted, args.limit)?;
        let mounts = client.call(&StatusCommand)?.mounts;
        print_restore_commands(args, &deleted, &mounts)?;
    }
    let volume_dir = args.show.state.dir().join("volumes").join(&deleted.volume);
    print_refs(&deleted, &volume_dir.join("git"))
}

/// The command fetches from `repository`, because the gateway serves no commit that no ref reaches.
fn print_refs(deleted: &DeletedFiles, repository: &Path) -> CommandResult<()> {
    let refs = &deleted.refs;
    let Some(first) = refs.first() else {
        return Ok(());
    };
    TextTable::new(refs)
        .column("DELETED", |row| format_time(row.time))
        .column("BY", |row| &row.name)
        .column("COMMIT", |row| &row.commit)
        .column("BRANCH OR TAG", |row| &row.full_name)
        .print_as_section()?;
    print_line("")?;
    if deleted.more_refs {
        print_line("Further branches or tags were deleted. To see them, raise --limit.")?;
    }
    print_line(format!(
        "To bring back {}, run in a clone on this machine, as this user:",
        first.full_name
    ))?;
    let commit = &first.commit;
    let source = quoted(&lexical(repository));
    let target = quoted(Path::new(&format!("{commit}:{}", first.full_name)));
    print_line(format!(
        "  git fetch {source} {commit} && git push origin {target}"
    ))
}

fn print_table(deleted: &DeletedFiles, limit: u32) -> CommandResult<()> {
    let describe = |file: &RestorableFile| match file.obstacle() {
        Some(why) => format!("{} ({why})", file.path),
        None if file.directory => format!("{}/", file.path),
        None => file.path.to_string(),
    };
    TextTable::new(&deleted.files)
        .column("DELETED", |row| format_time(row.time))
        .column("BY", |row| {
            if row.name.is_empty() {
                "unknown"
            } else {
                row.name.as_str()
            }
        })
        .column("SIZE", |row| or_text(row.size.map(format_bytes), "unknown"))
        .column("PATH", describe)
        .print()?;
    print_line("")?;
    if deleted.more {
        let count = format_count(deleted.files.len() as u64, "file", "files");
        let is_at_limit = deleted.files.len() >= limit as usize;
        let remedy = if is_at_limit { " or raise --limit" } else { "" };
        print_line(format!(
            "The list stops after {count}. To see others, name a directory{remedy}."
        ))?;
    }
    Ok(())
}

fn print_restore_commands(
    args: &DeletedArgs,
    deleted: &DeletedFiles,
    mounts: &[MountStatus],
) -> CommandResult<()> {
    let Some(file) = deleted.files.iter().find(|file| file.obstacle().is_none()) else {
        return print_line(
            "Nothing in this list can be restored: no connected node has the content.",
        );
    };
    let folder = mounts.iter().find(|mount| mount.volume == deleted.volume);
    let print_command = |path: &VolumePath| {
        let mut words = match folder
            .and_then(|folder| VolumePath::new(folder.dir.as_os_str().as_bytes()).ok())
        {
            Some(dir) => format!("/{}/{}", dir.for_shell(), path.for_shell()),
            None => format!("{} --volume {}", path.for_shell(), deleted.volume),
        };
        let state = args.show.state.state.as_deref();
        if state
            .is_some_and(|state| std::env::var_os("CELLFS_STATE").is_none_or(|set| set != state))
        {
            words += &format!(" --state {}", quoted(&args.show.state.dir()));
        }
        print_advice(&format!("  cellfs restore {words}"))
    };
    if let Some(dir) = &deleted.directory {
        print_line(format!("To bring back the whole directory {}:", dir.path))?;
        print_command(&dir.path)?;
        if dir.path == file.path {
            return Ok(());
        }
    }
    print_line(format!("To bring back {}:", file.path))?;
    print_command(&file.path)
}

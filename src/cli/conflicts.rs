//! The commands `conflicts`, `resolve` and `merges`.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::{fs, io};

use cellfs_base::path::{VolumePath, quote_for_shell};
use cellfs_base::readable::format_bytes;
use cellfs_base::text_file;
use cellfs_cell::members::commands::MembersCommand;
use cellfs_cell::volumes::commands::PathRequest;
use cellfs_cell::volumes::reports::{PathConflict, PathConflictVersion};
use cellfs_control::client::ControlClient;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_health::commands::StatusCommand;
use cellfs_history::commands::{
    CheckoutCommand, ConflictsCommand, KeepBothCommand, MergesCommand, RequestedResolution,
    ResolveCommand,
};
use cellfs_history::reports::{ChangeReport, ConflictCheckout};
use clap::Args;

use super::args::{OutputArgs, StateArgs, VolumeArgs};
use super::history::{ScratchDirGuard, print_change};
use super::output::{
    TextTable, format_time, print_advice, print_json, print_line, print_note, print_omitted,
    sanitize, short_id,
};
use super::volume_paths::{resolve_path, resolve_target, select_volume, to_volume_path};

/// The conflict markers used while editing.
const MARKS: [&str; 3] = ["<<<<<<< ", "=======", ">>>>>>> "];

#[derive(Debug, Args)]
pub(super) struct ConflictsArgs {
    /// List only conflicts at or below this path [default: all]
    #[arg(value_name = "DIR")]
    below: Option<PathBuf>,
    #[command(flatten)]
    volume: VolumeArgs,
    #[command(flatten)]
    show: OutputArgs,
}

/// Returns a folder that shows a volume, and a writable one if there is any.
fn find_folder(client: &mut ControlClient, volume: &str) -> CommandResult<Option<PathBuf>> {
    let mut mounts = client.call(&StatusCommand)?.mounts;
    mounts.retain(|mount| mount.volume == volume);
    let best = mounts.into_iter().min_by_key(|mount| mount.read_only);
    Ok(best.map(|mount| mount.dir))
}

/// Returns the command line for each conflict of a git repository, by the position of the conflict.
fn git_commands(folder: Option<&Path>, conflicts: &[PathConflict]) -> Vec<(usize, String)> {
    let top = folder.unwrap_or_else(|| Path::new(""));
    let describe = |(position, conflict): (usize, &PathConflict)| {
        let repository = conflict.repository.as_ref()?;
        Some((position, repository.command_line(top, &conflict.path)))
    };
    conflicts.iter().enumerate().filter_map(describe).collect()
}

fn author_label(v: &PathConflictVersion) -> String {
    match v.name.as_str() {
        "" => short_id(&v.node),
        name if v.node.is_empty() => name.to_owned(),
        name => format!("{name} ({})", short_id(&v.node)),
    }
}

pub(super) fn list(args: &ConflictsArgs) -> CommandResult<()> {
    let mut client = args.show.connect()?;
    let mut what = ConflictsCommand {
        volume: select_volume(&mut client, &args.volume)?,
        ..ConflictsCommand::default()
    };
    if let Some(below) = &args.below {
        let of = resolve_path(&mut client, below, &args.volume)?;
        what.volume = of.volume;
        what.below = of.path;
    }

    let mut all: Vec<PathConflict> = Vec::new();
    let mut warnings = Vec::new();
    let mut set_aside = BTreeSet::new();
    let mut syncthing_copies = BTreeSet::new();
    let (volume, syncthing_total) = loop {
        what.skip = all.len() as u64;
        let some = client.call(&what)?;
        let end = some.conflicts.is_empty();
        all.extend(some.conflicts);
        warnings.extend(some.warnings);
        set_aside.extend(some.set_aside);
        syncthing_copies.extend(some.syncthing_copies);
        if end || all.len() as u64 >= some.total {
            break (some.volume, some.syncthing_total);
        }
    };
    let needs_folder =
        |conflict: &PathConflict| conflict.repository.is_some() || conflict.path.is_root();
    let folder = if all.iter().any(needs_folder) {
        find_folder(&mut client, &volume)?
    } else {
        None
    };
    let commands = git_commands(folder.as_deref(), &all);
    if args.show.json {
        let mut report = serde_json::json!({ "conflicts": all });
        for (position, command) in commands {
            report["conflicts"][position]["command"] = command.into();
        }
        if !warnings.is_empty() {
            report["warnings"] = warnings.into();
        }
        if !set_aside.is_empty() {
            report["set_aside"] = set_aside
                .iter()
                .map(|path| path.to_string_lossy())
                .collect();
        }
        if syncthing_total > 0 {
            report["syncthing"] =
                serde_json::json!({ "copies": syncthing_copies, "total": syncthing_total });
        }
        return print_json(&report);
    }

    // Standard output stays empty without conflicts, because scripts test for that.
    for warning in &warnings {
        print_note(format!("warning: {warning}"));
    }
    for dir in &set_aside {
        print_line(format!("set aside: {}", dir.display()))?;
    }
    if !set_aside.is_empty() {
        print_note(
            "The voters of an ordered directory never accepted these changes. Copy what you need from there, then run: cellfs space remove DIRECTORY",
        );
    }
    print_syncthing_copies(&syncthing_copies, syncthing_total)?;
    if all.is_empty() && !(set_aside.is_empty() && syncthing_copies.is_empty()) {
        return Ok(());
    }

    let is_one_of_several = what.volume.is_none() && client.call(&StatusCommand)?.volumes.len() > 1;
    let when_empty = if is_one_of_several {
        format!(
            "There are no conflicts in volume {volume}. To see those of another one, add --volume NAME"
        )
    } else {
        "There are no conflicts.".to_owned()
    };
    let mut rows = Vec::new();
    for conflict in &all {
        rows.push(match &conflict.main {
            Some(main) => ("main", &main.path, Some(main)),
            None => ("gone", &conflict.path, None),
        });
        for copy in &conflict.copies {
            let role = if conflict.store.is_some() {
                "side"
            } else {
                "copy"
            };
            rows.push((role, &copy.path, Some(copy)));
        }
    }
    TextTable::new(&rows)
        .column("", |(role, ..)| role)
        .column("PATH", |(_, path, _)| path)
        .optional("FROM", |(.., version)| version.map(author_label))
        .optional("WRITTEN", |(.., version)| {
            version.map(|version| format_time(version.time))
        })
        .optional("SIZE", |(.., version)| {
            version.map(|version| match version.kind.as_str() {
                "deleted" => "deleted".to_owned(),
                _ => format_bytes(version.size),
            })
        })
        .print_or(&when_empty)?;
    for (position, command) in &commands {
        print_line(format!("To settle {}: {command}", all[*position].path))?;
    }
    if !commands.is_empty() && folder.is_none() {
        print_note(format!(
            "The volume {volume} has no folder on this machine. Mount it, and run these git commands at its top"
        ));
    }
    let mixed: Vec<_> = all
        .iter()
        .filter(|conflict| conflict.is_mixed_upload())
        .collect();
    for conflict in &mixed {
        print_note(format!(
            "{} may be an old version followed by the end of a broken upload. Upload it again, or save it once to keep it",
            conflict.path.for_shell()
        ));
    }
    let stores = Vec::from_iter(all.iter().filter(|conflict| conflict.store.is_some()));
    for store in &stores {
        explain_store(store, folder.as_deref());
    }
    if all.len() > commands.len() + mixed.len() + stores.len() {
        print_note(
            "To keep one version: cellfs resolve PATH --take NODE. To combine them: cellfs resolve PATH --edit. \
             To keep both: cellfs resolve PATH --keep-both",
        );
    }
    Ok(())
}

fn print_syncthing_copies(copies: &BTreeSet<VolumePath>, total: u64) -> CommandResult<()> {
    if copies.is_empty() {
        return Ok(());
    }
    for path in copies {
        print_line(format!("from Syncthing: {path}"))?;
    }
    print_omitted(total.saturating_sub(copies.len() as u64), "more")?;
    print_note(
        "Syncthing has kept these versions beside files that a device changed at the same time. Take what you need from each, then remove it",
    );
    Ok(())
}

/// Says what the conflict of a store means, and how to settle it.
fn explain_store(conflict: &PathConflict, folder: Option<&Path>) {
    let Some(store) = &conflict.store else {
        return;
    };
    let path = if conflict.path.is_root() {
        folder.map_or_else(|| ".".to_owned(), quote_for_shell)
    } else {
        conflict.path.for_shell()
    };
    print_note(format!(
        "Several nodes have changed the {} {path}, so programs cannot open it until you choose one state. \
         To keep the whole state of one node: cellfs resolve {path} --take NODE",
        store.noun()
    ));
    if store.changed {
        print_note(format!(
            "{path} has changed since its sides met. Those changes are in no side"
        ));
    }
    for side in &store.incomplete {
        print_note(format!(
            "The state {} is incomplete, because a purge or a pruning of the history has removed a part of it",
            side.for_shell()
        ));
    }
}

#[derive(Debug, Args)]
#[command(group = clap::ArgGroup::new("choice").args(["take", "edit", "keep_both"]).required(true))]
pub(super) struct ResolveArgs {
    /// The file or store: a path in a mounted folder, or relative to the root of --volume
    path: PathBuf,
    /// Version to keep: the name of the node that wrote it, a conflict copy's name or path, or main for
    /// the version at the path
    #[arg(long, value_name = "NODE|COPY|main")]
    take: Option<PathBuf>,
    /// Merge the versions in $EDITOR
    #[arg(long)]
    edit: bool,
    /// Keep every version, and give each conflict copy an ordinary name
    #[arg(long)]
    keep_both: bool,
    #[command(flatten)]
    volume: VolumeArgs,
    #[command(flatten)]
    show: OutputArgs,
}

pub(super) fn resolve(args: &ResolveArgs) -> CommandResult<()> {
    let mut client = args.show.connect()?;
    let of = resolve_target(&mut client, &args.path, &args.volume, &args.show.state)?;
    let mut folder = match &of.volume {
        Some(name) => find_folder(&mut client, name.as_str())?,
        None => None,
    };
    folder.take_if(|folder| std::env::current_dir().is_ok_and(|here| here == *folder));
    let locate = |path: &VolumePath| match &folder {
        Some(folder) => format!("{}/{}", quote_for_shell(folder), path.for_shell()),
        None => path.for_shell(),
    };

    let done = send_choice(client, args, of)?;
    args.show.print(&done, |change| {
        print_change(change, "resolved")?;
        let mut kept = change.kept.iter();
        kept.try_for_each(|path| print_line(format!("the other version is now {}", locate(path))))
    })?;
    let Some(store) = done.store else {
        return Ok(());
    };
    if store.changed {
        print_note(format!(
            "The store had changed since its sides met. {} shows it as it was before this command",
            locate(&store.previous)
        ));
    }
    if let Some(advice) = store.advice {
        print_note(advice);
    }
    Ok(())
}

fn send_choice(
    mut client: ControlClient,
    args: &ResolveArgs,
    of: PathRequest,
) -> CommandResult<ChangeReport> {
    match &args.take {
        Some(take) => {
            let members = client.call(&MembersCommand)?;
            let names: Vec<_> = members.iter().map(|member| member.name.as_str()).collect();
            let take = parse_take(take, &names)?;
            client.call(&ResolveCommand {
                take,
                of,
                seen: Vec::new(),
            })
        }
        None if args.keep_both => client.call(&KeepBothCommand(of)),
        None => edit(client, &args.show.state, of),
    }
}

fn parse_take(text: &Path, node_names: &[&str]) -> CommandResult<RequestedResolution> {
    if text.as_os_str() == "main" {
        return Ok(RequestedResolution::Main);
    }
    let named = text.to_str().filter(|name| node_names.contains(name));
    if let Some(node) = named.or_else(|| text.to_str()?.strip_prefix("node:")) {
        return Ok(RequestedResolution::Node(node.to_owned()));
    }
    // The side of a store is a path below `.cellfs/at`.
    let mut tails = text
        .ancestors()
        .filter(|above| above.ends_with(".cellfs/at"));
    let top = tails.next().and_then(|at| at.parent()?.parent());
    if let Some(side) = top.and_then(|top| text.strip_prefix(top).ok()) {
        return to_volume_path(side).map(RequestedResolution::Copy);
    }
    // The file name alone identifies a conflict copy.
    let name = text.file_name().unwrap_or_default();
    to_volume_path(Path::new(name)).map(RequestedResolution::Copy)
}

fn edit(
    mut client: ControlClient,
    state: &StateArgs,
    of: PathRequest,
) -> CommandResult<ChangeReport> {
    let c = client.call(&CheckoutCommand(of.clone()))?;
    // The node closes an idle connection, and editing can take any time.
    drop(client);
    let scratch = ScratchDirGuard(c.dir.clone());
    let fail = |e: io::Error| CommandError::failed(format!("{}: {e}", c.result.display()));
    let before = merge_with_markers(&c)?;
    fs::write(&c.result, &before).map_err(fail)?;
    let editor = ["VISUAL", "EDITOR"]
        .iter()
        .find_map(|v| std::env::var_os(v).filter(|e| !e.is_empty()))
        .unwrap_or_else(|| OsString::from("vi"));
    // Like git, allow arguments in the editor variable.
    let status = Command::new("sh")
        .args(["-c", "exec $0 \"$@\""])
        .arg(&editor)
        .arg(&c.result)
        .status()
        .map_err(|e| CommandError::failed(format!("no editor: {e}")).hint("set EDITOR"))?;
    if !status.success() {
        let what = format!("the editor ended with {status}; nothing was changed");
        return Err(CommandError::failed(what).hint("set EDITOR to the editor that you use"));
    }

    let after = fs::read(&c.result).map_err(fail)?;
    let [first, _, last] = MARKS;
    let marked = |line: &str| line.starts_with(first) || line.starts_with(last);
    if before == after {
        let failure = CommandError::failed("nothing was edited, so nothing was changed");
        return Err(failure.hint("take a version as it is: cellfs resolve FILE --take main"));
    }

    let done = if text_file::decode(&after).lines().any(marked) {
        let failure = CommandError::failed("the text still contains conflict markers");
        Err(failure.hint("remove the markers: cellfs resolve FILE --edit"))
    } else {
        let file = c.result;
        let seen = c.seen;
        let take = RequestedResolution::Edited { file, seen };
        state.call(&ResolveCommand {
            of,
            take,
            seen: Vec::new(),
        })
    };
    done.map_err(|mut failure| {
        // The user's edits must outlive a failure.
        failure.what += &format!("; your text is in {}", scratch.0.join("result").display());
        std::mem::forget(scratch);
        failure
    })
}

/// Combines the versions into a text with conflict markers. With two versions, common lines appear
/// once.
fn merge_with_markers(c: &ConflictCheckout) -> CommandResult<Vec<u8>> {
    let all = c.conflict.main.iter().chain(&c.conflict.copies);
    let mut texts = Vec::new();
    for (v, file) in all.zip(&c.files) {
        let text =
            fs::read(file).map_err(|e| CommandError::failed(format!("{}: {e}", file.display())))?;
        if v.kind != "file" || text.contains(&0) {
            let hint = "take one of the versions as it is: cellfs resolve FILE --take COPY";
            return Err(CommandError::failed(format!("{} is not a text file", v.path)).hint(hint));
        }
        let label = format!("{}: {}, {}", v.path, author_label(v), format_time(v.time));
        texts.push((sanitize(&label), file, text));
    }
    if let [(a, one, _), (b, other, _)] = texts.as_slice() {
        let merged = Command::new("git")
            .args(["merge-file", "-p", "-q", "-L", a, "-L", "", "-L", b])
            .args([one.as_path(), Path::new("/dev/null"), other.as_path()])
            .stdin(Stdio::null())
            .output();
        // Exit codes up to 127 count conflicts. Higher codes are errors.
        if let Ok(out) = merged
            && out.status.code().is_some_and(|n| (0..=127).contains(&n))
        {
            return Ok(out.stdout);
        }
    }

    let [first, _, last] = MARKS;
    let mut out = Vec::new();
    for (label, _, text) in texts {
        out.extend_from_slice(format!("{first}{label}\n").as_bytes());
        out.extend_from_slice(&text);
        if !text.ends_with(b"\n") {
            out.push(b'\n');
        }
        out.extend_from_slice(format!("{last}{label}\n").as_bytes());
    }
    Ok(out)
}

#[derive(Debug, Args)]
pub(super) struct MergesArgs {
    /// Maximum number of merges
    #[arg(short = 'n', long, value_name = "N", default_value_t = 20)]
    limit: u32,
    #[command(flatten)]
    volume: VolumeArgs,
    #[command(flatten)]
    show: OutputArgs,
}

pub(super) fn merges(args: &MergesArgs) -> CommandResult<()> {
    let mut client = args.show.connect()?;
    let volume = select_volume(&mut client, &args.volume)?;
    let limit = args.limit;
    let found = client.call(&MergesCommand { volume, limit })?;
    if args.show.json {
        return print_json(&found);
    }
    for m in &found.merges {
        let time = format_time(m.time);
        print_line(format!("{time}  {:<9}  {}", m.what, m.path))?;
        for side in &m.sides {
            let who = if side.name.is_empty() {
                &short_id(&side.node)
            } else {
                &side.name
            };
            let time = format_time(side.time);
            print_advice(&format!("    {who} of {time}: {}", side.undo))?;
        }
    }
    if found.merges.is_empty() {
        print_note("No concurrent changes were merged.");
    }
    if !found.complete {
        print_note("older history was not searched");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    #[test]
    fn versions_are_named_in_three_ways() {
        let take = |t: &str| parse_take(Path::new(t), &["n1"]).expect("a version");
        assert_eq!(take("n1"), take("node:n1"));
        assert_eq!(take("main"), RequestedResolution::Main);
        assert_eq!(take("node:n1"), RequestedResolution::Node("n1".to_owned()));
        let copy = to_volume_path(Path::new("f.conflict-01234567")).expect("a name");
        assert_eq!(
            take("/mnt/cell/d/f.conflict-01234567"),
            RequestedResolution::Copy(copy)
        );
    }
}

//! `cellfs volume watch`: prints events, or runs a command for each.
//!
//! The command runs in this process, not in the node, so it can hold up only its own watcher.
//! Invariant: the cursor passes an event only after the event was handled.

use std::io::{self, Seek, Write};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::mpsc::sync_channel;
use std::time::Duration;

use cellfs_base::backoff::Backoff;
use cellfs_base::process_group::OwnedProcessGroup;
use cellfs_base::readable::format_bytes;
use cellfs_base::{durable, duration, text_file};
use cellfs_cell::events::commands::EventQuery;
use cellfs_cell::events::reports::{CellEvent, EventDetail};
use cellfs_control::client::ControlClient;
use cellfs_control::failure::{CommandError, CommandExitCode, CommandResult};
use cellfs_health::commands::StatusCommand;
use clap::Args;

use super::args::{OutputArgs, VolumeArgs};
use super::output::{format_time, print_note, print_raw, sanitize, short_id};
use super::paths::{lexical, quoted};
use super::volume_paths::{resolve_path, select_volume};

/// How long one request waits for an event.
const WAIT_S: u64 = 100;
/// The pause between attempts to reach a node that has stopped.
const RECONNECT_DELAY: Duration = Duration::from_millis(500);
/// The pauses after a command has failed.
const RETRIES: Backoff = Backoff::from_secs(1, 60);

#[derive(Debug, Args)]
pub(super) struct WatchArgs {
    /// Show only changes of this file or directory: a path in a mounted folder, or relative to the
    /// root of --volume
    path: Option<PathBuf>,
    /// Show only events about members and their disks
    #[arg(long, conflicts_with = "path")]
    members: bool,
    /// Run this shell command for each event, with the event's JSON as input; a failed command is
    /// repeated
    #[arg(long, value_name = "CMD")]
    exec: Option<String>,
    /// Kill and repeat a command that runs longer
    #[arg(long, value_name = "DURATION", default_value = "10min", requires = "exec",
          value_parser = duration::parse)]
    timeout: u64,
    /// Start after this cursor, or with `start` at the oldest retained event [default: now]
    #[arg(long, value_name = "CURSOR")]
    since: Option<String>,
    /// Save the cursor here after each event; if the file exists, resume from it instead of --since
    #[arg(long, value_name = "FILE")]
    cursor_file: Option<PathBuf>,
    /// Exit when there are no more events, instead of waiting
    #[arg(long)]
    once: bool,
    #[command(flatten)]
    volume: VolumeArgs,
    #[command(flatten)]
    show: OutputArgs,
}

pub(super) fn run(args: &WatchArgs) -> CommandResult<()> {
    let mut client = args.show.connect()?;
    let mut query = EventQuery {
        members: args.members,
        since: args.since.clone(),
        ..EventQuery::default()
    };
    if let Some(path) = &args.path {
        let resolved = resolve_path(&mut client, path, &args.volume)?;
        query.volume = resolved.volume;
        query.path = resolved.path;
    } else if !args.members {
        // Outside a folder, the query names no volume, and so covers all.
        query.volume = select_volume(&mut client, &args.volume)?;
    }
    if let Some(file) = &args.cursor_file {
        query.since = load_cursor(&mut client, file)?.or(query.since);
    }
    drop(client);
    let save = |cursor: &str| match &args.cursor_file {
        Some(file) => durable::replace(file, format!("{cursor}\n").as_bytes(), 0o644)
            .map_err(|error| cursor_file_error(file, &error)),
        None => Ok(()),
    };
    loop {
        let page = call_when_running(&args.show, &query, !args.once)?;
        if query.since.is_none() && !args.once {
            print_note(format!("watching from cursor {}", page.cursor));
        }
        let mut saved = query.since.as_ref();
        for event in &page.events {
            handle_event(args, event)?;
            save(&event.cursor)?;
            saved = Some(&event.cursor);
        }
        if saved != Some(&page.cursor) {
            save(&page.cursor)?;
        }
        if args.once && query.since.as_ref() == Some(&page.cursor) {
            return Ok(());
        }
        query.since = Some(page.cursor);
        query.wait_s = if args.once { 0 } else { WAIT_S };
    }
}

fn cursor_file_error(file: &Path, error: &io::Error) -> CommandError {
    CommandError::failed(format!("the cursor file {}: {error}", quoted(file)))
}

fn load_cursor(client: &mut ControlClient, file: &Path) -> CommandResult<Option<String>> {
    let file = lexical(file);
    let dir = file.parent().unwrap_or(&file).canonicalize();
    let dir = dir.map_err(|error| cursor_file_error(&file, &error))?;
    let mounts = client.call(&StatusCommand)?.mounts;
    if mounts.iter().any(|mount| dir.starts_with(&mount.dir)) {
        let what = "the cursor file is in a mounted folder, where saving it would cause an event";
        return Err(CommandError::usage(what).hint("choose a --cursor-file outside the folder"));
    }
    match text_file::read(&file) {
        Ok(text) => Ok(Some(text.trim().to_owned()).filter(|cursor| !cursor.is_empty())),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(cursor_file_error(&file, &error)),
    }
}

/// Asks on a new connection, because the node closes one that idles while a command runs.
/// With `may_wait`, waits for a node that has stopped.
pub(super) fn call_when_running<C: cellfs_control::Command<Stream = ()>>(
    show: &OutputArgs,
    command: &C,
    may_wait: bool,
) -> CommandResult<C::Answer> {
    let mut is_waiting = false;
    loop {
        match show.call(command) {
            Err(failure) if may_wait && failure.code == CommandExitCode::Unreachable => {
                if !std::mem::replace(&mut is_waiting, true) {
                    print_note(format!("waiting for the node: {}", failure.what));
                }
                std::thread::sleep(RECONNECT_DELAY);
            }
            result => return result,
        }
    }
}

fn handle_event(args: &WatchArgs, event: &CellEvent) -> CommandResult<()> {
    let json = serde_json::to_string(event).map_err(CommandError::bug)?;
    if let Some(script) = &args.exec {
        let mut pause = RETRIES.first;
        while let Err(why) = run_command(script, event, &json, args.timeout) {
            let cursor = &event.cursor;
            let pause_s = pause.as_secs();
            print_note(format!(
                "the command failed for event {cursor}: {why}; trying again in {pause_s} s"
            ));
            std::thread::sleep(pause);
            pause = RETRIES.next(pause);
        }
    }
    match (args.show.json, &args.exec) {
        (true, _) => print_raw(json),
        (false, None) => print_raw(describe(event)),
        (false, Some(_)) => Ok(()),
    }
}

fn run_command(script: &str, event: &CellEvent, json: &str, timeout_s: u64) -> io::Result<()> {
    // Unlike a pipe, a file never blocks the writer if the command does not read.
    let input = rustix::fs::memfd_create("event", rustix::fs::MemfdFlags::CLOEXEC)?;
    let mut input = std::fs::File::from(input);
    writeln!(input, "{json}")?;
    input.rewind()?;
    let mut command = Command::new("/bin/sh");
    command
        .args(["-c", "--", script])
        .env("CELLFS_EVENT_TYPE", event.detail.type_name())
        .env("CELLFS_EVENT_CURSOR", &event.cursor)
        .stdin(input);
    if let EventDetail::Version(version) = &event.detail {
        command
            .env("CELLFS_EVENT_VOLUME", &version.volume)
            .env("CELLFS_EVENT_OLD", version.old.as_deref().unwrap_or(""))
            .env("CELLFS_EVENT_NEW", &version.new);
    }

    let group = OwnedProcessGroup::new()?;
    group.adopt(&mut command);
    let mut child = command.spawn()?;
    let (sender, exit) = sync_channel(1);
    std::thread::Builder::new().spawn(move || sender.send(child.wait()))?;
    let status = exit.recv_timeout(Duration::from_secs(timeout_s));
    let status = status.map_err(|_| io::Error::other(format!("killed after {timeout_s} s")))??;
    if !status.success() {
        return Err(io::Error::other(status.to_string()));
    }
    // The command may have started a service on purpose.
    group.release();
    Ok(())
}

/// Formats an event as a line, followed by an indented line for each path.
fn describe(event: &CellEvent) -> String {
    let mut lines = Vec::new();
    let (subject, truncated) = match &event.detail {
        EventDetail::Version(version) => {
            let paths = version.paths.iter();
            lines.extend(paths.map(|path| format!("  {:<10} {}", path.change, path.path)));
            let refs = version.refs.iter();
            lines.extend(refs.map(|name| format!("  ref        {name}")));
            let old = version.old.as_deref().map(short_id).unwrap_or_default();
            let volume = &version.volume;
            let new = short_id(&version.new);
            let author = &version.author;
            let subject = format!("{volume} {old}..{new} by {author} on {}", version.name);
            (subject, version.truncated)
        }
        EventDetail::Conflict(conflict) => {
            let copies = conflict.conflicts.iter();
            lines.extend(copies.map(|copy| format!("  {} has the copy {}", copy.path, copy.copy)));
            (conflict.volume.clone(), conflict.truncated)
        }
        EventDetail::MemberJoined(member)
        | EventDetail::MemberLeft(member)
        | EventDetail::MemberLost(member)
        | EventDetail::MemberBack(member)
        | EventDetail::MemberState(member)
        | EventDetail::DiskLow(member)
        | EventDetail::DiskOk(member) => {
            let mut words = vec![format!("{} ({})", member.name, short_id(&member.node))];
            words.extend(member.reason.clone());
            let state = member.state.iter().flatten();
            words.extend(state.map(|(key, value)| format!("{key}={value}")));
            words.extend(member.free_bytes.map(|n| format_bytes(n) + " free"));
            (words.join(" "), false)
        }
    };
    let when = format_time(event.time);
    let cursor = &event.cursor;
    let kind = event.detail.type_name();
    lines.insert(0, format!("{cursor}  {when}  {kind}  {subject}"));
    lines.extend(truncated.then(|| "  and more".to_owned()));
    let lines: Vec<String> = lines.iter().map(|line| sanitize(line)).collect();
    lines.join("\n")
}

//! The commands `cellfs mirror add`, `list` and `remove`.

use std::io::{self, BufRead, Read, Write};
use std::path::PathBuf;

use clap::{ArgGroup, Args, Subcommand};

use super::args::{OutputArgs, VolumeArgs};
use super::output::{CommandOutput, sanitize};
use super::paths::quoted;
use super::show::short_id;
use crate::control::client::ControlClient;
use crate::control::failure::{CommandError, CommandResult};
use crate::control::wire::{
    AddMirrorRequest, ControlRequest, MirrorChange, MirrorStatus, SecretText,
};

#[derive(Debug, Subcommand)]
pub(super) enum MirrorCommand {
    /// Pull from or push to a git repository on a server; replaces a mirror with the same URL
    Add(AddMirrorArgs),
    /// List the cell's mirrors and their state
    List(OutputArgs),
    /// Stop using a mirror; both sides keep their commits
    Remove {
        /// The mirror's id or URL
        mirror: String,
        #[command(flatten)]
        show: OutputArgs,
    },
}

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("direction").required(true).multiple(true)))]
pub(super) struct AddMirrorArgs {
    /// An https, http, ssh or git URL; `-` reads it from standard input, which hides a password
    url: String,
    /// Merge the server's commits and tags, after each webhook and every 5 minutes
    #[arg(long, group = "direction")]
    pull: bool,
    /// Send the default branch and the tags after each change
    #[arg(long, group = "direction")]
    push: bool,
    /// The branch on the server [default: the name of the default branch]
    #[arg(long, value_name = "NAME")]
    branch: Option<String>,
    /// Read the webhook's secret from this file [default: a random secret]
    #[arg(long, value_name = "FILE", requires = "pull")]
    secret_file: Option<PathBuf>,
    #[command(flatten)]
    volume: VolumeArgs,
    #[command(flatten)]
    show: OutputArgs,
}

pub(super) fn run(command: MirrorCommand) -> CommandResult<()> {
    match command {
        MirrorCommand::Add(args) => {
            let request = ControlRequest::AddMirror(add_request(&args)?);
            change_mirror(request, "added", &args.show)
        }
        MirrorCommand::Remove { mirror, show } => {
            let mirror = SecretText(mirror);
            change_mirror(ControlRequest::RemoveMirror { mirror }, "removed", &show)
        }
        MirrorCommand::List(show) => {
            let mirrors = ControlClient::connect(&show.state.dir())?.status()?.mirrors;
            match show.json {
                true => CommandOutput::new().json(Some("mirrors"), &mirrors),
                false => print_mirrors(&mut CommandOutput::new(), &mirrors),
            }
        }
    }
}

fn read_first_line(input: impl Read) -> io::Result<SecretText> {
    let mut line = String::new();
    io::BufReader::new(input.take(4096)).read_line(&mut line)?;
    let line = line.trim_start_matches('\u{feff}').trim();
    Ok(SecretText(line.to_owned()))
}

fn add_request(args: &AddMirrorArgs) -> CommandResult<AddMirrorRequest> {
    let url = match args.url.as_str() {
        "-" => read_first_line(io::stdin()).map_err(CommandError::failed)?,
        url => SecretText(url.trim().to_owned()),
    };
    let read_secret = |file: &PathBuf| {
        let secret = std::fs::File::open(file).and_then(read_first_line);
        secret.map_err(|error| CommandError::failed(format!("{}: {error}", quoted(file))))
    };
    Ok(AddMirrorRequest {
        volume: args.volume.name()?,
        url,
        pull: args.pull,
        push: args.push,
        branch: args.branch.clone(),
        secret: args.secret_file.as_ref().map(read_secret).transpose()?,
    })
}

fn change_mirror(request: ControlRequest, verb: &str, show: &OutputArgs) -> CommandResult<()> {
    let change: MirrorChange = ControlClient::connect(&show.state.dir())?.call(request)?;
    let mut out = CommandOutput::new();
    if show.json {
        return out.json(None, &change);
    }
    let MirrorStatus {
        id, url, volume, ..
    } = &change.mirror;
    out.line(format_args!("{verb} mirror {id} of volume {volume}: {url}"))?;
    if let Some(SecretText(secret)) = &change.secret {
        out.line(format_args!("webhook  POST /v1/hooks/{volume} on any node"))?;
        out.line(format_args!("secret   {secret}"))?;
    }
    if let Some(note) = &change.note {
        let _ = writeln!(io::stderr(), "Warning: {}", sanitize(note));
    }
    if !change.unconfirmed.is_empty() {
        let names = sanitize(&change.unconfirmed.join(", "));
        let _ = writeln!(
            io::stderr(),
            "Note: these members have not confirmed yet: {names}"
        );
    }
    Ok(())
}

/// Prints a table of mirrors, followed by their messages.
pub(super) fn print_mirrors(
    out: &mut CommandOutput,
    mirrors: &[MirrorStatus],
) -> CommandResult<()> {
    let row = |mirror: &MirrorStatus| {
        let direction = match (mirror.pull, mirror.push) {
            (true, true) => "pull,push",
            (true, false) => "pull",
            (false, _) => "push",
        };
        vec![
            mirror.id.clone(),
            mirror.volume.clone(),
            direction.to_owned(),
            mirror.state.clone(),
            mirror.node.clone().unwrap_or_default(),
            mirror.commit.as_deref().map(short_id).unwrap_or_default(),
            mirror.url.clone(),
        ]
    };
    let headings = [
        "MIRROR",
        "VOLUME",
        "DIRECTION",
        "STATE",
        "NODE",
        "COMMIT",
        "URL",
    ];
    out.table(&headings, &mirrors.iter().map(row).collect::<Vec<_>>())?;
    for mirror in mirrors {
        if let Some(message) = &mirror.message {
            out.line(format_args!("mirror {}: {}", mirror.id, sanitize(message)))?;
        }
    }
    Ok(())
}

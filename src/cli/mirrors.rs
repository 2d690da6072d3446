//! The commands `cellfs mirror add`, `list`, `accept`, `overrule` and `remove`.

use std::io::{self, BufRead, Read};
use std::path::PathBuf;

use cellfs_base::duration;
use cellfs_base::secret_text::SecretText;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_health::commands::StatusCommand;
use cellfs_mirrors::commands::{
    AddMirrorCommand, MirrorChange, MirrorStatus, RemoveMirrorCommand, ResolveMirrorCommand,
};
use clap::{ArgGroup, Args, Subcommand};

use super::args::{OutputArgs, VolumeArgs};
use super::output::{
    TextTable, note_names, print_json_list, print_line, print_note, print_raw, short_id,
};
use super::paths::quoted;
use super::volume_choice::VolumeFallback;
use super::volume_paths::select_volume_or;
use super::volumes::VolumeNames;

#[derive(Debug, Subcommand)]
pub(super) enum MirrorSubcommand {
    /// Pull from or push to a git repository on a server; replaces a mirror with the same URL
    Add(AddMirrorArgs),
    /// List the cell's mirrors and their state
    List(OutputArgs),
    /// Follow the forced push that stopped a mirror: the folder loses what the server has dropped
    Accept(ResolveMirrorArgs),
    /// Keep the commits that a forced push dropped on the server; with --push they are sent again
    Overrule(ResolveMirrorArgs),
    /// Stop using a mirror; both sides keep their commits
    #[command(aliases = ["rm", "delete"])]
    Remove {
        /// The mirror's id or URL
        mirror: String,
        #[command(flatten)]
        show: OutputArgs,
    },
}

#[derive(Debug, Args)]
pub(super) struct ResolveMirrorArgs {
    /// The mirror's id or URL
    mirror: String,
    #[command(flatten)]
    show: OutputArgs,
}

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("direction").required(true).multiple(true)))]
pub(super) struct AddMirrorArgs {
    /// An https, http, ssh or git URL; `-` reads it from standard input, which hides a password
    url: String,
    /// Merge the server's commits and tags, after each webhook and every 5 minutes
    #[arg(long, group = "direction")]
    pull: bool,
    /// Send the default branch and the tags after changes, at most once in each interval
    #[arg(long, group = "direction")]
    push: bool,
    /// The branch on the server [default: the name of the default branch]
    #[arg(long, value_name = "NAME")]
    branch: Option<String>,
    /// The shortest time between pushes [default: 10s]; with --pull alone, the time between pulls
    #[arg(long, value_name = "DURATION", value_parser = duration::parse)]
    interval: Option<u64>,
    /// Read the webhook's secret from this file [default: a random secret]
    #[arg(long, value_name = "FILE", requires = "pull")]
    secret_file: Option<PathBuf>,
    #[command(flatten)]
    volume: VolumeArgs,
    #[command(flatten)]
    show: OutputArgs,
}

pub(super) fn run(command: MirrorSubcommand) -> CommandResult<()> {
    match command {
        MirrorSubcommand::Add(args) => {
            let mut request = add_command(&args)?;
            let mut client = args.show.connect()?;
            request.volume =
                select_volume_or(&mut client, &args.volume, VolumeFallback::OnlyVolume)?;
            let change = client.call(&request)?;
            args.show
                .print(&change, |change| print_change(change, "added"))
        }
        MirrorSubcommand::Accept(args) => resolve(args, ForcedPushChoice::Accept),
        MirrorSubcommand::Overrule(args) => resolve(args, ForcedPushChoice::Overrule),
        MirrorSubcommand::Remove { mirror, show } => {
            let mirror = SecretText(mirror);
            let change = show.call(&RemoveMirrorCommand { mirror })?;
            show.print(&change, |change| print_change(change, "removed"))
        }
        MirrorSubcommand::List(show) => {
            let mirrors = show.call(&StatusCommand)?.mirrors;
            if show.json {
                print_json_list("mirrors", &mirrors)
            } else {
                print_mirrors(&mirrors, &VolumeNames::ask(&mut show.connect()?))
            }
        }
    }
}

/// The answer to a forced push on a mirror.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ForcedPushChoice {
    Accept,
    Overrule,
}

fn resolve(args: ResolveMirrorArgs, choice: ForcedPushChoice) -> CommandResult<()> {
    let accepts = choice == ForcedPushChoice::Accept;
    let mirror = SecretText(args.mirror);
    let change = args.show.call(&ResolveMirrorCommand { mirror, accepts })?;
    let verb = if accepts {
        "accepting the forced push on"
    } else {
        "overruling the forced push on"
    };
    args.show
        .print(&change, |change| print_change(change, verb))
}

fn read_first_line(input: impl Read) -> io::Result<SecretText> {
    let mut line = String::new();
    io::BufReader::new(input.take(4096)).read_line(&mut line)?;
    let line = line.trim_start_matches('\u{feff}').trim();
    Ok(SecretText(line.to_owned()))
}

fn add_command(args: &AddMirrorArgs) -> CommandResult<AddMirrorCommand> {
    let url = match args.url.as_str() {
        "-" => read_first_line(io::stdin())?,
        url => SecretText(url.trim().to_owned()),
    };
    let read_secret = |file: &PathBuf| {
        let secret = std::fs::File::open(file).and_then(read_first_line);
        secret.map_err(|error| CommandError::failed(format!("{}: {error}", quoted(file))))
    };
    Ok(AddMirrorCommand {
        volume: args.volume.name()?,
        url,
        pull: args.pull,
        push: args.push,
        branch: args.branch.clone(),
        secret: args.secret_file.as_ref().map(read_secret).transpose()?,
        interval_s: args.interval,
    })
}

fn print_change(change: &MirrorChange, verb: &str) -> CommandResult<()> {
    let mirror = &change.mirror;
    let id = &mirror.id;
    let url = &mirror.url;
    let volume = &mirror.volume;
    print_line(format!("{verb} mirror {id} of volume {volume}: {url}"))?;
    if let Some(SecretText(secret)) = &change.secret {
        print_line(format!("webhook  POST /v1/hooks/{volume} on any node"))?;
        print_raw(format!("secret   {secret}"))?;
    }
    if let Some(note) = &change.note {
        print_note(format!("Warning: {note}"));
    }
    let title = "Note: these members have not confirmed yet";
    note_names(title, &change.unconfirmed);
    Ok(())
}

/// Prints a table of mirrors, followed by their messages.
pub(super) fn print_mirrors(mirrors: &[MirrorStatus], names: &VolumeNames) -> CommandResult<()> {
    TextTable::new(mirrors)
        .column("MIRROR", |row| &row.id)
        .column("VOLUME", |row| names.of(&row.volume))
        .column("DIRECTION", |row| match (row.pull, row.push) {
            (true, true) => "pull,push",
            (true, false) => "pull",
            (false, _) => "push",
        })
        .column("STATE", |row| &row.state)
        .optional("NODE", |row| row.node.as_ref())
        .optional("COMMIT", |row| row.commit.as_deref().map(short_id))
        .column("URL", |row| &row.url)
        .print_or("There are no mirrors. To add one: cellfs mirror add URL --push")?;
    for mirror in mirrors {
        if let Some(message) = &mirror.message {
            print_line(format!("mirror {}: {message}", mirror.id))?;
        }
    }
    Ok(())
}

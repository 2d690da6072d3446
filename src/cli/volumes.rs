//! The commands of `cellfs volume`, and `cellfs volume url`.

use std::collections::HashMap;

use cellfs_base::id::VolumeName;
use cellfs_base::readable::format_bytes;
use cellfs_cell::tokens::commands::UrlCommand;
use cellfs_cell::volumes::commands::{
    CreateVolumeCommand, DefaultBranchCommand, ListVolumesCommand,
};
use cellfs_cell::volumes::lost::AcceptLossCommand;
use cellfs_cell::volumes::names::RenameVolumeCommand;
use cellfs_cell::volumes::reports::VolumeSummary;
use cellfs_control::client::ControlClient;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_retention::volume_removal::RemoveVolumeCommand;
use clap::{Args, Subcommand};

use super::args::{OutputArgs, StateArgs, VolumeArgs};
use super::output::{TextTable, confirm, print_json, print_json_list, print_line, print_note};
use super::volume_choice::VolumeFallback;
use super::volume_paths::{select_volume, select_volume_or};
use super::web::warn_if_refused;

#[derive(Debug, Subcommand)]
pub(super) enum VolumeSubcommand {
    /// List the volumes with their default branches
    List(OutputArgs),
    /// Create a volume, or change which nodes store it
    Create(NewVolumeArgs),
    /// Store the files that exceed their thresholds as large files, such as photos
    Convert(super::convert::ConvertArgs),
    /// Give a volume another name; its first name keeps working
    Rename(RenameArgs),
    /// Delete a volume with all its files and history, on every node
    Remove(RemoveVolumeArgs),
    /// Go on without the files of a volume that this node has lost
    AcceptLoss(AcceptLossArgs),
    /// Show or set the most that a volume may hold
    Quota(super::limits::QuotaArgs),
    /// Make a volume append-only: refuse deleting and changing its files
    Protect(super::limits::ProtectArgs),
    /// Print or change the branch that the folder shows on every node
    Default(DefaultBranchArgs),
}

pub(super) fn run(command: VolumeSubcommand) -> CommandResult<()> {
    match command {
        VolumeSubcommand::List(show) => list(&show),
        VolumeSubcommand::Create(args) => create(args),
        VolumeSubcommand::Convert(args) => super::convert::run(&args),
        VolumeSubcommand::Rename(args) => rename(args),
        VolumeSubcommand::Remove(args) => remove(&args),
        VolumeSubcommand::AcceptLoss(args) => accept_loss(&args),
        VolumeSubcommand::Quota(args) => super::limits::quota(&args),
        VolumeSubcommand::Protect(args) => super::limits::protect(&args),
        VolumeSubcommand::Default(args) => default_branch(args),
    }
}

/// The current names of the renamed volumes, by id.
pub(super) struct VolumeNames(HashMap<String, String>);

impl VolumeNames {
    /// If the node does not answer, each volume is shown by its id.
    pub(super) fn ask(client: &mut ControlClient) -> Self {
        let volumes = client.call(&ListVolumesCommand).unwrap_or_default();
        let names = volumes
            .iter()
            .map(|volume| (volume.name.to_string(), volume.shown_name().to_string()));
        Self(names.collect())
    }

    pub(super) fn of(&self, id: &impl ToString) -> String {
        let id = id.to_string();
        self.0.get(&id).cloned().unwrap_or(id)
    }
}

fn list(show: &OutputArgs) -> CommandResult<()> {
    let volumes = show.call(&ListVolumesCommand)?;
    if show.json {
        return print_json_list("volumes", &volumes);
    }
    let describe_hosts = |names: &[String]| {
        if names.is_empty() {
            "stored on no node".to_owned()
        } else {
            format!("stored on {}", names.join(", "))
        }
    };
    TextTable::new(&volumes)
        .column("VOLUME", VolumeSummary::shown_name)
        .optional("ID", |row| row.renamed_to.as_ref().map(|_| &row.name))
        .optional("DEFAULT BRANCH", |row| row.default_branch.as_ref())
        .column("VIEW", |row| match (&row.error, &row.view) {
            (Some(error), _) => error.clone(),
            (None, _) if row.incomplete => "not received yet".to_owned(),
            (None, Some(view)) => format!("{view:.12}"),
            (None, None) if row.default_branch.is_some() => "empty".to_owned(),
            (None, None) => "not here".to_owned(),
        })
        .optional("", |row| {
            if row.removed {
                Some("removed; see cellfs status".to_owned())
            } else {
                row.nodes.as_deref().map(describe_hosts)
            }
        })
        .print()
}

#[derive(Debug, Args)]
pub(super) struct NewVolumeArgs {
    /// The volume's name
    name: VolumeName,
    /// The nodes that store the volume: names, ids and tag:TAG, or all [default: all]
    #[arg(long, value_name = "LIST", value_delimiter = ',')]
    nodes: Vec<String>,
    /// Refuse new mounts of the volume on other nodes. Every member can still read it; for other people, use --cell
    #[arg(long, requires = "nodes")]
    private: bool,
    /// Make photos, sound and video large files, so that a node can keep only some of them
    #[arg(long)]
    media: bool,
    #[command(flatten)]
    show: OutputArgs,
}

fn create(args: NewVolumeArgs) -> CommandResult<()> {
    let report = args.show.call(&CreateVolumeCommand {
        name: args.name.clone(),
        nodes: args.nodes,
        private: args.private,
    })?;
    if args.media {
        super::convert::add_media_rule(&args.show, &args.name)?;
    }
    if args.show.json {
        return print_json(&report);
    }

    let hosts = if report.nodes.is_empty() {
        "no node yet; give one the tag with: cellfs node tags --set TAG".to_owned()
    } else {
        report.nodes.join(", ")
    };
    print_line(format!("volume {} is stored on {hosts}", report.name))
}

fn note_unconfirmed(names: &[String]) {
    if !names.is_empty() {
        print_note(format!(
            "These nodes follow when they are back: {}",
            names.join(", ")
        ));
    }
}

#[derive(Debug, Args)]
pub(super) struct RenameArgs {
    /// The volume's name
    name: VolumeName,
    /// The new name
    new_name: VolumeName,
    #[command(flatten)]
    show: OutputArgs,
}

fn rename(args: RenameArgs) -> CommandResult<()> {
    let volume = args.name.clone();
    let name = args.new_name;
    let report = args.show.call(&RenameVolumeCommand { volume, name })?;
    note_unconfirmed(&report.unconfirmed);
    args.show.print(&report, |report| {
        let id = (report.id != report.name)
            .then(|| format!(" Its id, {}, keeps working in URLs and scripts.", report.id));
        print_line(format!(
            "Volume {} is now called {}.{}",
            args.name,
            report.name,
            id.unwrap_or_default()
        ))
    })
}

#[derive(Debug, Args)]
pub(super) struct AcceptLossArgs {
    /// The volume's name
    name: VolumeName,
    /// Do not ask
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    state: StateArgs,
}

fn accept_loss(args: &AcceptLossArgs) -> CommandResult<()> {
    let name = &args.name;
    let send = |dry_run| {
        let volume = name.clone();
        args.state
            .connect()?
            .call(&AcceptLossCommand { volume, dry_run })
    };
    if !args.yes {
        send(true)?;
        let question = format!(
            "Folders, clients and checkouts will see volume {name} without its lost files, and a program that mirrors it \
             will delete its copies of them.\nAccept the loss?"
        );
        if !confirm(&question) {
            return Err(
                CommandError::failed("the loss was not accepted").hint("answer y, or add --yes")
            );
        }
    }
    send(false)?;
    print_line(format!(
        "This node serves volume {name} again. A member that still has its files will send them."
    ))
}

#[derive(Debug, Args)]
pub(super) struct RemoveVolumeArgs {
    /// The volume's name
    name: VolumeName,
    /// Show what would be deleted, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Do not ask
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    show: OutputArgs,
}

const OTHERS_MAY_KEEP: &str = "Another node keeps its copy if it uses or protects the volume, or has files that no other node has. \
                               `cellfs status` there says so.";

fn remove(args: &RemoveVolumeArgs) -> CommandResult<()> {
    if args.dry_run || !args.yes {
        let plan = args.show.call(&RemoveVolumeCommand {
            volume: args.name.clone(),
            dry_run: true,
        })?;
        let nodes = if plan.nodes.is_empty() {
            "this node".to_owned()
        } else {
            plan.nodes.join(", ")
        };
        let loss = format!(
            "Removing volume {} deletes its files and its history from {nodes}, and its ignored files here. \
             It takes {} here. {OTHERS_MAY_KEEP}",
            plan.name,
            format_bytes(plan.bytes)
        );
        if args.dry_run {
            return args.show.print(&plan, |_| print_line(&loss));
        }
        if !confirm(&format!("{loss}\nThis cannot be undone. Remove it?")) {
            return Err(
                CommandError::failed("the volume was not removed").hint("answer y, or add --yes")
            );
        }
    }

    let report = args.show.call(&RemoveVolumeCommand {
        volume: args.name.clone(),
        dry_run: false,
    })?;
    note_unconfirmed(&report.unconfirmed);
    if let Some(reason) = &report.kept {
        print_note(format!(
            "Warning: this node still has the volume, because {reason}"
        ));
    }
    args.show.print(&report, |report| {
        print_line(format!(
            "Removed volume {}, which took {} here. {OTHERS_MAY_KEEP}",
            report.name,
            format_bytes(report.bytes)
        ))
    })
}

#[derive(Debug, Args)]
pub(super) struct DefaultBranchArgs {
    /// The new default branch; the previous one stays as an ordinary branch
    branch: Option<String>,
    #[command(flatten)]
    volume: VolumeArgs,
    #[command(flatten)]
    show: OutputArgs,
}

fn default_branch(args: DefaultBranchArgs) -> CommandResult<()> {
    let fallback = VolumeFallback::for_change(args.branch.is_some());
    let volume = select_volume_or(&mut args.show.connect()?, &args.volume, fallback)?;
    let branch = args.branch;
    let summary = args.show.call(&DefaultBranchCommand { volume, branch })?;
    if args.show.json {
        print_json(&summary)
    } else {
        print_line(summary.default_branch.unwrap_or_default())
    }
}

#[derive(Debug, Args)]
pub(super) struct UrlArgs {
    /// Include a token that allows pushing
    #[arg(long)]
    write: bool,
    /// Host for the URL, with an optional port [default: the node's --public-url, or else its
    /// --listen address; for a wildcard address 127.0.0.1, or with TLS or --plain-http the first
    /// address advertised to other nodes]
    #[arg(long, value_name = "HOST[:PORT]")]
    host: Option<String>,
    #[command(flatten)]
    volume: VolumeArgs,
    #[command(flatten)]
    state: StateArgs,
}

pub(super) fn url(args: UrlArgs) -> CommandResult<()> {
    let mut client = args.state.connect()?;
    let volume = select_volume(&mut client, &args.volume)?;
    let url = client.call(&UrlCommand {
        volume,
        write: args.write,
        host: args.host.clone(),
    })?;
    print_line(&url)?;
    let reach = warn_if_refused(&args.state, args.host);
    if reach.is_some_and(|reach| reach.self_signed) && url.starts_with("https:") {
        let certificate = args.state.dir().join("tls-cert.pem");
        print_note(format!(
            "The certificate is self-signed. Copy {} to the client, and run git with -c http.sslCAInfo=COPY.",
            certificate.display()
        ));
    }
    Ok(())
}

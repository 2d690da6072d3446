//! `cellfs object add`, `get` and `object`: content by id.
//!
//! The command reads and writes files with the invoking user's permissions, and streams the content
//! through the control socket. Invariant: the output of `get` appears only when complete, verified
//! and durable ([`super::atomic_file`]). The module runs no threads.

use std::fs::File;
use std::io::{self, IsTerminal, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use cellfs_base::calendar::format_utc;
use cellfs_base::cid::Cid;
use cellfs_base::consistency::{ConsistencyDemand, ConsistencyLevel, parse_timeout};
use cellfs_base::readable::format_bytes;
use cellfs_base::sha256::Sha256Hasher;
use cellfs_cell::objects::commands::{
    AddCommand, CatalogObject, GetCommand, ListObjectsCommand, ObjectPage, ObjectQuery,
    StatObjectCommand,
};
use cellfs_cell::objects::commands::{ListChunksCommand, ObjectChunk};
use cellfs_control::client::ControlClient;
use cellfs_control::failure::{CommandError, CommandExitCode, CommandResult};
use cellfs_replication::levels::commands::{ChangeObjectCommand, ObjectChange};
use cellfs_replication::levels::reports::ReplicaReport;
use clap::{Args, Subcommand};

use super::args::{OutputArgs, StateArgs, VolumeArgs};
use super::atomic_file::AtomicOutputFile;
use super::import;
use super::levels::{describe_progress, parse_level, require_level};
use super::output::{
    TextTable, format_time, note_names, print_json, print_line, print_note, print_raw,
};
use super::paths::quoted;
use super::volume_choice::VolumeFallback;
use super::volume_paths::{select_volume, select_volume_or};

/// The file name meaning standard input or output.
const STANDARD: &str = "-";

const LEVEL_HINT: &str =
    "use a smaller --level or a longer --timeout; cellfs copies shows the nodes";

fn parse_id(text: &str) -> Result<Cid, String> {
    let looks = cellfs_base::cid::ACCEPTED_FORMATS;
    text.parse().map_err(|e| format!("{e}; {looks}"))
}

/// Returns a converter adding the path to an I/O error.
fn path_error<'a>(path: &'a Path) -> impl Fn(io::Error) -> CommandError + 'a {
    move |e| match e.kind() {
        io::ErrorKind::BrokenPipe => CommandError::new(CommandExitCode::BrokenPipe, e),
        _ => CommandError::failed(format!("{}: {e}", quoted(path))),
    }
}

/// Opens a file for upload, rejecting directories.
pub(super) fn open(path: &Path) -> CommandResult<File> {
    let file = File::open(path).map_err(path_error(path))?;
    let kind = file.metadata().map_err(path_error(path))?.file_type();
    if kind.is_dir() {
        let f = CommandError::usage(format!("{} is a directory", quoted(path)));
        return Err(f.hint(format!(
            "to add its files: cellfs object import {}",
            quoted(path)
        )));
    }
    Ok(file)
}

#[derive(Debug, Args)]
struct ObjectWaitArgs {
    /// Return once these nodes have the change on disk: a number, quorum or all [default: this node]
    #[arg(long, value_name = "LEVEL", value_parser = parse_level)]
    level: Option<ConsistencyLevel>,
    /// Give up waiting for --level after this long; the change stays and goes on spreading
    #[arg(long, value_name = "TIME", default_value = "10min", value_parser = parse_timeout)]
    timeout: Duration,
}

#[derive(Debug, Args)]
pub(super) struct AddArgs {
    /// The file; - for standard input
    file: PathBuf,
    #[command(flatten)]
    wait: ObjectWaitArgs,
    #[command(flatten)]
    volume: VolumeArgs,
    #[command(flatten)]
    state: StateArgs,
}

fn add(args: &AddArgs) -> CommandResult<()> {
    let mut client = args.state.connect()?;
    let volume = select_volume(&mut client, &args.volume)?;
    let command = AddCommand { volume };
    let added = if args.file.as_os_str() == STANDARD {
        client.upload(&command, &mut io::stdin().lock())?
    } else {
        client.upload(&command, &mut open(&args.file)?)?
    };
    print_line(added.id)?;
    if args.wait.level.is_none() {
        return Ok(());
    }
    let object = ObjectQuery {
        volume: command.volume,
        id: added.id,
    };
    let report = change_object(&mut client, &object, ObjectChange::Spread, &args.wait)?;
    require_level(&report, LEVEL_HINT)
}

/// Makes a change and waits for its level, with a line of progress every few seconds.
fn change_object(
    client: &mut ControlClient,
    object: &ObjectQuery,
    mut change: ObjectChange,
    wait: &ObjectWaitArgs,
) -> CommandResult<ReplicaReport> {
    const ROUND: Duration = Duration::from_secs(5);
    let deadline = Instant::now() + wait.timeout;
    loop {
        let level = wait.level.unwrap_or_default();
        let timeout = ROUND.min(deadline.saturating_duration_since(Instant::now()));
        let report = client.call(&ChangeObjectCommand {
            object: object.clone(),
            change,
            demand: ConsistencyDemand { level, timeout },
        })?;
        if report.reached || report.lacking.is_empty() || Instant::now() >= deadline {
            return Ok(report);
        }
        print_note(describe_progress(Some(&report)));
        change = ObjectChange::Await;
    }
}

#[derive(Debug, Subcommand)]
pub(super) enum ObjectSubcommand {
    /// Store a file's content outside the folder and print the content id
    Add(AddArgs),
    /// Write the content with the given id to a file
    Get(GetArgs),
    /// Store the content of every file below a directory
    Import(import::ImportArgs),
    /// Show the length, the kind and the locally stored amount
    Stat(StatArgs),
    /// List the objects that were added on any node
    List(ListArgs),
    /// Remove an object from all nodes
    #[command(aliases = ["rm", "delete"])]
    Remove(RemoveArgs),
}

pub(super) fn run(command: ObjectSubcommand) -> CommandResult<()> {
    match command {
        ObjectSubcommand::Stat(args) => stat(&args),
        ObjectSubcommand::List(args) => list(&args),
        ObjectSubcommand::Add(args) => add(&args),
        ObjectSubcommand::Get(args) => get(&args),
        ObjectSubcommand::Import(args) => import::run(&args),
        ObjectSubcommand::Remove(args) => remove(&args),
    }
}

#[derive(Debug, Args)]
pub(super) struct RemoveArgs {
    /// An id printed by cellfs object add, or a SHA-256
    #[arg(value_parser = parse_id)]
    id: Cid,
    #[command(flatten)]
    wait: ObjectWaitArgs,
    #[command(flatten)]
    volume: VolumeArgs,
    #[command(flatten)]
    show: OutputArgs,
}

fn remove(args: &RemoveArgs) -> CommandResult<()> {
    let mut client = args.show.connect()?;
    let object = ObjectQuery {
        volume: select_volume_or(&mut client, &args.volume, VolumeFallback::OnlyVolume)?,
        id: args.id,
    };
    let report = change_object(&mut client, &object, ObjectChange::Delete, &args.wait)?;
    let as_text = |_: &_| print_line(format!("deleted {}", args.id));
    args.show.print(&report, as_text)?;
    require_level(&report, LEVEL_HINT)
}

#[derive(Debug, Args)]
pub(super) struct ListArgs {
    #[command(flatten)]
    volume: VolumeArgs,
    #[command(flatten)]
    show: OutputArgs,
}

/// Scripts read the list, so only a terminal gets local times.
fn format_listed_time(seconds: impl TryInto<i64>) -> String {
    if io::stdout().is_terminal() {
        format_time(seconds)
    } else {
        format_utc(seconds.try_into().unwrap_or(i64::MAX))
    }
}

fn list(args: &ListArgs) -> CommandResult<()> {
    let mut client = args.show.connect()?;
    let volume = select_volume(&mut client, &args.volume)?;
    let mut all = ObjectPage::default();
    let mut after = None;
    loop {
        let volume = volume.clone();
        let page = client.call(&ListObjectsCommand { volume, after })?;
        if after.is_none() && page.objects.is_empty() && !args.show.json {
            print_note("There are no objects. To store one: cellfs object add FILE");
        }
        after = page.objects.last().map(|object| object.id);
        all.silent.extend(page.silent);
        if args.show.json {
            all.objects.extend(page.objects);
        } else {
            for CatalogObject { id, length, time } in page.objects {
                print_raw(format!("{id}\t{length}\t{}", format_listed_time(time)))?;
            }
        }
        if !page.more {
            break;
        }
    }
    if args.show.json {
        return print_json(&all);
    }
    let title = "the latest changes of these nodes may be missing";
    note_names(title, &all.silent);
    Ok(())
}

#[derive(Debug, Args)]
pub(super) struct GetArgs {
    /// An id printed by cellfs object add, a SHA-256, or a git object id
    #[arg(value_parser = parse_id)]
    id: Cid,
    /// The file to write; - for standard output
    out: PathBuf,
    /// Overwrite an existing file
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    volume: VolumeArgs,
    #[command(flatten)]
    state: StateArgs,
}

/// A writer that hashes and counts the written bytes.
struct VerifyingWriter<W> {
    to: W,
    hash: Sha256Hasher,
    length: u64,
}

impl<W: Write> VerifyingWriter<W> {
    fn new(to: W) -> Self {
        Self {
            to,
            hash: Sha256Hasher::default(),
            length: 0,
        }
    }

    /// Checks the written length and a file's SHA-256. The node has already verified a git object's
    /// hash.
    fn check(self, id: &Cid, length: u64) -> CommandResult<()> {
        let hash_matches = match id {
            Cid::File(sha256) => *sha256 == self.hash.finish(),
            Cid::Git(_) => true,
        };
        if hash_matches && self.length == length {
            return Ok(());
        }
        let what = format!("the node's content does not match {id}: the disk may have damaged it");
        Err(CommandError::failed(what).hint("run `cellfs node scrub`, which fetches damaged parts from other nodes, or add the file again"))
    }
}

impl<W: Write> Write for VerifyingWriter<W> {
    fn write(&mut self, buf: &[u8]) -> io::Result<usize> {
        let n = self.to.write(buf)?;
        self.hash.update(buf.get(..n).unwrap_or_default());
        self.length += n as u64;
        Ok(n)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.to.flush()
    }
}

/// Adds the output path to a client error, since the client does not know the path.
fn with_output_path(path: &Path, f: CommandError) -> CommandError {
    let of_file = f.hint.is_none() && f.code == CommandExitCode::Failed;
    if of_file {
        CommandError::failed(format!("{}: {}", quoted(path), f.what))
    } else {
        f
    }
}

fn check_destination(args: &GetArgs) -> CommandResult<()> {
    let out = &args.out;
    match out.symlink_metadata() {
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(e) => Err(path_error(out)(e)),
        Ok(m) if !m.is_file() => Err(CommandError::failed(format!(
            "{} is there and is not a regular file",
            quoted(out)
        ))),
        Ok(_) if args.force => Ok(()),
        Ok(_) => Err(already_exists_error(out)),
    }
}

fn already_exists_error(out: &Path) -> CommandError {
    CommandError::failed(format!("{} already exists", quoted(out))).hint("to replace it: --force")
}

fn get(args: &GetArgs) -> CommandResult<()> {
    let mut client = args.state.connect()?;
    let what = GetCommand(args.volume.object(&mut client, args.id)?);
    if args.out.as_os_str() == STANDARD {
        let mut to = VerifyingWriter::new(io::stdout().lock());
        let length = client.download(&what, &mut to)?;
        to.flush().map_err(path_error(&args.out))?;
        return to.check(&args.id, length);
    }
    check_destination(args)?;
    let output = AtomicOutputFile::new(&args.out).map_err(path_error(&args.out))?;
    let mut to = VerifyingWriter::new(output.file());
    let length = client.download(&what, &mut to);
    let length = length.map_err(|f| with_output_path(&args.out, f))?;
    to.check(&args.id, length)?;
    output.persist(args.force).map_err(|e| match e.kind() {
        io::ErrorKind::AlreadyExists => already_exists_error(&args.out),
        _ => path_error(&args.out)(e),
    })
}

#[derive(Debug, Args)]
pub(super) struct StatArgs {
    /// Also list the chunks
    #[arg(long)]
    chunks: bool,
    /// An id printed by cellfs object add, a SHA-256, or a git object id
    #[arg(value_parser = parse_id)]
    id: Cid,
    #[command(flatten)]
    volume: VolumeArgs,
    #[command(flatten)]
    show: OutputArgs,
}

#[derive(serde::Serialize)]
struct StatOutput<'a> {
    #[serde(flatten)]
    stat: &'a cellfs_cell::objects::commands::ObjectStat,
    #[serde(skip_serializing_if = "Option::is_none")]
    chunks: Option<&'a [ObjectChunk]>,
}

fn stat(args: &StatArgs) -> CommandResult<()> {
    let what = args.volume.object(&mut args.show.connect()?, args.id)?;
    let o = args.show.call(&StatObjectCommand(what.clone()))?;
    let mut chunks: Vec<ObjectChunk> = Vec::new();
    while let offset = chunks.last().map_or(0, |chunk| chunk.offset + chunk.length)
        && args.chunks
        && offset < o.length
    {
        let page = args.show.call(&ListChunksCommand {
            object: what.clone(),
            offset,
        })?;
        if page.is_empty() {
            break;
        }
        chunks.extend(page);
    }
    if args.show.json {
        return print_json(&StatOutput {
            stat: &o,
            chunks: args.chunks.then_some(&chunks),
        });
    }

    let here = match o.length_here {
        n if n == o.length => "all".to_owned(),
        n => format!("{} of {}", format_bytes(n), format_bytes(o.length)),
    };
    let mut rows = vec![
        ("id", o.id.to_string()),
        ("kind", o.kind),
        ("length", format!("{} bytes", o.length)),
    ];
    if let (Some(all), Some(some)) = (o.pieces, o.pieces_here) {
        let text = if some == all {
            all.to_string()
        } else {
            format!("{all}, {some} of them here")
        };
        rows.push(("pieces", text));
    }
    rows.push(("here", here));
    let table = TextTable::new(&rows).column("", |(label, _)| label);
    table.column("", |(_, text)| text).print()?;
    TextTable::new(&chunks)
        .column("OFFSET", |row| row.offset)
        .column("LENGTH", |row| row.length)
        .column("BLAKE3", |row| &row.blake3)
        .column("HERE", |row| if row.here { "yes" } else { "no" })
        .print_as_section()
}

//! `cellfs add`, `get` and `object`: content by id.
//!
//! The command reads and writes files with the invoking user's permissions, and streams the content
//! through the control socket. Invariant: the output of `get` appears only when complete, verified
//! and durable ([`super::atomic_file`]). The module runs no threads.

use std::fs::File;
use std::io::{self, Write};
use std::path::Path;
use std::time::{Duration, Instant};

use super::args::objects::{AddArgs, GetArgs, ListArgs, ObjectWaitArgs, RemoveArgs, StatArgs};
use super::atomic_file::AtomicOutputFile;
use super::membership::print_note;
use super::output::{CommandOutput, sanitize, time};
use super::paths::quoted;
use crate::base::cid::Cid;
use crate::base::consistency::ConsistencyDemand;
use crate::base::sha256::Sha256Hasher;
use crate::control::client::ControlClient;
use crate::control::failure::{CommandError, CommandExitCode, CommandResult};
use crate::control::wire::{
    AddRequest, ObjectChange, ObjectPage, ObjectQuery, PlacementRequest, ReplicaReport,
};

/// The file name meaning standard input or output.
const STANDARD: &str = "-";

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
        return Err(f.hint(format!("to add its files: cellfs import {}", quoted(path))));
    }
    Ok(file)
}

pub(super) fn add(args: &AddArgs) -> CommandResult<()> {
    let volume = args.volume.name()?;
    let mut client = ControlClient::connect(&args.state.dir())?;
    let what = AddRequest {
        volume: volume.clone(),
    };
    let added = if args.file.as_os_str() == STANDARD {
        client.add(what, &mut io::stdin().lock())?
    } else {
        client.add(what, &mut open(&args.file)?)?
    };
    CommandOutput::new().line(added.id)?;
    if args.wait.on.is_none() {
        return Ok(());
    }
    let object = ObjectQuery {
        volume,
        id: added.id,
    };
    require_level(&change_object(
        &mut client,
        &object,
        ObjectChange::Spread,
        &args.wait,
    )?)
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
        let demand = ConsistencyDemand {
            level: wait.on.unwrap_or_default(),
            timeout: deadline
                .saturating_duration_since(Instant::now())
                .min(ROUND),
        };
        let object = object.clone();
        let report: ReplicaReport = client.placement(PlacementRequest::ChangeObject {
            object,
            change,
            demand,
        })?;
        if report.reached || report.lacking.is_empty() || Instant::now() >= deadline {
            return Ok(report);
        }
        print_note(&super::replicas::describe_progress(Some(&report)));
        change = ObjectChange::Await;
    }
}

fn require_level(report: &ReplicaReport) -> CommandResult<()> {
    if report.reached {
        return Ok(());
    }
    let what = format!(
        "{}: {}",
        report.describe_shortfall(),
        report.describe_lacking()
    );
    Err(CommandError::failed(sanitize(&what))
        .hint("use a smaller --on or a longer --timeout; cellfs layout shows the nodes"))
}

pub(super) fn remove(args: &RemoveArgs) -> CommandResult<()> {
    let object = ObjectQuery {
        volume: args.volume.name()?,
        id: args.id,
    };
    let mut client = ControlClient::connect(&args.show.state.dir())?;
    let report = change_object(&mut client, &object, ObjectChange::Delete, &args.wait)?;
    match args.show.json {
        true => CommandOutput::new().json(None, &report)?,
        false => CommandOutput::new().line(format_args!("deleted {}", args.id))?,
    }
    require_level(&report)
}

pub(super) fn list(args: &ListArgs) -> CommandResult<()> {
    let mut client = ControlClient::connect(&args.show.state.dir())?;
    let (mut out, mut all, mut after) = (CommandOutput::new(), ObjectPage::default(), None);
    loop {
        let volume = args.volume.name()?;
        let page: ObjectPage = client.placement(PlacementRequest::ListObjects { volume, after })?;
        after = page.objects.last().map(|object| object.id);
        all.silent.extend(page.silent);
        if args.show.json {
            all.objects.extend(page.objects);
        } else {
            for object in page.objects {
                out.line(format_args!(
                    "{}\t{}\t{}",
                    object.id,
                    object.length,
                    time(object.time)
                ))?;
            }
        }
        if !page.more {
            break;
        }
    }
    if args.show.json {
        return out.json(None, &all);
    }
    if !all.silent.is_empty() {
        print_note(&format!(
            "the latest changes of these nodes may be missing: {}",
            all.silent.join(", ")
        ));
    }
    Ok(())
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
        Err(CommandError::failed(what).hint("run `cellfs scrub`, which fetches damaged parts from other nodes, or add the file again"))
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
    match of_file {
        true => CommandError::failed(format!("{}: {}", quoted(path), f.what)),
        false => f,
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

pub(super) fn get(args: &GetArgs) -> CommandResult<()> {
    let what = ObjectQuery {
        volume: args.volume.name()?,
        id: args.id,
    };
    let mut client = ControlClient::connect(&args.state.dir())?;
    if args.out.as_os_str() == STANDARD {
        let mut to = VerifyingWriter::new(io::stdout().lock());
        let length = client.get(what, &mut to)?;
        to.flush().map_err(path_error(&args.out))?;
        return to.check(&args.id, length);
    }
    check_destination(args)?;
    let output = AtomicOutputFile::new(&args.out).map_err(path_error(&args.out))?;
    let mut to = VerifyingWriter::new(output.file());
    let length = client.get(what, &mut to);
    let length = length.map_err(|f| with_output_path(&args.out, f))?;
    to.check(&args.id, length)?;
    output.persist(args.force).map_err(|e| match e.kind() {
        io::ErrorKind::AlreadyExists => already_exists_error(&args.out),
        _ => path_error(&args.out)(e),
    })
}

pub(super) fn stat(args: &StatArgs) -> CommandResult<()> {
    let what = ObjectQuery {
        volume: args.volume.name()?,
        id: args.id,
    };
    let o = ControlClient::connect(&args.show.state.dir())?.object(what)?;
    let mut out = CommandOutput::new();
    if args.show.json {
        return out.json(None, &o);
    }
    let here = match o.length_here {
        n if n == o.length => "all".to_owned(),
        n => format!("{n} of {} bytes", o.length),
    };
    let mut rows = vec![
        vec!["id".to_owned(), o.id.to_string()],
        vec!["kind".to_owned(), o.kind],
        vec!["length".to_owned(), format!("{} bytes", o.length)],
    ];
    if let (Some(all), Some(some)) = (o.pieces, o.pieces_here) {
        let text = match some == all {
            true => all.to_string(),
            false => format!("{all}, {some} of them here"),
        };
        rows.push(vec!["pieces".to_owned(), text]);
    }
    rows.push(vec!["here".to_owned(), here]);
    out.table(&["", ""], &rows)
}

//! `cellfs add`, `get` and `object stat`: content by id.
//!
//! The command reads and writes files with the invoking user's permissions, and streams the content
//! through the control socket. Invariant: the output of `get` appears only when complete, verified
//! and durable ([`super::atomic_file`]). The module runs no threads.

use std::fs::File;
use std::io::{self, Write};
use std::path::Path;

use super::args::objects::{Add, Get, Stat};
use super::beside::Beside;
use super::output::Out;
use super::paths::quoted;
use crate::base::cid::Cid;
use crate::base::sha256::Sha256Hasher;
use crate::control::client::Client;
use crate::control::failure::{Answer, Code, Failure};
use crate::control::wire::{AddTo, ObjectOf};

/// The file name meaning standard input or output.
const STANDARD: &str = "-";

/// Returns a converter adding the path to an I/O error.
fn named<'a>(path: &'a Path) -> impl Fn(io::Error) -> Failure + 'a {
    move |e| match e.kind() {
        io::ErrorKind::BrokenPipe => Failure::new(Code::BrokenPipe, e),
        _ => Failure::failed(format!("{}: {e}", quoted(path))),
    }
}

/// Opens a file for upload, rejecting directories.
pub(super) fn open(path: &Path) -> Answer<File> {
    let file = File::open(path).map_err(named(path))?;
    let kind = file.metadata().map_err(named(path))?.file_type();
    if kind.is_dir() {
        let f = Failure::usage(format!("{} is a directory", quoted(path)));
        return Err(f.hint(format!("to add its files: cellfs import {}", quoted(path))));
    }
    Ok(file)
}

pub(super) fn add(args: &Add) -> Answer<()> {
    let volume = args.volume.name()?;
    let mut client = Client::connect(&args.state.dir())?;
    let what = AddTo { volume };
    let added = if args.file.as_os_str() == STANDARD {
        client.add(what, &mut io::stdin().lock())?
    } else {
        client.add(what, &mut open(&args.file)?)?
    };
    Out::new().line(added.id)
}

/// A writer that hashes and counts the written bytes.
struct Hashed<W> {
    to: W,
    hash: Sha256Hasher,
    length: u64,
}

impl<W: Write> Hashed<W> {
    fn new(to: W) -> Self {
        Self {
            to,
            hash: Sha256Hasher::default(),
            length: 0,
        }
    }

    /// Checks the written length and a file's SHA-256. The node has already verified a git object's
    /// hash.
    fn check(self, id: &Cid, length: u64) -> Answer<()> {
        let is_it = match id {
            Cid::File(sha256) => *sha256 == self.hash.finish(),
            Cid::Git(_) => true,
        };
        if is_it && self.length == length {
            return Ok(());
        }
        let what = format!("the node's content does not match {id}: the disk may have damaged it");
        Err(Failure::failed(what).hint("add it again on a node that has the file"))
    }
}

impl<W: Write> Write for Hashed<W> {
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
fn into(path: &Path, f: Failure) -> Failure {
    let of_file = f.hint.is_none() && f.code == Code::Failed;
    match of_file {
        true => Failure::failed(format!("{}: {}", quoted(path), f.what)),
        false => f,
    }
}

fn refuse_what_is_there(args: &Get) -> Answer<()> {
    let out = &args.out;
    match out.symlink_metadata() {
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(e) => Err(named(out)(e)),
        Ok(m) if !m.is_file() => Err(Failure::failed(format!(
            "{} is there and is not a regular file",
            quoted(out)
        ))),
        Ok(_) if args.force => Ok(()),
        Ok(_) => Err(is_there(out)),
    }
}

fn is_there(out: &Path) -> Failure {
    Failure::failed(format!("{} already exists", quoted(out))).hint("to replace it: --force")
}

pub(super) fn get(args: &Get) -> Answer<()> {
    let what = ObjectOf {
        volume: args.volume.name()?,
        id: args.id,
    };
    let mut client = Client::connect(&args.state.dir())?;
    if args.out.as_os_str() == STANDARD {
        let mut to = Hashed::new(io::stdout().lock());
        let length = client.get(what, &mut to)?;
        to.flush().map_err(named(&args.out))?;
        return to.check(&args.id, length);
    }
    refuse_what_is_there(args)?;
    let beside = Beside::new(&args.out).map_err(named(&args.out))?;
    let mut to = Hashed::new(beside.file());
    let length = client.get(what, &mut to);
    let length = length.map_err(|f| into(&args.out, f))?;
    to.check(&args.id, length)?;
    beside.persist(args.force).map_err(|e| match e.kind() {
        io::ErrorKind::AlreadyExists => is_there(&args.out),
        _ => named(&args.out)(e),
    })
}

pub(super) fn stat(args: &Stat) -> Answer<()> {
    let what = ObjectOf {
        volume: args.volume.name()?,
        id: args.id,
    };
    let o = Client::connect(&args.show.state.dir())?.object(what)?;
    let mut out = Out::new();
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

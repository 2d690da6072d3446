//! `cellfs import`: stores the content of every file below a directory, in parallel.
//!
//! The record file has a line per imported file: `ID<TAB>PATH<TAB>SIZE<TAB>TIME`. The path escapes
//! separators and invalid UTF-8 as `\t`, `\n`, `\r`, `\\` and `\xHH`. `TIME` is the mtime at
//! import, in Unix nanoseconds. The last line may be truncated.
//!
//! Invariant: a line is written only after the content is durable on the node, and a file is
//! reported only after the record is synced. Threads: a directory walker, the upload workers, and
//! the main thread writing the record.

use std::collections::HashMap;
use std::fs::{File, Metadata};
use std::io::{self, Seek, Write};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use clap::Args;

use super::args::{StateArgs, VolumeArgs};
use super::objects;
use super::output::{print_note, print_raw};
use super::paths::{lexical, quoted};
use crate::base::cid::Cid;
use crate::base::id::VolumeName;
use crate::base::sync::lock;
use crate::base::text_file;
use crate::control::client::ControlClient;
use crate::control::failure::{CommandError, CommandExitCode, CommandResult};
use crate::services::objects::commands::AddCommand;

/// Maximum for `--parallel`. Leaves control connections free for further commands.
const PARALLEL_MAX: i64 = 32;

/// Delay between retries.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Capacity of the path and result queues.
const QUEUE_CAPACITY: usize = 64;
/// Maximum number of record lines per fsync.
const LINES_AT_ONCE: usize = 256;

/// The common prefix of file ids, and so of record lines.
const ID_PREFIX: &[u8] = b"bafkrei";

/// Size and mtime, for detecting a changed file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct ImportFingerprint {
    size: u64,
    time_ns: i128,
}

impl ImportFingerprint {
    fn of(m: &Metadata) -> Self {
        Self {
            size: m.len(),
            time_ns: i128::from(m.mtime()) * 1_000_000_000 + i128::from(m.mtime_nsec()),
        }
    }
}

fn escaped(path: &Path) -> String {
    let mut out = String::new();
    for part in path.as_os_str().as_bytes().utf8_chunks() {
        for c in part.valid().chars() {
            match c {
                '\t' => out += "\\t",
                '\n' => out += "\\n",
                '\r' => out += "\\r",
                '\\' => out += "\\\\",
                c => out.push(c),
            }
        }
        for b in part.invalid() {
            out += &format!("\\x{b:02x}");
        }
    }
    out
}

fn unescaped(text: &str) -> Option<PathBuf> {
    let mut out = Vec::new();
    let mut rest = text.as_bytes();
    while let Some((first, after)) = rest.split_first() {
        rest = after;
        if *first != b'\\' {
            out.push(*first);
            continue;
        }
        let (kind, after) = rest.split_first()?;
        rest = after;
        out.push(match kind {
            b't' => b'\t',
            b'n' => b'\n',
            b'r' => b'\r',
            b'\\' => b'\\',
            b'x' => {
                let (digits, after) = rest.split_at_checked(2)?;
                rest = after;
                u8::from_str_radix(std::str::from_utf8(digits).ok()?, 16).ok()?
            }
            _ => return None,
        });
    }
    Some(PathBuf::from(std::ffi::OsString::from_vec(out)))
}

fn format_line(id: &Cid, path: &Path, fingerprint: ImportFingerprint) -> String {
    let path = escaped(path);
    format!(
        "{id}\t{path}\t{}\t{}\n",
        fingerprint.size, fingerprint.time_ns
    )
}

fn parse_line(line: &str) -> Option<(PathBuf, ImportFingerprint)> {
    let mut fields = line.split('\t');
    let mut next = || fields.next();
    next()?.parse::<Cid>().ok()?;
    let path = unescaped(next()?)?;
    let size = next()?.parse().ok()?;
    let time_ns = next()?.parse().ok()?;
    next()
        .is_none()
        .then_some((path, ImportFingerprint { size, time_ns }))
}

/// The files already imported.
type ImportedFiles = HashMap<PathBuf, ImportFingerprint>;

/// The open record file.
#[derive(Debug)]
struct ImportRecord {
    path: PathBuf,
    file: File,
}

impl ImportRecord {
    /// Opens and locks the record, and returns the listed files.
    fn open(path: &Path) -> CommandResult<(Self, ImportedFiles)> {
        let failed =
            |e: io::Error| CommandError::failed(format!("the record {}: {e}", quoted(path)));
        let mut file = File::options()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .open(path)
            .map_err(failed)?;
        // Concurrent imports would overwrite each other's lines.
        rustix::fs::flock(&file, rustix::fs::FlockOperation::NonBlockingLockExclusive).map_err(
            |_| CommandError::failed(format!("another import has the record {}", quoted(path))),
        )?;
        let mut bytes = Vec::new();
        io::Read::read_to_end(&mut file, &mut bytes).map_err(failed)?;
        if text_file::is_utf16(&bytes) {
            let what = format!("the record {} is encoded as UTF-16", quoted(path));
            return Err(CommandError::failed(what).hint("save the record as UTF-8"));
        }
        // Without this check the whole record would be dropped as one incomplete line.
        if !bytes.contains(&b'\n') && bytes.contains(&b'\r') {
            let what = format!("the record {} has CR line ends", quoted(path));
            return Err(CommandError::failed(what).hint("save the record with LF line ends"));
        }
        let end = bytes.iter().rposition(|b| *b == b'\n').map_or(0, |n| n + 1);
        // Validate before truncating, so an unrelated file named by mistake stays intact.
        let invalid_line = |n: usize| {
            let what = format!("line {n} of {} is not an import record line", quoted(path));
            Err(CommandError::failed(what).hint("name another file: --record FILE"))
        };
        let torn = bytes.split_off(end);
        let begins = torn
            .get(..torn.len().min(ID_PREFIX.len()))
            .unwrap_or_default();
        if !ID_PREFIX.starts_with(begins) {
            return invalid_line(1 + bytes.iter().filter(|b| **b == b'\n').count());
        }
        let mut done = ImportedFiles::new();
        for (n, one) in bytes.split(|b| *b == b'\n').enumerate() {
            let one = one
                .strip_prefix(text_file::UTF8_BOM)
                .unwrap_or(one)
                .trim_ascii();
            let parsed = std::str::from_utf8(one).ok().and_then(parse_line);
            match parsed {
                Some((path, fingerprint)) => done.insert(path, fingerprint),
                None if one.is_empty() => None,
                None => return invalid_line(n + 1),
            };
        }
        file.set_len(end as u64).map_err(failed)?;
        file.seek(io::SeekFrom::End(0)).map_err(failed)?;
        file.sync_all().map_err(failed)?;
        let dir = path.parent().filter(|p| !p.as_os_str().is_empty());
        let dir = File::open(dir.unwrap_or_else(|| Path::new("."))).map_err(failed)?;
        dir.sync_all().map_err(failed)?;
        let path = lexical(path);
        Ok((Self { path, file }, done))
    }

    fn add(&mut self, lines: &str) -> CommandResult<()> {
        let written = self.file.write_all(lines.as_bytes());
        let synced = written.and_then(|()| self.file.sync_data());
        synced.map_err(|e| CommandError::failed(format!("the record {}: {e}", quoted(&self.path))))
    }
}

/// The destination and retry count for uploads.
#[derive(Debug)]
struct ImportUploader {
    state: PathBuf,
    volume: Option<VolumeName>,
    retry: u8,
}

impl ImportUploader {
    fn try_add(
        &self,
        path: &Path,
        client: &mut Option<ControlClient>,
    ) -> CommandResult<(Cid, ImportFingerprint)> {
        let mut file = objects::open(path)?;
        let fingerprint = |file: &File| {
            let m = file.metadata();
            m.map(|m| ImportFingerprint::of(&m))
                .map_err(CommandError::failed)
        };
        let before = fingerprint(&file)?;
        let volume = self.volume.clone();
        let mut c = match client.take() {
            Some(c) => c,
            None => ControlClient::connect(&self.state)?,
        };
        let added = c.upload(&AddCommand { volume }, &mut file)?;
        *client = Some(c);
        if fingerprint(&file)? != before || added.length != before.size {
            return Err(CommandError::failed("it changed while it was read"));
        }
        Ok((added.id, before))
    }

    fn add(
        &self,
        path: &Path,
        client: &mut Option<ControlClient>,
    ) -> CommandResult<(Cid, ImportFingerprint)> {
        let mut tried = 0;
        loop {
            match self.try_add(path, client) {
                Err(_) if tried < self.retry => {
                    tried += 1;
                    std::thread::sleep(RETRY_DELAY);
                }
                done => return done,
            }
        }
    }
}

/// Walks the directory in name order, and counts the files already imported.
struct ImportWalker<'a> {
    top: PathBuf,
    todo: Vec<PathBuf>,
    known: &'a ImportedFiles,
    /// The record's path, skipped if inside the directory.
    except: Option<PathBuf>,
    skipped: u64,
    failed: Vec<(PathBuf, CommandError)>,
}

impl ImportWalker<'_> {
    fn next(&mut self) -> Option<PathBuf> {
        while let Some(path) = self.todo.pop() {
            match self.visit(&path) {
                Ok(true) => return Some(path),
                Ok(false) => {}
                Err(e) => self.failed.push((path, CommandError::failed(e))),
            }
        }
        None
    }

    /// Queues a directory's children, or returns whether a file needs importing. Follows a symlink
    /// only at the top.
    fn visit(&mut self, path: &Path) -> io::Result<bool> {
        let m = match path == self.top {
            true => path.metadata()?,
            false => path.symlink_metadata()?,
        };
        if m.is_dir() {
            let mut inside = Vec::new();
            for e in std::fs::read_dir(path)? {
                inside.push(e?.path());
            }
            inside.sort_unstable_by(|a, b| b.cmp(a));
            self.todo.extend(inside);
            return Ok(false);
        }
        if !m.is_file() || self.except.as_deref() == Some(path) {
            return Ok(false);
        }
        let is_done = self.known.get(path) == Some(&ImportFingerprint::of(&m));
        self.skipped += u64::from(is_done);
        Ok(!is_done)
    }
}

/// The result of importing a file.
type FileImportResult = (PathBuf, CommandResult<(Cid, ImportFingerprint)>);

/// Uploads files from the shared queue until the queue closes.
fn run_worker(
    uploader: &ImportUploader,
    paths: &Mutex<Receiver<PathBuf>>,
    results: &SyncSender<FileImportResult>,
) {
    let mut client = None;
    loop {
        let next = lock(paths).recv();
        let Ok(path) = next else { return };
        let added = uploader.add(&path, &mut client);
        if results.send((path, added)).is_err() {
            return;
        }
    }
}

#[derive(Debug, Args)]
pub(super) struct ImportArgs {
    /// The directory
    dir: PathBuf,
    /// Number of files to add concurrently
    #[arg(long, value_name = "N", default_value_t = 4,
          value_parser = clap::value_parser!(u8).range(1..=PARALLEL_MAX))]
    parallel: u8,
    /// File recording the imported files, for resuming; created if missing
    #[arg(long, value_name = "FILE")]
    record: Option<PathBuf>,
    /// Number of retries per failed file, a second apart
    #[arg(long, value_name = "N", default_value_t = 0)]
    retry: u8,
    #[command(flatten)]
    volume: VolumeArgs,
    #[command(flatten)]
    state: StateArgs,
}

pub(super) fn run(args: &ImportArgs) -> CommandResult<()> {
    let dir = lexical(&args.dir);
    if !dir.is_dir() {
        let what = format!("{} is not a directory", quoted(&args.dir));
        return Err(CommandError::usage(what).hint("to add a single file: cellfs add FILE"));
    }
    let uploader = ImportUploader {
        state: args.state.dir(),
        volume: args.volume.name()?,
        retry: args.retry,
    };
    // Fail once up front if no node is running.
    drop(ControlClient::connect(&uploader.state)?);
    let opened = args.record.as_deref().map(ImportRecord::open);
    let (mut record, known) = opened.transpose()?.unzip();
    let known = known.unwrap_or_default();
    let walk = ImportWalker {
        top: dir.clone(),
        todo: vec![dir],
        known: &known,
        except: record.as_ref().map(|r: &ImportRecord| r.path.clone()),
        skipped: 0,
        failed: Vec::new(),
    };
    let (mut tally, end, walk) = add_all(&uploader, args.parallel, walk, &mut record);
    tally.skipped = walk.skipped;
    tally.failed.extend(walk.failed);
    tally.print();
    end?;
    match tally.failed.len() {
        0 => Ok(()),
        1 => Err(CommandError::failed("one file was not added")),
        n => Err(CommandError::failed(format!("{n} files were not added"))),
    }
    .map_err(|f| f.hint("run the command again; with --record it skips the files already added"))
}

/// Imports files until done, or until the node or the record fails.
fn add_all<'a>(
    uploader: &ImportUploader,
    parallel: u8,
    mut walk: ImportWalker<'a>,
    record: &mut Option<ImportRecord>,
) -> (ImportSummary, CommandResult<()>, ImportWalker<'a>) {
    let mut tally = ImportSummary::default();
    let (path_sender, paths) = sync_channel(QUEUE_CAPACITY);
    let (results, done) = sync_channel(QUEUE_CAPACITY);
    let paths = Arc::new(Mutex::new(paths));
    std::thread::scope(|s| {
        for _ in 0..parallel {
            let (paths, results) = (paths.clone(), results.clone());
            s.spawn(move || run_worker(uploader, &paths, &results));
        }
        drop((paths, results));
        let walking = s.spawn(move || {
            while let Some(path) = walk.next() {
                // The workers exit early once the result receiver is dropped.
                if path_sender.send(path).is_err() {
                    break;
                }
            }
            walk
        });
        let end = tally.collect_results(done, record);
        match walking.join() {
            Ok(walk) => (tally, end, walk),
            Err(panic) => std::panic::resume_unwind(panic),
        }
    })
}

/// The totals of an import.
#[derive(Debug, Default)]
struct ImportSummary {
    added: u64,
    skipped: u64,
    failed: Vec<(PathBuf, CommandError)>,
}

impl ImportSummary {
    fn collect_results(
        &mut self,
        done: Receiver<FileImportResult>,
        record: &mut Option<ImportRecord>,
    ) -> CommandResult<()> {
        while let Ok(first) = done.recv() {
            let (mut lines, mut shown) = (String::new(), Vec::new());
            let more = done.try_iter().take(LINES_AT_ONCE);
            let mut gone = None;
            for (path, added) in std::iter::once(first).chain(more) {
                match added {
                    Ok((id, fingerprint)) => {
                        lines += &format_line(&id, &path, fingerprint);
                        shown.push(format!("{id}\t{}", escaped(&path)));
                    }
                    // Without a node, the remaining files would fail too.
                    Err(e) if e.code == CommandExitCode::Unreachable => gone = Some(e),
                    Err(e) => self.failed.push((path, e)),
                }
            }
            if let Some(record) = record {
                record.add(&lines)?;
            }
            self.added += shown.len() as u64;
            if !shown.is_empty() {
                print_raw(shown.join("\n"))?;
            }
            if let Some(e) = gone {
                return Err(e);
            }
        }
        Ok(())
    }

    fn print(&self) {
        for (path, failure) in &self.failed {
            let path = path.display().to_string();
            match failure.what.contains(&path) {
                true => print_note(format!("failed: {failure}")),
                false => print_note(format!("failed: {path}: {failure}")),
            }
        }
        let (added, known, failed) = (self.added, self.skipped, self.failed.len());
        print_note(format!(
            "{added} added, {known} known from the record, {failed} failed"
        ));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn record_lines_round_trip() {
        let id = Cid::File([9; 32]);
        let fingerprint = ImportFingerprint {
            size: 7,
            time_ns: -5,
        };
        let strange: [&[u8]; 5] = [
            b"/a b",
            b"/t\tn\nr\r\\x41",
            b"/\xff\xfe/x",
            "/é".as_bytes(),
            b"",
        ];
        for bytes in strange {
            let path = PathBuf::from(std::ffi::OsString::from_vec(bytes.to_vec()));
            let text = format_line(&id, &path, fingerprint);
            let text = text.strip_suffix('\n').unwrap();
            assert!(!text.contains(['\n', '\r']));
            assert_eq!(parse_line(text), Some((path, fingerprint)));
            for (n, _) in text.char_indices() {
                // A truncated line never parses as a different path.
                let other = parse_line(&text[..n]);
                assert!(other.is_none_or(|(p, _)| {
                    format_line(&id, &p, fingerprint).starts_with(&text[..90])
                }));
            }
        }
        for text in [
            "",
            "x",
            "\t\t\t",
            "bafkrei\t/a\t1\t1",
            &format!("{id}\t\\q\t1\t1"),
        ] {
            assert_eq!(parse_line(text), None, "{text}");
        }
    }

    #[test]
    fn record_resumes_after_a_torn_line_and_rejects_other_files() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("record");
        let fingerprint = ImportFingerprint {
            size: 1,
            time_ns: 2,
        };
        let one = format_line(&Cid::File([1; 32]), Path::new("/one"), fingerprint);
        let two = format_line(&Cid::File([2; 32]), Path::new("/two"), fingerprint);
        std::fs::write(&path, format!("{one}{}", &two[..two.len() - 1])).unwrap();
        let (mut record, known) = ImportRecord::open(&path).unwrap();
        assert_eq!(known.len(), 1);
        assert!(
            ImportRecord::open(&path)
                .unwrap_err()
                .what
                .contains("another import")
        );
        record.add(&two).unwrap();
        drop(record);
        assert_eq!(
            std::fs::read_to_string(&path).unwrap(),
            format!("{one}{two}")
        );
        assert_eq!(ImportRecord::open(&path).unwrap().1.len(), 2);
        std::fs::write(&path, format!("\u{feff}{one}\n{two}").replace('\n', "\r\n")).unwrap();
        assert_eq!(ImportRecord::open(&path).unwrap().1.len(), 2);
        let text = dir.path().join("text");
        for diary in ["dear diary\n", "dear diary", "bad", &format!("{one}d")] {
            std::fs::write(&text, diary).unwrap();
            assert!(ImportRecord::open(&text).is_err());
            assert_eq!(std::fs::read_to_string(&text).unwrap(), diary);
        }
        for torn in ["", "b", "bafkrei", &format!("{one}{}", &two[..30])] {
            std::fs::write(&text, torn).unwrap();
            drop(ImportRecord::open(&text).unwrap());
            assert!(torn.starts_with(&std::fs::read_to_string(&text).unwrap()));
        }
    }
}

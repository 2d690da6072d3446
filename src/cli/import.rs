//! `cellfs object import`: stores the content of every file below a directory, in parallel.
//!
//! The record file has a line per imported file: `ID<TAB>PATH<TAB>SIZE<TAB>TIME`. The path escapes
//! separators and invalid UTF-8 as `\t`, `\n`, `\r`, `\\` and `\xHH`. `TIME` is the mtime at
//! import, in Unix nanoseconds. The last line may be truncated.
//!
//! Invariant: a line is written only after the content is durable on the node, and a file is
//! reported only after the record is synced. Threads: a directory walker, the upload workers, and
//! the main thread writing the record.

use std::collections::{HashMap, HashSet};
use std::fs::{File, Metadata};
use std::io::{self, BufRead, BufReader, Read, Seek, Write};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cellfs_base::cid::Cid;
use cellfs_base::id::VolumeName;
use cellfs_base::sync::lock;
use cellfs_base::{durable, text_file};
use cellfs_cell::objects::commands::{AddCommand, ListObjectsCommand};
use cellfs_control::client::ControlClient;
use cellfs_control::failure::{CommandError, CommandExitCode, CommandResult};
use clap::Args;

use super::args::{StateArgs, VolumeArgs};
use super::objects;
use super::output::{print_note, print_raw};
use super::paths::{lexical, quoted};
use super::volume_paths::select_volume;

/// Maximum for `--parallel`. Leaves control connections free for further commands.
const PARALLEL_MAX: i64 = 32;

/// Delay between retries.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Capacity of the path and result queues.
const QUEUE_CAPACITY: usize = 64;
/// Maximum number of record lines per fsync.
const LINES_AT_ONCE: usize = 256;

/// The longest record line that is read. It leaves room for the zeros that a power loss can put in
/// place of [`LINES_AT_ONCE`] lines.
const LINE_BYTES_MAX: u64 = 8 << 20;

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
    let mut bytes = text.bytes();
    while let Some(byte) = bytes.next() {
        if byte != b'\\' {
            out.push(byte);
            continue;
        }
        out.push(match bytes.next()? {
            b't' => b'\t',
            b'n' => b'\n',
            b'r' => b'\r',
            b'\\' => b'\\',
            b'x' => {
                let digits = [bytes.next()?, bytes.next()?];
                u8::from_str_radix(str::from_utf8(&digits).ok()?, 16).ok()?
            }
            _ => return None,
        });
    }
    Some(PathBuf::from(std::ffi::OsString::from_vec(out)))
}

fn format_line(id: &Cid, path: &Path, fingerprint: ImportFingerprint) -> String {
    let path = escaped(path);
    let ImportFingerprint { size, time_ns } = fingerprint;
    format!("{id}\t{path}\t{size}\t{time_ns}\n")
}

fn parse_line(line: &str) -> Option<(PathBuf, (Cid, ImportFingerprint))> {
    let [id, path, size, time_ns] = Vec::from_iter(line.split('\t'))[..] else {
        return None;
    };
    let size = size.parse().ok()?;
    let time_ns = time_ns.parse().ok()?;
    let fingerprint = ImportFingerprint { size, time_ns };
    Some((unescaped(path)?, (id.parse().ok()?, fingerprint)))
}

/// The files already imported.
type ImportedFiles = HashMap<PathBuf, (Cid, ImportFingerprint)>;

/// Forgets the files that the volume lacks. The record may come from another volume or cell.
fn retain_stored(
    known: &mut ImportedFiles,
    args: &ImportArgs,
    volume: Option<&VolumeName>,
) -> CommandResult<()> {
    let mut client = args.state.connect()?;
    let mut stored = HashSet::new();
    let mut after = None;
    loop {
        let volume = volume.cloned();
        let page = client.call(&ListObjectsCommand { volume, after })?;
        after = page.objects.last().map(|object| object.id);
        stored.extend(page.objects.iter().map(|object| object.id));
        if !page.more {
            known.retain(|_, (id, _)| stored.contains(id));
            return Ok(());
        }
    }
}

/// The open record file.
#[derive(Debug)]
struct ImportRecord {
    path: PathBuf,
    file: File,
}

fn record_error(path: &Path, error: &io::Error) -> CommandError {
    CommandError::failed(format!("the record {}: {error}", quoted(path)))
}

/// Returns the files that a record lists, and the length of its complete lines. Holds one line at a
/// time and stops at the first invalid line.
fn read_record(mut from: impl BufRead, path: &Path) -> CommandResult<(ImportedFiles, u64)> {
    let failed = |e: io::Error| record_error(path, &e);
    if text_file::has_utf16_mark(from.fill_buf().map_err(failed)?) {
        let what = format!("the record {} is encoded as UTF-16", quoted(path));
        return Err(CommandError::failed(what).hint("save the record as UTF-8"));
    }

    let mut done = ImportedFiles::new();
    let mut end = 0;
    let mut number = 0_u64;
    let mut line = Vec::new();
    loop {
        number += 1;
        line.clear();
        let mut limited = from.by_ref().take(LINE_BYTES_MAX);
        let len = limited.read_until(b'\n', &mut line).map_err(failed)? as u64;
        if !line.ends_with(b"\n") {
            // Without this check the whole record would be dropped as one incomplete line.
            if number == 1 && line.contains(&b'\r') {
                let what = format!("the record {} has CR line ends", quoted(path));
                return Err(CommandError::failed(what).hint("save the record with LF line ends"));
            }
            let is_torn = ID_PREFIX.starts_with(&line) || line.starts_with(ID_PREFIX);
            if is_torn && len < LINE_BYTES_MAX {
                return Ok((done, end));
            }
            break;
        }
        let text = line
            .strip_prefix(text_file::UTF8_BOM)
            .unwrap_or(&line)
            .trim_ascii();
        match str::from_utf8(text).ok().and_then(parse_line) {
            Some((path, file)) => done.insert(path, file),
            None if text.is_empty() => None,
            None => break,
        };
        end += len;
    }

    let what = format!(
        "line {number} of {} is not an import record line",
        quoted(path)
    );
    Err(CommandError::failed(what).hint("name another file: --record FILE"))
}

impl ImportRecord {
    /// Opens and locks the record, and returns the listed files.
    fn open(path: &Path) -> CommandResult<(Self, ImportedFiles)> {
        let failed = |e: io::Error| record_error(path, &e);
        let mut file = File::options()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .open(path)
            .map_err(failed)?;
        if !file.metadata().map_err(failed)?.is_file() {
            let what = format!("the record {} is not a regular file", quoted(path));
            return Err(CommandError::failed(what).hint("name another file: --record FILE"));
        }

        // Concurrent imports would overwrite each other's lines.
        if file.try_lock().is_err() {
            let what = format!("another import has the record {}", quoted(path));
            return Err(CommandError::failed(what));
        }

        // Validate before truncating, so an unrelated file named by mistake stays intact.
        let (done, end) = read_record(BufReader::new(&file), path)?;
        file.set_len(end).map_err(failed)?;
        file.seek(io::SeekFrom::End(0)).map_err(failed)?;
        file.sync_all().map_err(failed)?;
        let dir = path.parent().filter(|p| !p.as_os_str().is_empty());
        durable::sync_dir(dir.unwrap_or_else(|| Path::new("."))).map_err(failed)?;
        let path = lexical(path);
        Ok((Self { path, file }, done))
    }

    fn add(&mut self, lines: &str) -> CommandResult<()> {
        let written = self.file.write_all(lines.as_bytes());
        let synced = written.and_then(|()| self.file.sync_data());
        synced.map_err(|e| record_error(&self.path, &e))
    }
}

/// A worker that uploads files, on a connection that it replaces after a failure.
struct ImportUploader<'a> {
    args: &'a ImportArgs,
    volume: Option<&'a VolumeName>,
    client: Option<ControlClient>,
}

impl ImportUploader<'_> {
    /// Uploads files from the shared queue until the queue closes.
    fn run(mut self, paths: &Mutex<Receiver<PathBuf>>, results: &SyncSender<FileImportResult>) {
        loop {
            let next = lock(paths).recv();
            let Ok(path) = next else { return };
            let mut added = self.add(&path);
            let mut retries = self.args.retry;
            while added.is_err() && retries > 0 {
                std::thread::sleep(RETRY_DELAY);
                added = self.add(&path);
                retries -= 1;
            }
            if results.send((path, added)).is_err() {
                return;
            }
        }
    }

    fn add(&mut self, path: &Path) -> CommandResult<(Cid, ImportFingerprint)> {
        let mut file = objects::open(path)?;
        let fingerprint = |file: &File| {
            file.metadata()
                .map(|metadata| ImportFingerprint::of(&metadata))
        };
        let before = fingerprint(&file)?;
        let volume = self.volume.cloned();
        let mut client = match self.client.take() {
            Some(client) => client,
            None => self.args.state.connect()?,
        };
        let added = client.upload(&AddCommand { volume }, &mut file)?;
        self.client = Some(client);
        let after = fingerprint(&file)?;
        if after != before || added.length != before.size {
            return Err(CommandError::failed("it changed while it was read"));
        }
        Ok((added.id, before))
    }
}

/// Walks the directory in name order, and counts the files already imported.
struct ImportWalker {
    top: PathBuf,
    todo: Vec<PathBuf>,
    known: ImportedFiles,
    /// The record's path, skipped if inside the directory.
    except: Option<PathBuf>,
    skipped: u64,
    failed: Vec<(PathBuf, CommandError)>,
}

impl ImportWalker {
    /// Queues the files that need importing, until the workers have gone.
    fn run(&mut self, queue: SyncSender<PathBuf>) {
        while let Some(path) = self.todo.pop() {
            match self.visit(&path) {
                Ok(true) => {
                    if queue.send(path).is_err() {
                        return;
                    }
                }
                Ok(false) => {}
                Err(e) => self.failed.push((path, CommandError::failed(e))),
            }
        }
    }

    /// Queues a directory's children, or returns whether a file needs importing. Follows a symlink
    /// only at the top.
    fn visit(&mut self, path: &Path) -> io::Result<bool> {
        let m = if path == self.top {
            path.metadata()?
        } else {
            path.symlink_metadata()?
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
        let is_done = self.known.get(path).map(|(_, fingerprint)| *fingerprint)
            == Some(ImportFingerprint::of(&m));
        self.skipped += u64::from(is_done);
        Ok(!is_done)
    }
}

/// The result of importing a file.
type FileImportResult = (PathBuf, CommandResult<(Cid, ImportFingerprint)>);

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
        return Err(CommandError::usage(what).hint("to add a single file: cellfs object add FILE"));
    }

    // Fail once up front if the volume's name is wrong or no node is running.
    let volume = select_volume(&mut args.state.connect()?, &args.volume)?;
    let volume = volume.as_ref();
    let opened = args.record.as_deref().map(ImportRecord::open);
    let (mut record, known) = opened.transpose()?.unzip();
    let mut known = known.unwrap_or_default();
    if !known.is_empty() {
        retain_stored(&mut known, args, volume)?;
    }

    let mut walk = ImportWalker {
        top: dir.clone(),
        todo: vec![dir],
        known,
        except: record.as_ref().map(|r: &ImportRecord| r.path.clone()),
        skipped: 0,
        failed: Vec::new(),
    };
    let mut summary = ImportSummary::default();
    let (queue, paths) = sync_channel(QUEUE_CAPACITY);
    let (results, done) = sync_channel(QUEUE_CAPACITY);
    let paths = Arc::new(Mutex::new(paths));
    let end = std::thread::scope(|scope| {
        for _ in 0..args.parallel {
            let paths = paths.clone();
            let results = results.clone();
            scope.spawn(move || {
                ImportUploader {
                    args,
                    volume,
                    client: None,
                }
                .run(&paths, &results);
            });
        }
        // Only the workers hold these ends. If the node or the record fails, `done` is dropped,
        // which ends the workers, and then the walk.
        drop((paths, results));
        scope.spawn(|| walk.run(queue));
        summary.collect_results(done, &mut record)
    });
    summary.failed.extend(walk.failed);
    summary.print(walk.skipped);
    end?;
    let what = match summary.failed.len() {
        0 => return Ok(()),
        1 => "one file was not added".to_owned(),
        n => format!("{n} files were not added"),
    };
    let hint = "run the command again; with --record it skips the files already added";
    Err(CommandError::failed(what).hint(hint))
}

/// The totals of an import.
#[derive(Debug, Default)]
struct ImportSummary {
    added: u64,
    failed: Vec<(PathBuf, CommandError)>,
}

impl ImportSummary {
    fn collect_results(
        &mut self,
        done: Receiver<FileImportResult>,
        record: &mut Option<ImportRecord>,
    ) -> CommandResult<()> {
        while let Ok(first) = done.recv() {
            let mut lines = String::new();
            let mut shown = Vec::new();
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

    fn print(&self, known: u64) {
        for (path, failure) in &self.failed {
            let path = path.display().to_string();
            if failure.what.contains(&path) {
                print_note(format!("failed: {failure}"));
            } else {
                print_note(format!("failed: {path}: {failure}"));
            }
        }
        let added = self.added;
        let failed = self.failed.len();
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
            assert_eq!(parse_line(text), Some((path, (id, fingerprint))));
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
    fn endless_records_are_refused() {
        for (start, filler, line) in [("", 0, 1), ("\nbafkrei", b'a', 2), ("no\n", b'\n', 1)] {
            let endless = BufReader::new(start.as_bytes().chain(io::repeat(filler)));
            let what = read_record(endless, Path::new("r")).unwrap_err().what;
            assert!(what.starts_with(&format!("line {line} of")), "{what}");
        }
        let dir = tempfile::tempdir().unwrap();
        let fifo = dir.path().join("fifo");
        rustix::fs::mkfifoat(rustix::fs::CWD, &fifo, rustix::fs::Mode::RWXU).unwrap();
        for path in [fifo.as_path(), Path::new("/dev/zero")] {
            let what = ImportRecord::open(path).unwrap_err().what;
            assert!(what.ends_with("is not a regular file"), "{what}");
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

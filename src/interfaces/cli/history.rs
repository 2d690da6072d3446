//! The history and conflict commands: `conflicts`, `resolve`, `merges`, `log`, `diff` and
//! `restore`.

use std::ffi::OsString;
use std::fs;
use std::io::{self, IsTerminal, Write};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use super::args::history::{ConflictsArgs, DiffArgs, MergesArgs, ResolveArgs, RestoreArgs};
use super::args::{LogArgs, VolumeArgs};
use super::membership::print_note;
use super::output::{CommandOutput, sanitize, time};
use super::paths::{lexical, quoted};
use super::show::short_id;
use crate::base::id::VolumeName;
use crate::base::path::VolumePath;
use crate::base::readable::format_count;
use crate::base::text_file;
use crate::control::client::ControlClient;
use crate::control::failure::{CommandError, CommandExitCode, CommandResult};
use crate::control::wire::{
    self, ChangeReport, ConflictCheckout, ConflictsRequest, DiffExport, DiffRequest, LogRequest,
    MergesRequest, MountStatus, PathRequest, RequestedResolution, ResolveRequest, RestoreRequest,
    VersionReport,
};

/// The conflict markers used while editing.
const MARKS: [&str; 3] = ["<<<<<<< ", "=======", ">>>>>>> "];

/// Converts a path to a volume path.
fn to_volume_path(path: &Path) -> CommandResult<VolumePath> {
    VolumePath::new(path.as_os_str().as_bytes())
        .map_err(|e| CommandError::usage(format!("{}: {e}", path.display())))
}

/// Makes a path absolute, and follows the symbolic links in its existing directories. Like the
/// kernel, follows a link at the last name only if a slash comes after it.
fn follow_directory_links(path: &Path) -> PathBuf {
    let words = lexical(path);
    let names_directory = path.as_os_str().as_bytes().ends_with(b"/");
    let resolve = |dir: &Path| {
        let (mut real, rest) = (dir.canonicalize().ok()?, words.strip_prefix(dir).ok()?);
        real.is_dir().then(|| {
            real.extend(rest);
            real
        })
    };
    let mut dirs = words.ancestors().skip(usize::from(!names_directory));
    dirs.find_map(resolve).unwrap_or_else(|| words.clone())
}

/// Maps a path in a mounted folder to the volume and the path from the volume's root. A relative
/// path outside any mount is taken as relative to the root.
fn in_volume(
    path: &Path,
    mounts: &[MountStatus],
) -> CommandResult<(Option<VolumeName>, VolumePath)> {
    let words = lexical(path);
    for candidate in [follow_directory_links(path), words] {
        let inside = mounts
            .iter()
            .filter_map(|m| Some((m, candidate.strip_prefix(&m.dir).ok()?)))
            .max_by_key(|(m, _)| m.dir.as_os_str().len());
        if let Some((mount, rest)) = inside {
            return Ok((mount.volume.parse().ok(), to_volume_path(rest)?));
        }
    }
    if path.is_absolute() {
        return Err(
            CommandError::failed(format!("{} is in no mounted folder", path.display()))
                .hint("cellfs status lists the mounted folders"),
        );
    }
    Ok((None, to_volume_path(path)?))
}

/// Resolves a command-line path. With `--volume`, a relative path starts at the volume's root.
pub(super) fn resolve_path(
    client: &mut ControlClient,
    path: &Path,
    volume: &VolumeArgs,
) -> CommandResult<PathRequest> {
    let named = volume.name()?;
    if named.is_some() && path.is_relative() {
        return Ok(PathRequest {
            volume: named,
            path: to_volume_path(path)?,
        });
    }
    let (volume, path) = in_volume(path, &client.status()?.mounts)?;
    Ok(PathRequest {
        volume: volume.or(named),
        path,
    })
}

/// Like [`resolve_path`], for a command that changes or removes content. Refuses a relative path
/// that names something outside every folder, because the volume's path of that name is another one.
pub(super) fn resolve_target(
    client: &mut ControlClient,
    path: &Path,
    volume: &VolumeArgs,
) -> CommandResult<PathRequest> {
    let of = resolve_path(client, path, volume)?;
    if of.volume.is_none() && path.symlink_metadata().is_ok() {
        let what = format!("{} is in no mounted folder", quoted(&lexical(path)));
        return Err(CommandError::failed(what).hint(
            "name a path in a folder, or add --volume NAME for the path from that volume's root",
        ));
    }
    Ok(of)
}

pub(super) fn log(args: &LogArgs) -> CommandResult<()> {
    let mut client = ControlClient::connect(&args.show.state.dir())?;
    let mut what = LogRequest {
        volume: args.volume.name()?,
        path: None,
        limit: args.limit,
    };
    if let Some(path) = &args.path {
        let of = resolve_path(&mut client, path, &args.volume)?;
        what.volume = of.volume;
        what.path = Some(of.path);
    }
    let entries = client.log(what)?;
    let mut out = CommandOutput::new();
    if args.show.json {
        return out.json(Some("log"), &entries);
    }
    let paths = entries.iter().any(|e| e.path.is_some());
    let rows: Vec<_> = entries
        .iter()
        .map(|e| {
            let mut row = vec![short_id(&e.id), time(e.time), e.author.clone()];
            if paths {
                row.extend([e
                    .path
                    .as_ref()
                    .map(VolumePath::to_string)
                    .unwrap_or_default()]);
            }
            row.push(match (e.expired, e.purged) {
                (true, _) => format!("{} (older than the retention policy)", e.summary),
                (_, true) => format!("{} (purged)", e.summary),
                _ => e.summary.clone(),
            });
            row
        })
        .collect();
    if paths {
        return out.table(&["COMMIT", "TIME", "AUTHOR", "PATH", "WHAT"], &rows);
    }
    out.table(&["COMMIT", "TIME", "AUTHOR", "WHAT"], &rows)
}

fn author_label(v: &VersionReport) -> String {
    match v.name.as_str() {
        "" => short_id(&v.node),
        name => format!("{name} ({})", short_id(&v.node)),
    }
}

pub(super) fn conflicts(args: &ConflictsArgs) -> CommandResult<()> {
    let mut client = ControlClient::connect(&args.show.state.dir())?;
    let mut what = ConflictsRequest {
        volume: args.volume.name()?,
        ..ConflictsRequest::default()
    };
    if let Some(below) = &args.below {
        let of = resolve_path(&mut client, below, &args.volume)?;
        (what.volume, what.below) = (of.volume, of.path);
    }
    let mut all: Vec<wire::ConflictReport> = Vec::new();
    let mut warnings = Vec::new();
    loop {
        what.skip = all.len() as u64;
        let some = client.conflicts(what.clone())?;
        let end = some.conflicts.is_empty();
        all.extend(some.conflicts);
        warnings.extend(some.warnings);
        if end || all.len() as u64 >= some.total {
            break;
        }
    }
    let mut out = CommandOutput::new();
    if args.show.json {
        if warnings.is_empty() {
            return out.json(Some("conflicts"), &all);
        }
        return out.json(
            None,
            &serde_json::json!({ "conflicts": all, "warnings": warnings }),
        );
    }
    // Standard output stays empty without conflicts, because scripts test for that.
    for warning in &warnings {
        let _ = writeln!(io::stderr(), "warning: {}", sanitize(warning));
    }
    let mut rows = Vec::new();
    for c in &all {
        let none = VersionReport {
            path: c.path.clone(),
            ..VersionReport::default()
        };
        let main = c.main.as_ref().unwrap_or(&none);
        for (what, v) in std::iter::once(("main", main)).chain(c.copies.iter().map(|v| ("copy", v)))
        {
            let gone = c.main.is_none() && what == "main";
            rows.push(vec![
                if gone { "gone" } else { what }.to_owned(),
                v.path.to_string(),
                if gone { String::new() } else { author_label(v) },
                if gone { String::new() } else { time(v.time) },
                if gone {
                    String::new()
                } else {
                    v.size.to_string()
                },
            ]);
        }
    }
    out.table(&["", "PATH", "FROM", "WRITTEN", "BYTES"], &rows)
}

pub(super) fn resolve(args: &ResolveArgs) -> CommandResult<()> {
    let mut client = ControlClient::connect(&args.show.state.dir())?;
    let of = resolve_target(&mut client, &args.path, &args.volume)?;
    let done = match &args.take {
        Some(take) => client.resolve(ResolveRequest {
            take: parse_take(take)?,
            of,
        })?,
        None => edit(client, &args.show.state.dir(), of)?,
    };
    print_change(&done, "resolved", args.show.json)
}

fn parse_take(text: &Path) -> CommandResult<RequestedResolution> {
    if text.as_os_str() == "main" {
        return Ok(RequestedResolution::Main);
    }
    if let Some(node) = text.to_str().and_then(|t| t.strip_prefix("node:")) {
        return Ok(RequestedResolution::Node(node.to_owned()));
    }
    // The file name alone identifies a conflict copy.
    let name = text.file_name().unwrap_or_default();
    to_volume_path(Path::new(name)).map(RequestedResolution::Copy)
}

fn print_change(done: &ChangeReport, verb: &str, json: bool) -> CommandResult<()> {
    let mut out = CommandOutput::new();
    if json {
        return out.json(None, done);
    }
    let path = match done.path.is_root() {
        true => "the whole folder".to_owned(),
        false => sanitize(&done.path.to_string()),
    };
    match &done.commit {
        Some(c) => out.line(format_args!("{verb} {path}: commit {}", short_id(c))),
        None => out.line(format_args!("{path} is unchanged")),
    }
}

/// Removes the node's temporary export directory on drop.
struct ExportDirGuard(PathBuf);

impl Drop for ExportDirGuard {
    fn drop(&mut self) {
        if let Err(e) = fs::remove_dir_all(&self.0) {
            let _ = writeln!(io::stderr(), "{}: {e}", self.0.display());
        }
    }
}

fn edit(mut client: ControlClient, state: &Path, of: PathRequest) -> CommandResult<ChangeReport> {
    let c = client.checkout(of.clone())?;
    // The node closes an idle connection, and editing can take any time.
    drop(client);
    let scratch = ExportDirGuard(c.dir.clone());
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
        return Err(CommandError::failed(format!(
            "the editor ended with {status}; nothing was changed"
        ))
        .hint("set EDITOR to the editor that you use"));
    }
    let after = fs::read(&c.result).map_err(fail)?;
    let marked = |line: &[u8]| {
        let [first, _, last] = MARKS;
        line.starts_with(first.as_bytes()) || line.starts_with(last.as_bytes())
    };
    let keep = |scratch: ExportDirGuard, f: CommandError| {
        let path = scratch.0.join("result");
        std::mem::forget(scratch);
        CommandError {
            what: format!("{}; your text is in {}", f.what, path.display()),
            ..f
        }
    };
    if text_file::decode(&after)
        .lines()
        .map(str::as_bytes)
        .any(marked)
        && before != after
    {
        let f = CommandError::failed("the text still contains conflict markers")
            .hint("remove the markers: cellfs resolve --edit");
        return Err(keep(scratch, f));
    }
    if before == after {
        return Err(
            CommandError::failed("nothing was edited, so nothing was changed")
                .hint("take a version as it is: cellfs resolve PATH --take main"),
        );
    }
    let what = ResolveRequest {
        of,
        take: RequestedResolution::Edited {
            file: c.result.clone(),
            seen: c.seen.clone(),
        },
    };
    match ControlClient::connect(state).and_then(|mut client| client.resolve(what)) {
        Ok(done) => Ok(done),
        Err(f) => Err(keep(scratch, f)),
    }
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
            return Err(
                CommandError::failed(format!("{} is not a text file", v.path))
                    .hint("take one of the versions as it is: cellfs resolve PATH --take COPY"),
            );
        }
        let label = format!("{}: {}, {}", v.path, author_label(v), time(v.time));
        texts.push((sanitize(&label), file, text));
    }
    if let [(a, one, _), (b, other, _)] = texts.as_slice() {
        let merged = Command::new("git")
            .args(["merge-file", "-p", "-q", "-L", a, "-L", "", "-L", b])
            .arg(one)
            .arg("/dev/null")
            .arg(other)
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

pub(super) fn merges(args: &MergesArgs) -> CommandResult<()> {
    let what = MergesRequest {
        volume: args.volume.name()?,
        limit: args.limit,
    };
    let found = ControlClient::connect(&args.show.state.dir())?.merges(what)?;
    let mut out = CommandOutput::new();
    if args.show.json {
        return out.json(None, &found);
    }
    for m in &found.merges {
        let path = sanitize(&m.path.to_string());
        out.line(format_args!("{}  {:<9}  {path}", time(m.time), m.what))?;
        for s in &m.sides {
            let who = if s.name.is_empty() {
                short_id(&s.node)
            } else {
                s.name.clone()
            };
            out.line(format_args!(
                "    {} of {}: {}",
                sanitize(&who),
                time(s.time),
                sanitize(&s.undo)
            ))?;
        }
    }
    if !found.complete {
        let more = "older history was not searched";
        let _ = writeln!(io::stderr(), "{more}");
    }
    Ok(())
}

pub(super) fn diff(args: &DiffArgs) -> CommandResult<()> {
    let mut client = ControlClient::connect(&args.state.dir())?;
    let of = resolve_path(&mut client, &args.path, &args.volume)?;
    super::clock_warning::warn_of_clocks(&mut client, [&args.a, &args.b])?;
    let d = client.diff(DiffRequest {
        of,
        a: args.a.clone(),
        b: args.b.clone(),
    })?;
    let scratch = ExportDirGuard(d.dir.clone());
    let done = d.paths.iter().try_for_each(|p| print_file_diff(&d, p));
    drop(scratch);
    done
}

fn print_file_diff(d: &DiffExport, path: &VolumePath) -> CommandResult<()> {
    let side = |name: &str| -> PathBuf {
        let rest = OsString::from_vec(path.as_bytes().to_vec());
        let here = Path::new(name).join(rest);
        match d.dir.join(&here).symlink_metadata() {
            Ok(_) => here,
            Err(_) => "/dev/null".into(),
        }
    };
    let color = if io::stdout().is_terminal() {
        "always"
    } else {
        "never"
    };
    let mut child = Command::new("git")
        .args([
            "--no-pager",
            "diff",
            "--no-index",
            "--no-prefix",
            "--no-ext-diff",
        ])
        .arg(format!("--color={color}"))
        .arg("--")
        .arg(side("a"))
        .arg(side("b"))
        .current_dir(&d.dir)
        .env("GIT_CONFIG_NOSYSTEM", "1")
        .env("GIT_CONFIG_GLOBAL", "/dev/null")
        .env("GIT_CEILING_DIRECTORIES", &d.dir)
        .stdin(Stdio::null())
        .spawn()
        .map_err(|e| {
            CommandError::failed(format!("git cannot be run: {e}")).hint("apt-get install git")
        })?;
    let status = child.wait().map_err(CommandError::failed)?;
    match status.code() {
        // Exit code 1 means the files differ.
        Some(0 | 1) => Ok(()),
        None => Err(CommandError::new(
            CommandExitCode::BrokenPipe,
            "the reader has gone",
        )),
        _ => Err(CommandError::failed(format!(
            "git diff ended with {status}"
        ))),
    }
}

pub(super) fn restore(args: &RestoreArgs) -> CommandResult<()> {
    let mut client = ControlClient::connect(&args.show.state.dir())?;
    let of = resolve_target(&mut client, &args.path, &args.volume)?;
    super::clock_warning::warn_of_clocks(&mut client, [&args.at])?;
    let done = client.restore(RestoreRequest {
        of,
        at: args.at.clone(),
    })?;
    if done.commit.is_none() && done.skipped.is_empty() && !args.show.json {
        let path = quoted(&args.path);
        return CommandOutput::new().line(format_args!(
            "{path} is as it was at {}",
            sanitize(&args.at)
        ));
    }
    print_change(&done, "restored", args.show.json)?;
    if !args.show.json && done.made + done.changed + done.removed > 1 {
        let n = (done.made, done.changed, done.removed);
        CommandOutput::new().line(format_args!(
            "{} came back, {} changed, {} removed",
            n.0, n.1, n.2
        ))?;
    }
    let Some(first) = done.skipped.first() else {
        return Ok(());
    };
    for it in &done.skipped {
        print_note(&format!(
            "not restored: {}: {}",
            it.path,
            it.reason.describe()
        ));
    }
    let count = format_count(
        done.skipped.len() as u64 + done.more_skipped,
        "file",
        "files",
    );
    let unlisted = match done.more_skipped {
        0 => "",
        _ => "; restore one directory at a time to list them all",
    };
    let what = format!("everything else is restored, but not {count}{unlisted}");
    Err(CommandError::failed(what).hint(first.reason.hint()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_in_mounts_are_named_from_the_volumes_root() {
        let mount = |dir: &str, volume: &str| MountStatus {
            dir: dir.into(),
            volume: volume.to_owned(),
            read_only: false,
        };
        let mounts = [mount("/mnt/cell", "cell"), mount("/mnt/cell/x", "inner")];
        let find = |p: &str| {
            let (volume, path) = in_volume(Path::new(p), &mounts)?;
            Ok::<_, CommandError>((volume.map(String::from), path.to_string()))
        };
        let cell = Some("cell".to_owned());
        let inner = Some("inner".to_owned());
        assert_eq!(
            find("/mnt/cell/a/../b").expect("inside"),
            (cell.clone(), "b".to_owned())
        );
        assert_eq!(find("/mnt/cell").expect("itself"), (cell, String::new()));
        assert_eq!(
            find("/mnt/cell/x/y").expect("inside"),
            (inner, "y".to_owned())
        );
        assert_eq!(find("src/a").expect("relative"), (None, "src/a".to_owned()));
        assert!(find("/etc/passwd").is_err());
        assert!(find("../x/../../y").is_err());
    }

    #[test]
    fn symbolic_links_to_directories_are_followed_within_mounts() {
        let dir = tempfile::tempdir().expect("a directory");
        let top = dir.path().canonicalize().expect("a real path");
        fs::create_dir(top.join("real")).expect("a directory");
        for (target, name) in [("real", "cur"), ("/", "out")] {
            std::os::unix::fs::symlink(target, top.join(name)).expect("a link");
        }
        let mounts = [MountStatus {
            dir: top.clone(),
            volume: "cell".to_owned(),
            read_only: false,
        }];
        for (given, expected) in [
            ("cur", "cur"),
            ("cur/", "real"),
            ("cur/gone/file", "real/gone/file"),
            ("out/gone", "out/gone"),
        ] {
            let (_, path) = in_volume(&top.join(given), &mounts).expect("inside");
            assert_eq!(path.to_string(), expected);
        }
    }

    #[test]
    fn versions_are_named_in_three_ways() {
        let take = |t: &str| parse_take(Path::new(t)).expect("a version");
        assert_eq!(take("main"), RequestedResolution::Main);
        assert_eq!(take("node:n1"), RequestedResolution::Node("n1".to_owned()));
        let copy = VolumePath::new(b"f.conflict-01234567").expect("a name");
        assert_eq!(
            take("/mnt/cell/d/f.conflict-01234567"),
            RequestedResolution::Copy(copy)
        );
    }
}

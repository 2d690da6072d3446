//! Runs git against a mirror's server, in a volume's repository.
//!
//! Invariants: git changes no ref of the volume. New objects are checked in a scratch directory
//! and enter the repository as whole packs. Dropping a future kills its processes.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::process::Command;

use super::address::MirrorAddress;
use crate::base::id::Oid;
use crate::base::process_group::OwnedProcessGroup;
use crate::base::{durable, ref_name};
use crate::services::volumes::git_setup;

/// The remote's name. Its URL is in the environment, which only the node's user can read.
const REMOTE: &str = "mirror";
/// The time limits of listing refs, and of everything else.
const LIST_TIMEOUT: Duration = Duration::from_secs(60);
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(3600);
/// The most output that git may write, which is enough for 300,000 refs.
const OUTPUT_BYTES_MAX: u64 = 32 << 20;
/// The length of a failure's text, which is gossiped.
const MESSAGE_CHARS_MAX: usize = 400;
/// Refs in one `git push`, which takes them as arguments.
const PUSHED_AT_ONCE: usize = 200;
const SSH: &str = "ssh -o BatchMode=yes -o ConnectTimeout=30 -o ServerAliveInterval=20";
/// Variables of the node that git needs to reach servers.
const INHERITED: [&str; 9] = [
    "SSH_AUTH_SOCK",
    "GIT_SSL_CAINFO",
    "http_proxy",
    "https_proxy",
    "HTTPS_PROXY",
    "all_proxy",
    "ALL_PROXY",
    "no_proxy",
    "NO_PROXY",
];

/// Why a round failed. The text has no credentials.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct MirrorError(pub String);

impl From<io::Error> for MirrorError {
    fn from(error: io::Error) -> Self {
        Self(error.to_string())
    }
}

/// The branches and tags of a server.
#[derive(Debug, Default)]
pub struct RemoteRefs {
    /// The values by full name.
    pub refs: BTreeMap<String, Oid>,
    /// The full name of the server's default branch.
    pub head: Option<String>,
}

/// A mirror's server, seen from one repository.
#[derive(Debug)]
pub struct MirrorRemote<'a> {
    /// The volume's repository.
    pub repo: &'a Path,
    /// The server.
    pub address: &'a MirrorAddress,
    /// A directory for temporary files, on the repository's file system.
    pub scratch: &'a Path,
}

impl MirrorRemote<'_> {
    /// Lists the server's branches and tags.
    ///
    /// # Errors
    /// Fails if the server does not answer or refuses.
    pub async fn list(&self) -> Result<RemoteRefs, MirrorError> {
        let patterns = ["HEAD", "refs/heads/*", "refs/tags/*"];
        let mut command = self.git(None);
        command
            .args(["ls-remote", "--symref", REMOTE])
            .args(patterns);
        let mut listed = RemoteRefs::default();
        let is_usable = |name: &str| ref_name::check(name).is_ok();
        for line in self.run(command, "", LIST_TIMEOUT).await?.lines() {
            let (value, name) = line.split_once('\t').unwrap_or_default();
            if let Some(target) = value.strip_prefix("ref: ") {
                if name == "HEAD" && target.starts_with(ref_name::BRANCHES) && is_usable(target) {
                    listed.head = Some(target.to_owned());
                }
            } else if is_usable(name) {
                let id = Oid::from_hex(value.as_bytes());
                let id = id.map_err(|_| MirrorError("the repository does not use SHA-1".into()))?;
                listed.refs.insert(name.to_owned(), id);
            }
        }
        Ok(listed)
    }

    /// Fetches objects and their history into a directory for [`Self::install_packs`]. `have` is a
    /// commit that the repository has.
    ///
    /// # Errors
    /// Fails if the server does, or if an object is malformed.
    pub async fn fetch(
        &self,
        wants: &[Oid],
        have: Option<Oid>,
    ) -> Result<tempfile::TempDir, MirrorError> {
        let objects = self.new_object_dir()?;
        let mut command = self.git(Some(objects.path()));
        // By default git would offer all record commits, which no server has.
        let algorithm = if have.is_some() { "skipping" } else { "noop" };
        command
            .args(["-c", &format!("fetch.negotiationAlgorithm={algorithm}")])
            .args(["fetch", "--quiet", "--stdin", "--no-tags"])
            .args(["--no-write-fetch-head", "--no-recurse-submodules"])
            .args(have.map(|id| format!("--negotiation-tip={id}")))
            .arg(REMOTE);
        let input: String = wants.iter().map(|id| format!("{id}\n")).collect();
        self.run(command, &input, TRANSFER_TIMEOUT).await?;
        // Of a shallow repository, git fetches an incomplete history without failing.
        let mut check = self.git(Some(objects.path()));
        check.args(["rev-list", "--objects", "--quiet", "--stdin"]);
        let known = have.map(|id| format!("^{id}\n")).unwrap_or_default();
        self.run(check, &(input + &known), TRANSFER_TIMEOUT).await?;
        Ok(objects)
    }

    /// Creates a commit that merges `upstream` into `ours`.
    ///
    /// # Errors
    /// Fails if the commits conflict, or if `needs_base` and they have no common ancestor.
    pub async fn merge(
        &self,
        ours: Oid,
        upstream: Oid,
        needs_base: bool,
    ) -> Result<Oid, MirrorError> {
        let objects = self.new_object_dir()?;
        let (ours, upstream) = (ours.to_string(), upstream.to_string());
        let git = || self.git(Some(objects.path()));
        let mut merge = git();
        merge
            .args(["merge-tree", "--write-tree"])
            .args((!needs_base).then_some("--allow-unrelated-histories"))
            .args([&ours, &upstream]);
        let tree = self.run(merge, "", TRANSFER_TIMEOUT).await?;
        let (mut record, message) = (git(), format!("Merge {}\n", self.address));
        record.args(["commit-tree", "-p", &ours, "-p", &upstream, tree.trim()]);
        let commit = self.run(record, &message, TRANSFER_TIMEOUT).await?;
        let (mut pack, commit) = (git(), commit.trim());
        pack.args(["pack-objects", "-q", "--revs"])
            .arg(objects.path().join("pack/pack"));
        let range = format!("{commit}\n^{ours}\n^{upstream}\n");
        self.run(pack, &range, TRANSFER_TIMEOUT).await?;
        self.install_packs(objects).await?;
        Oid::from_hex(commit.as_bytes()).map_err(|error| MirrorError(error.to_string()))
    }

    /// Sets refs on the server. Only the ref of `lease` may lose commits, and only if it still has
    /// the given value.
    ///
    /// # Errors
    /// Fails if the server refuses any ref.
    pub async fn push(
        &self,
        updates: &[(String, Oid)],
        lease: Option<(&str, Oid)>,
    ) -> Result<(), MirrorError> {
        for updates in updates.chunks(PUSHED_AT_ONCE) {
            let mut command = self.git(None);
            command
                .args(["push", "--quiet", "--no-verify"])
                .args(lease.map(|(name, old)| format!("--force-with-lease={name}:{old}")))
                .arg(REMOTE)
                .args(updates.iter().map(|(name, id)| format!("{id}:{name}")));
            self.run(command, "", TRANSFER_TIMEOUT).await?;
        }
        Ok(())
    }

    /// Creates an empty object directory that can read the repository's objects.
    fn new_object_dir(&self) -> io::Result<tempfile::TempDir> {
        std::fs::create_dir_all(self.scratch)?;
        let dir = tempfile::tempdir_in(self.scratch)?;
        std::fs::create_dir(dir.path().join("pack"))?;
        std::fs::create_dir(dir.path().join("info"))?;
        // A link keeps the characters of the state directory's path out of git's list syntax.
        std::os::unix::fs::symlink(self.repo.join("objects"), dir.path().join("volume"))?;
        std::fs::write(dir.path().join("info/alternates"), "volume\n")?;
        Ok(dir)
    }

    /// Moves the packs, which git has synced, into the repository.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub async fn install_packs(&self, objects: tempfile::TempDir) -> Result<(), MirrorError> {
        let target = self.repo.join("objects/pack");
        let install = move || {
            let files = std::fs::read_dir(objects.path().join("pack"))?;
            for file in files.collect::<io::Result<Vec<_>>>()? {
                let path = file.path();
                if path.extension().is_some_and(|it| it == "idx") {
                    // The index makes a pack visible, so the pack must be durable first.
                    for extension in ["pack", "idx"] {
                        let to = target.join(file.file_name()).with_extension(extension);
                        std::fs::rename(path.with_extension(extension), to)?;
                        durable::sync_dir(&target)?;
                    }
                }
            }
            io::Result::Ok(())
        };
        let installed = tokio::task::spawn_blocking(install).await;
        Ok(installed.map_err(io::Error::other)??)
    }

    fn git(&self, objects: Option<&Path>) -> std::process::Command {
        let mut settings = vec![
            ("safe.directory", "*".to_owned()),
            ("remote.mirror.url", self.address.to_string()),
            // A redirect would carry the credentials to another server.
            ("http.followRedirects", "false".to_owned()),
            ("http.lowSpeedLimit", "1".to_owned()),
            ("http.lowSpeedTime", "120".to_owned()),
            ("user.name", "cellfs mirror".to_owned()),
            ("user.email", "mirror@cellfs.invalid".to_owned()),
        ];
        settings.extend(
            self.address
                .authorization()
                .map(|it| ("http.extraHeader", it)),
        );
        let mut command = git_setup::git();
        command
            .env("GIT_DIR", self.repo)
            .envs(objects.map(|dir| ("GIT_OBJECT_DIRECTORY", dir)))
            .env("GIT_ALLOW_PROTOCOL", "https:http:ssh:git")
            .env("GIT_TERMINAL_PROMPT", "0")
            .env("GIT_SSH_COMMAND", SSH)
            .envs(
                INHERITED
                    .iter()
                    .filter_map(|name| Some((name, std::env::var_os(name)?))),
            )
            .env("GIT_CONFIG_COUNT", settings.len().to_string());
        for (number, (key, value)) in settings.into_iter().enumerate() {
            command.env(format!("GIT_CONFIG_KEY_{number}"), key);
            command.env(format!("GIT_CONFIG_VALUE_{number}"), value);
        }
        command
    }

    /// Runs git and returns its standard output.
    async fn run(
        &self,
        mut command: std::process::Command,
        input: &str,
        limit: Duration,
    ) -> Result<String, MirrorError> {
        let group = OwnedProcessGroup::new()?;
        group.adopt(&mut command);
        let mut child = Command::from(command)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .map_err(|error| MirrorError(format!("cannot run git: {error}")))?;
        let (stdin, stdout, stderr) =
            (child.stdin.take(), child.stdout.take(), child.stderr.take());
        let feed = async {
            if let Some(mut stdin) = stdin {
                // If git ends early, its message says why.
                let _ = stdin.write_all(input.as_bytes()).await;
            }
            Ok(())
        };
        let all = async { tokio::try_join!(feed, read(stdout), read(stderr), child.wait()) };
        let timed_out = |_| MirrorError(format!("git did not finish in {} s", limit.as_secs()));
        let finished = tokio::time::timeout(limit, all).await.map_err(timed_out)?;
        let ((), output, errors, status) = finished?;
        if status.success() {
            return Ok(output);
        }
        let conflicts = output.lines().filter(|line| line.starts_with("CONFLICT"));
        let errors = self.address.redact(&errors);
        if errors.contains("could not read Username") {
            let why = "the server needs other credentials; add the mirror again with \
                       https://USER:TOKEN@HOST/PATH";
            return Err(MirrorError(why.to_owned()));
        }
        let causes = errors.lines().filter(|line| !line.starts_with("hint:"));
        let words = causes.chain(conflicts).flat_map(str::split_whitespace);
        let message = words.collect::<Vec<_>>().join(" ");
        let printable = message.chars().filter(|c| !c.is_control());
        Err(MirrorError(match message.is_empty() {
            true => format!("git ended with {status}"),
            false => printable.take(MESSAGE_CHARS_MAX).collect(),
        }))
    }
}

async fn read(pipe: Option<impl AsyncRead + Unpin>) -> io::Result<String> {
    let mut bytes = Vec::new();
    if let Some(pipe) = pipe {
        pipe.take(OUTPUT_BYTES_MAX).read_to_end(&mut bytes).await?;
    }
    if bytes.len() as u64 == OUTPUT_BYTES_MAX {
        return Err(io::Error::other(
            "the server's answer is longer than 32 MiB",
        ));
    }
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

//! Runs git against a mirror's server, in a volume's repository.
//!
//! Invariants: git changes no ref of the volume. New objects are checked in a scratch directory
//! and enter the repository as whole packs. Dropping a future kills its processes.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use cellfs_base::id::Oid;
use cellfs_base::process_group::OwnedProcessGroup;
use cellfs_base::tasks;
use cellfs_base::{durable, ref_name};
use cellfs_cell::volumes::git_setup;
use cellfs_pushes::UpstreamRewrite;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::process::Command;

use super::address::MirrorAddress;
use super::drivers;
use super::http_trace::TracedResponse;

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

impl MirrorError {
    /// Returns whether a merge failed because the two sides conflict.
    pub(super) fn is_conflict(&self) -> bool {
        self.0.contains("CONFLICT (")
    }
}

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
    /// The names that a volume cannot store, with unusual bytes escaped.
    pub unusable: Vec<String>,
}

impl RemoteRefs {
    /// Reads the output of `git ls-remote --symref`.
    fn parse(output: &[u8]) -> Result<Self, MirrorError> {
        let mut listed = Self::default();
        let is_usable = |name: &&str| ref_name::check(name).is_ok();
        for line in output.split(|byte| *byte == b'\n') {
            let mut fields = line.splitn(2, |byte| *byte == b'\t');
            let (Some(value), Some(name)) = (fields.next(), fields.next()) else {
                continue;
            };
            if let Some(target) = value.strip_prefix(b"ref: ") {
                if name == b"HEAD" && target.starts_with(ref_name::BRANCHES.as_bytes()) {
                    let target = str::from_utf8(target).ok().filter(is_usable);
                    listed.head = target.map(str::to_owned);
                }
            } else if let Some(name) = str::from_utf8(name).ok().filter(is_usable) {
                let id = Oid::from_hex(value);
                let id = id.map_err(|_| MirrorError("the repository does not use SHA-1".into()))?;
                listed.refs.insert(name.to_owned(), id);
            } else if name != b"HEAD" && !name.ends_with(b"^{}") {
                listed.unusable.push(name.escape_ascii().to_string());
            }
        }
        Ok(listed)
    }

    /// Returns a list with the given refs and nothing else.
    pub(super) fn of(refs: impl IntoIterator<Item = (String, Oid)>) -> Self {
        Self {
            refs: refs.into_iter().collect(),
            ..Self::default()
        }
    }

    pub(super) fn tags(&self) -> BTreeMap<String, Oid> {
        let mut tags = self.refs.clone();
        tags.retain(|name, _| name.starts_with(ref_name::TAGS));
        tags
    }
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
    /// The seconds of `Retry-After`, or zero. Once they are set, no further request is sent.
    pub retry_after_s: Arc<AtomicU64>,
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
        RemoteRefs::parse(&self.contact(command, "", LIST_TIMEOUT).await?)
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
        self.contact(command, &input, TRANSFER_TIMEOUT).await?;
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
        let tree = self
            .merge_trees(objects.path(), ours, upstream, needs_base)
            .await?;
        self.install_commit(objects, &tree, &[ours, upstream]).await
    }

    /// Creates a commit that has the files of `ours` and the history of both commits.
    pub(super) async fn supersede(&self, ours: Oid, upstream: Oid) -> Result<Oid, MirrorError> {
        let objects = self.new_object_dir()?;
        let tree = format!("{ours}^{{tree}}");
        self.install_commit(objects, &tree, &[ours, upstream]).await
    }

    /// Creates a commit on the server's new history that has the volume's changes since the
    /// server's old commit, and none of the dropped commits as an ancestor.
    pub(super) async fn replay(&self, rewrite: &UpstreamRewrite) -> Result<Oid, MirrorError> {
        let objects = self.new_object_dir()?;
        let tree = format!("{}^{{tree}}", rewrite.tip);
        // A temporary child of the old commit sets the merge base, which git 2.39 has no flag for.
        let theirs = self
            .commit_tree(objects.path(), &tree, &[rewrite.seen])
            .await?;
        let needs_base = true;
        let tree = self
            .merge_trees(objects.path(), rewrite.ours, theirs, needs_base)
            .await?;
        let parents = [&rewrite.kept[..], &[rewrite.tip]].concat();
        self.install_commit(objects, &tree, &parents).await
    }

    /// Merges two commits under the attributes of `ours`, as `git pull` does. Returns the tree.
    async fn merge_trees(
        &self,
        objects: &Path,
        ours: Oid,
        theirs: Oid,
        needs_base: bool,
    ) -> Result<String, MirrorError> {
        // Before version 2.43, git can merge only with the attributes of a work tree.
        let work_tree = tempfile::tempdir_in(objects)?;
        let git = |args: &[&str]| {
            let mut command = self.git(Some(objects));
            command
                .current_dir(work_tree.path())
                .env("GIT_WORK_TREE", work_tree.path())
                .env("GIT_INDEX_FILE", objects.join("index"))
                .args(args);
            command
        };
        let ours = ours.to_string();
        let theirs = theirs.to_string();
        self.run(git(&["read-tree", &ours]), "", TRANSFER_TIMEOUT)
            .await?;
        let list = git(&["ls-files", "-z", "--", ":(glob)**/.gitattributes"]);
        let paths = self.run_raw(list, b"", TRANSFER_TIMEOUT).await?;
        let write = git(&["checkout-index", "-z", "--stdin"]);
        self.run_raw(write, &paths, TRANSFER_TIMEOUT).await?;
        let mut merge = git(&[]);
        drivers::configure(&mut merge, objects)?;
        merge
            .args(["merge-tree", "--write-tree"])
            .args((!needs_base).then_some("--allow-unrelated-histories"))
            .args([&ours, &theirs]);
        let tree = self.run(merge, "", TRANSFER_TIMEOUT).await?;
        Ok(tree.trim().to_owned())
    }

    async fn commit_tree(
        &self,
        objects: &Path,
        tree: &str,
        parents: &[Oid],
    ) -> Result<Oid, MirrorError> {
        let mut record = self.git(Some(objects));
        let message = format!("Merge {}\n", self.address);
        record.arg("commit-tree");
        for parent in parents {
            record.args(["-p", &parent.to_string()]);
        }
        record.arg(tree);
        let commit = self.run(record, &message, TRANSFER_TIMEOUT).await?;
        Oid::from_hex(commit.trim().as_bytes()).map_err(|error| MirrorError(error.to_string()))
    }

    /// Commits a tree, and moves the commit with its new objects into the repository.
    async fn install_commit(
        &self,
        objects: tempfile::TempDir,
        tree: &str,
        parents: &[Oid],
    ) -> Result<Oid, MirrorError> {
        let commit = self.commit_tree(objects.path(), tree, parents).await?;
        let mut pack = self.git(Some(objects.path()));
        pack.args(["pack-objects", "-q", "--revs"])
            .arg(objects.path().join("pack/pack"));
        let known: String = parents.iter().map(|id| format!("^{id}\n")).collect();
        self.run(pack, &format!("{commit}\n{known}"), TRANSFER_TIMEOUT)
            .await?;
        self.install_packs(objects).await?;
        Ok(commit)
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
            self.contact(command, "", TRANSFER_TIMEOUT).await?;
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
                if path.extension().is_some_and(|extension| extension == "idx") {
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
        let installed = tasks::spawn_blocking(install).await;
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
                .map(|header| ("http.extraHeader", header)),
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

    /// Runs a git command that talks to the server, and reads the headers of an HTTP refusal.
    async fn contact(
        &self,
        mut command: std::process::Command,
        input: &str,
        limit: Duration,
    ) -> Result<Vec<u8>, MirrorError> {
        self.check_not_paused()?;
        // git redacts the credentials in its trace. On a full disk, the request goes without one.
        let trace = std::fs::create_dir_all(self.scratch)
            .and_then(|()| tempfile::NamedTempFile::new_in(self.scratch));
        if let Ok(trace) = &trace {
            command
                .env("GIT_TRACE_CURL", trace.path())
                .env("GIT_TRACE_CURL_NO_DATA", "1");
        }

        let error = match self.run_raw(command, input.as_bytes(), limit).await {
            Ok(output) => return Ok(output),
            Err(error) => error,
        };
        let trace = trace.and_then(std::fs::read).unwrap_or_default();
        let trace = String::from_utf8_lossy(&trace);
        let response = TracedResponse::parse(&trace);
        if let Some(pause) = response.retry_after(SystemTime::now()) {
            self.retry_after_s.store(pause.as_secs(), Ordering::Relaxed);
        }
        self.check_not_paused()
            .map_err(|why| MirrorError(format!("{why}: {error}")))?;
        Err(response
            .explain_redirect(self.address)
            .map_or(error, MirrorError))
    }

    /// Fails if the server has asked for a pause during this round.
    fn check_not_paused(&self) -> Result<(), MirrorError> {
        match self.retry_after_s.load(Ordering::Relaxed) {
            0 => Ok(()),
            seconds => Err(MirrorError(format!(
                "the mirror waits {seconds} s, as the server asks with Retry-After"
            ))),
        }
    }

    /// Runs git and returns its standard output, which must not contain names.
    async fn run(
        &self,
        command: std::process::Command,
        input: &str,
        limit: Duration,
    ) -> Result<String, MirrorError> {
        let output = self.run_raw(command, input.as_bytes(), limit).await?;
        Ok(String::from_utf8_lossy(&output).into_owned())
    }

    /// Runs git and returns its standard output.
    async fn run_raw(
        &self,
        mut command: std::process::Command,
        input: &[u8],
        limit: Duration,
    ) -> Result<Vec<u8>, MirrorError> {
        let group = OwnedProcessGroup::new()?;
        group.adopt(&mut command);
        let mut child = Command::from(command)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .map_err(|error| {
                let error = cellfs_base::git_program::require_git()
                    .err()
                    .unwrap_or(error);
                MirrorError(format!("cannot run git: {error}"))
            })?;
        let stdin = child.stdin.take();
        let stdout = child.stdout.take();
        let stderr = child.stderr.take();
        let feed = async {
            if let Some(mut stdin) = stdin {
                // If git ends early, its message says why.
                let _ = stdin.write_all(input).await;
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

        let output = String::from_utf8_lossy(&output);
        let conflicts = output.lines().filter(|line| line.starts_with("CONFLICT"));
        let errors = self.address.redact(&String::from_utf8_lossy(&errors));
        if errors.contains("could not read Username") {
            let why = "the server needs other credentials; add the mirror again with \
                       https://USER:TOKEN@HOST/PATH";
            return Err(MirrorError(why.to_owned()));
        }

        let causes = errors.lines().filter(|line| !line.starts_with("hint:"));
        let words = causes.chain(conflicts).flat_map(str::split_whitespace);
        let message = words.collect::<Vec<_>>().join(" ");
        let printable = message.chars().filter(|c| !c.is_control());
        Err(MirrorError(if message.is_empty() {
            format!("git ended with {status}")
        } else {
            printable.take(MESSAGE_CHARS_MAX).collect()
        }))
    }
}

async fn read(pipe: Option<impl AsyncRead + Unpin>) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    if let Some(pipe) = pipe {
        pipe.take(OUTPUT_BYTES_MAX).read_to_end(&mut bytes).await?;
    }
    if bytes.len() as u64 == OUTPUT_BYTES_MAX {
        return Err(io::Error::other(
            "the server's answer is longer than 32 MiB",
        ));
    }
    Ok(bytes)
}

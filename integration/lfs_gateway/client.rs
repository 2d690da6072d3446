//! A git client with git-lfs configured in a private home directory.

use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use sha2::Digest;

use crate::git_gateway::{combined_output, git};

/// Returns the git-lfs object id of `bytes`.
pub(crate) fn sha256(bytes: &[u8]) -> String {
    data_encoding::HEXLOWER.encode(&sha2::Sha256::digest(bytes))
}

pub(crate) struct LfsClient(tempfile::TempDir);

impl LfsClient {
    pub(crate) fn new() -> Self {
        let client = Self(tempfile::tempdir().expect("tempdir"));
        let out = client.run(&client.home(), &["lfs", "install", "--skip-repo"]);
        let said = combined_output(&out);
        assert!(
            out.status.success(),
            "git-lfs is not here; packaging/setup.sh --for-tests installs it: {said}"
        );
        client
    }

    pub(crate) fn home(&self) -> PathBuf {
        self.0.path().to_owned()
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn command(&self, dir: &Path, args: &[&str]) -> Command {
        // By default git-lfs retries a failed upload eight times, for more than half a minute.
        let retries = ["-c", "lfs.transfer.maxretries=3"];
        let mut c = git(dir, &[&retries[..], args].concat());
        c.env("HOME", self.0.path())
            .env("GIT_SSL_NO_VERIFY", "1")
            .env("GIT_LFS_SKIP_PROGRESS", "1");
        c
    }

    pub(crate) fn run(&self, dir: &Path, args: &[&str]) -> Output {
        self.command(dir, args).output().expect("git runs")
    }

    /// Runs git, asserts success and returns stdout.
    pub(crate) fn ok(&self, dir: &Path, words: &[&str]) -> String {
        let out = self.run(dir, words);
        assert!(
            out.status.success(),
            "git {words:?}: {}",
            combined_output(&out)
        );
        let output = String::from_utf8_lossy(&out.stdout).into_owned();
        output.trim_end().to_owned()
    }

    /// Runs git, asserts success and returns stdout and stderr.
    pub(crate) fn ok_with_stderr(&self, dir: &Path, words: &[&str]) -> String {
        let out = self.run(dir, words);
        assert!(
            out.status.success(),
            "git {words:?}: {}",
            combined_output(&out)
        );
        combined_output(&out)
    }

    /// Runs git, asserts failure and returns stdout and stderr.
    pub(crate) fn fails(&self, dir: &Path, words: &[&str]) -> String {
        let out = self.run(dir, words);
        let said = combined_output(&out);
        assert!(!out.status.success(), "git {words:?} succeeded: {said}");
        said
    }

    /// Runs git with HTTP tracing, asserts success and returns the output.
    pub(crate) fn traced(&self, dir: &Path, words: &[&str]) -> String {
        let mut c = self.command(dir, words);
        c.env("GIT_TRACE", "1").env("GIT_CURL_VERBOSE", "1");
        let out = c.output().expect("git runs");
        let said = combined_output(&out);
        assert!(out.status.success(), "git {words:?}: {said}");
        said
    }

    /// Creates a repository that tracks `*.bin` with git-lfs.
    pub(crate) fn repo(&self, name: &str) -> PathBuf {
        let dir = self.path(name);
        std::fs::create_dir(&dir).expect("made");
        self.ok(&dir, &["init", "-q"]);
        self.ok(&dir, &["lfs", "install", "--local"]);
        self.ok(&dir, &["lfs", "track", "*.bin"]);
        dir
    }

    pub(crate) fn commit(&self, repo: &Path, message: &str) {
        self.ok(repo, &["add", "-A"]);
        self.ok(repo, &["commit", "-q", "-m", message]);
    }
}

//! Tests of SSH with stock clients: git, git-lfs, sftp, scp, sshfs, rclone and restic.

mod combined;
mod forced;
mod git;
mod joining;
mod levels;
mod limits;
mod sftp;
mod uploads;
mod volume_limits;

use std::path::PathBuf;
use std::process::Command;

use harness::shell::shell_words;
use harness::{RunningNode, TestCluster, TestNodeBuilder, program, run};

/// Shell functions for the scripts. `fails TEXT COMMAND…` expects a failure that mentions the text, and
/// `batch` sends its arguments to sftp.
const PRELUDE: &str = r#"
fails() { local said; if said=$("${@:2}" 2>&1); then echo "succeeded: $said"; exit 1; fi; grep -qiF -- "$1" <<<"$said" || { echo "$said"; exit 1; }; }
batch() { printf '%s\n' "$@" | sftp -F ~/config -q -b - node; }
soon() { timeout 90 bash -c 'until "$@"; do sleep 0.05; done' soon "$@"; }
set -x
"#;

/// A command for `--before-accept`.
const REFUSE_PROGRAMS: &str = "if grep -qF .exe; then echo no programs here; exit 1; fi";

/// A home directory with an SSH key, in which the host `node` is a server.
pub(crate) struct SshClient {
    home: PathBuf,
}

impl SshClient {
    pub(crate) fn new(lab: &TestCluster, name: &str, kind: &str) -> Self {
        let home = lab.dir(name);
        let keygen = ["-q", "-N", "", "-C", name, "-t", kind, "-f"];
        run(Command::new("ssh-keygen")
            .args(keygen)
            .arg(home.join("key")));
        Self { home }
    }

    fn public_key(&self) -> String {
        self.home.join("key.pub").display().to_string()
    }

    /// Prepares a node that has a server, and this client's key in its settings.
    pub(crate) fn node(&self, lab: &TestCluster, name: &str) -> TestNodeBuilder {
        with_server(lab.node(name)).args(["--ssh-key-file", &self.public_key()])
    }

    /// Runs a script against a node's own server. The client knows only the key that the node names.
    pub(crate) fn run(&self, node: &RunningNode, script: &str) -> String {
        let address = node.status().ssh_listen.expect("a server");
        let port = address.rsplit(':').next().expect("a port");
        self.run_at(node, port, "git", &node.cli(&["ssh", "host-key"]), script)
    }

    fn run_at(
        &self,
        node: &RunningNode,
        port: &str,
        user: &str,
        host_key: &str,
        script: &str,
    ) -> String {
        let home = self.home.display();
        let config = format!(
            "Host node\nHostName 127.0.0.1\nPort {port}\nUser {user}\nHostKeyAlias node\nBatchMode yes\n\
             IdentityFile {home}/key\nIdentitiesOnly yes\nUserKnownHostsFile {home}/known_hosts\n"
        );
        let git_config =
            "[user]\nname = A\nemail = a@example.invalid\n[init]\ndefaultBranch = main\n";
        let files = [
            ("config", &*config),
            (".gitconfig", git_config),
            ("known_hosts", &format!("node {host_key}\n")),
        ];
        for (name, text) in files {
            std::fs::write(self.home.join(name), text).expect("written");
        }
        let mut bash = Command::new("timeout");
        let script = format!("{PRELUDE}{script}");
        bash.args(["-k", "10", "400"]).args(shell_words(&script));
        bash.current_dir(&self.home)
            .env("HOME", &self.home)
            .env_remove("GIT_CONFIG_GLOBAL");
        bash.env("GIT_SSH_COMMAND", format!("ssh -F {home}/config"))
            .env("GIT_SSH_VARIANT", "ssh");
        bash.env("CELLFS", program())
            .env("CELLFS_STATE", node.state());
        run(bash.env("FOLDER", node.dir()).env("PORT", port))
    }
}

fn with_server(node: TestNodeBuilder) -> TestNodeBuilder {
    node.args(["--ssh-listen", "127.0.0.1:0"])
}

#[slow]
#[needs::fuse]
#[needs::programs("ssh")]
#[test]
fn a_key_has_the_rights_and_the_revocation_of_its_token_on_all_nodes() {
    let lab = TestCluster::new();
    let first = lab.first("n1");
    let second = with_server(lab.node("n2")).join(&first.invite(1)).start();
    let reader = SshClient::new(&lab, "reader", "ecdsa");
    let writer = SshClient::new(&lab, "writer", "rsa");
    std::fs::create_dir_all(first.at("a/b")).expect("made");
    first.write("a/private", "private");
    std::os::unix::fs::symlink("../private", first.at("a/b/link")).expect("a link");
    first.write("a/b/shared", "shared");
    second.wait_for("a/b/shared", "shared");
    reader.run(
        &second,
        "fails 'Permission denied (publickey)' git ls-remote node:cell",
    );

    first.cli(&["token", "create", "reader"]);
    first.cli(&[
        "token", "create", "writer", "--rights", "write", "--path", "/a/b",
    ]);
    first.cli(&["ssh", "add-key", "reader", &reader.public_key()]);
    first.cli(&["ssh", "add-key", "writer", &writer.public_key()]);
    assert!(
        !first
            .try_cli(&["ssh", "add-key", "writer", &reader.public_key()])
            .status
            .success()
    );
    reader.run(
        &second,
        "git clone -q node:cell; cd cell; git commit -q --allow-empty -m x
         fails 'may read but not push' git push
         fails 'another volume' git ls-remote node:other
         fails 'Permission denied' batch 'put a/private cell/new'
         fails 'Permission denied' batch 'rm cell/a/private'
         batch 'get cell/a/private copy'; cmp copy a/private",
    );
    writer.run(
        &second,
        "fails 'confined to a path' git ls-remote node:cell
         [ \"$(batch '@ls -1 / cell cell/a' '@ls -1 cell/a' | tail -1)\" = cell/a/b ]
         batch 'get cell/a/b/shared' 'put shared cell/a/b/new'
         for line in 'get cell/a/private' 'get cell/a/b/link' 'get cell/a/b/../private' 'put shared cell/a/x' \\
             'rename cell/a/b/new cell/a/x' 'ln -s /etc cell/a/b/etc' 'chmod 777 cell/a' 'mkdir other'; do
             fails '' batch \"$line\"
         done
         [ ! -e private ]; [ ! -e link ]",
    );
    first.wait_for("a/b/new", "shared");
    assert!(first.cli(&["log", "a/b/new"]).contains("writer"));

    // A session that is open loses its rights too.
    let revoke = format!(
        "!\"$CELLFS\" token remove writer --state {}",
        first.state().display()
    );
    let script = format!(
        "fails '' batch 'get cell/a/b/new early' '{revoke}' 'get cell/a/b/new late'; [ -e early ]; [ ! -e late ]"
    );
    writer.run(&second, &script);
    first.cli(&["token", "create", "writer", "--rights", "write"]);
    writer.run(
        &second,
        "fails 'Permission denied (publickey)' git ls-remote node:cell",
    );
}

#[needs::programs("ssh")]
#[test]
fn the_host_key_survives_a_restart_and_a_first_key_can_be_removed() {
    let lab = TestCluster::new();
    let client = SshClient::new(&lab, "owner", "ed25519");
    let node = client.node(&lab, "n1").serve().start();
    let fingerprint = node.cli(&["ssh", "fingerprint"]);
    let node = node.kill().start();
    let scanned = client.run(
        &node,
        "batch ls >&2; ssh-keyscan -t ed25519 -p $PORT 127.0.0.1 | ssh-keygen -l -f -",
    );
    assert_eq!(scanned.split(' ').nth(1), Some(fingerprint.as_str()));
    client.run(
        &node,
        "\"$CELLFS\" ssh remove-key $(ssh-keygen -l -f key.pub | cut -d' ' -f2)",
    );
    let node = node.stop().start();
    client.run(
        &node,
        "fails 'Permission denied (publickey)' git ls-remote node:cell",
    );
}

#[needs::programs("ssh")]
#[test]
fn scp_shows_why_a_write_is_refused() {
    let lab = TestCluster::new();
    let client = SshClient::new(&lab, "owner", "ed25519");
    let node = client.node(&lab, "n1").serve();
    let node = node.args(["--before-accept", REFUSE_PROGRAMS]).start();
    client.run(
        &node,
        "scp -F config key.pub node:cell/a.txt; fails 'no programs here' scp -F config key.pub node:cell/a.exe",
    );
}

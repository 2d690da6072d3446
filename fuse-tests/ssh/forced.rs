//! git, git-lfs and SFTP through OpenSSH's server, with the settings that the manual shows.

use std::process::{Child, Command, Stdio};

use harness::{SOON, TestCluster, free_port, program, run, tool, wait_until};

use super::SshClient;

/// An sshd that ends with the test.
struct OpenSshServer(Child);

impl Drop for OpenSshServer {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[needs::fuse]
#[needs::programs("sshd", "ssh")]
#[test]
fn the_hosts_own_server_runs_the_forced_command() {
    let lab = TestCluster::new();
    let client = SshClient::new(&lab, "anna", "ed25519");
    let host = SshClient::new(&lab, "host", "ed25519");
    let socket = lab.path("ssh.sock");
    let port = free_port().to_string();
    let node = lab
        .node("n1")
        .args(["--ssh-socket".as_ref(), socket.as_os_str()])
        .args(["--before-accept", super::REFUSE_PROGRAMS])
        .start();
    let socket = socket.display();
    let key = host.home.join("key");
    let cellfs = program();
    // sshd runs a command for keys only from a directory of root, so `env` stands in front.
    // The default key exchange would take half of the test's processor time.
    let config = format!(
        "ListenAddress 127.0.0.1:{port}\nHostKey {}\nPidFile none\nAuthorizedKeysFile none\n\
         AuthorizedKeysCommand /usr/bin/env {} ssh authorized-keys {socket}\nAuthorizedKeysCommandUser root\n\
         AcceptEnv GIT_PROTOCOL\nSubsystem sftp internal-sftp\nMaxStartups 100\n\
         KexAlgorithms curve25519-sha256\n",
        key.display(),
        cellfs.display(),
    );
    std::fs::write(lab.path("sshd_config"), config).expect("written");
    run(Command::new("mkdir").args(["-p", "/run/sshd"]));
    let mut sshd = Command::new(tool("sshd"));
    sshd.args(["-D", "-f"])
        .arg(lab.path("sshd_config"))
        .stdin(Stdio::null());
    let _server = OpenSshServer(sshd.spawn().expect("sshd is installed"));
    let listens = || std::net::TcpStream::connect(format!("127.0.0.1:{port}")).is_ok();
    wait_until(SOON, listens, || "sshd does not listen".into());

    let script = r#"
    fails 'Permission denied' git ls-remote node:cell
    "$CELLFS" token create anna --rights write --all-volumes; "$CELLFS" ssh add-key anna key.pub
    git lfs install --skip-repo; git init -q a; cd a; git lfs track '*.bin'
    head -c 5M /dev/urandom >a.bin; git add -A; git commit -q -m x; git push -q root@node:cell main
    for version in 0 2; do git -c protocol.version=$version clone -q root@node:cell ../$version; cmp a.bin ../$version/a.bin; done
    batch 'put a.bin cell/uploaded' 'get cell/a.bin back'; cmp back "$FOLDER/uploaded"
    fails 'Permission denied' scp -F ~/config a.bin node:cell/a.exe
    fails 'no shell' ssh -F ~/config node id
    fails 'prohibited' ssh -F ~/config -W 127.0.0.1:$PORT node
    "$CELLFS" token remove anna; fails 'Permission denied' git ls-remote node:cell"#;
    let host_key = std::fs::read_to_string(host.public_key()).expect("a key");
    client.run_at(&node, &port, "root", host_key.trim(), script);
}

//! Stock clients of a node that has not received its volume yet.

use harness::TestCluster;
use testkit::noise;

use super::SshClient;

const REMOTE: &str = r#"remote=":sftp,host=127.0.0.1,port=$PORT,user=git,key_file=$HOME/key:cell""#;

#[slow]
#[needs::fuse]
#[needs::programs("ssh", "rclone")]
#[test]
fn no_client_takes_a_joining_node_for_an_empty_one() {
    let lab = TestCluster::new();
    let client = SshClient::new(&lab, "client", "ed25519");
    let first = lab.first("n1");
    for number in 0..8 {
        first.write(&format!("file{number}"), noise(number, 500_000));
    }
    first.wait_committed();

    let slow = ["--download-rate", "10K", "--limit-local"];
    let setup = client.node(&lab, "n2").join(&first.invite(1)).args(slow);
    let joining = setup.start();
    let first = first.stop();
    let joining = joining.kill().start();
    assert!(joining.cell().incomplete);

    // Each client waits for the volume, so they run side by side.
    let url = joining.url("cell");
    let script = format!(
        r#"{REMOTE}
        mkdir copy; echo kept >copy/file0
        fails 'has not received' rclone sync --retries 1 --low-level-retries 1 "$remote" copy &
        clients=$!
        fails 'has not received' git clone {url} by-http &
        clients+=" $!"
        fails 'has not received' git clone node:cell by-ssh &
        clients+=" $!"
        for pid in $clients; do wait "$pid"; done
        test "$(cat copy/file0)" = kept"#
    );
    client.run(&joining, &script);

    joining.cli(&["node", "rate", "--download", "none"]);
    let _first = first.start();
    joining.cli(&["status", "--follow"]);
    let script = format!(
        r#"{REMOTE}
        rclone sync "$remote" copy
        test "$(ls copy | wc -l)" = 8"#
    );
    client.run(&joining, &script);
}

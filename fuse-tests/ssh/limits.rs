//! The bounds of the SSH server: strangers, channels, and memory with clients that do not read.

use std::io::Read;
use std::net::TcpStream;

use harness::{SOON, TestCluster, rounds, wait_until};

use super::SshClient;

#[needs::programs("ssh")]
#[test]
fn strangers_and_channels_are_bounded() {
    let lab = TestCluster::new();
    let client = SshClient::new(&lab, "owner", "ed25519");
    let node = client.node(&lab, "n1").serve().start();
    let address = node.status().ssh_listen.expect("a server");
    let connect = || {
        let mut stream = TcpStream::connect(&address).expect("a connection");
        stream.read_exact(&mut [0; 4]).is_ok().then_some(stream)
    };
    let silent: Vec<_> = (0..40).filter_map(|_| connect()).collect();
    assert_eq!(silent.len(), 32);
    drop(silent);
    wait_until(
        SOON,
        || connect().is_some(),
        || "no place is free again".into(),
    );
    let script = r#"
    shared() { ssh -F ~/config -S ~/socket "$@"; }
    shared -M -f -N node >/dev/null 2>&1
    trap 'shared -O exit node' EXIT
    for n in $(seq 40); do shared -o IdentityAgent=none -o PubkeyAuthentication=no node git-upload-pack cell </dev/null >/dev/null; done
    mkfifo hold; exec 3<>hold
    for n in $(seq 16); do shared node git-upload-pack cell <hold >out$n 2>/dev/null 3>&- & soon test -s out$n; done
    fails 'refused' shared -o PubkeyAuthentication=no node git-upload-pack cell </dev/null"#;
    client.run(&node, script);
}

#[slow]
#[needs::fuse]
#[needs::programs("ssh")]
#[test]
fn a_reader_that_stops_costs_no_memory_and_gets_the_whole_file_later() {
    let lab = TestCluster::new();
    let client = SshClient::new(&lab, "owner", "ed25519");
    let node = client.node(&lab, "n1").start();
    let mib = rounds("CELLFS_TEST_LARGE_MIB", 200);
    client.run(
        &node,
        &format!("head -c {mib}M /dev/urandom >large; batch 'put large cell/large'"),
    );
    // This client asks for the whole file at once, and then reads nothing for a while.
    let script = r#"
    python3 - <<'END' | ssh -F ~/config -s node sftp | { sleep 5; cat; } >answers
import os, struct, sys
def send(kind, body):
    sys.stdout.buffer.write(struct.pack(">IB", len(body) + 1, kind) + body)
send(1, struct.pack(">I", 3))
send(3, struct.pack(">II10sII", 0, 10, b"cell/large", 1, 0))
for at in range(0, os.path.getsize("large"), 1 << 17):
    send(5, struct.pack(">IIIQI", 0, 4, 1, at, 1 << 17))
END
    python3 - <<'END'
import struct
with open("answers", "rb") as answers, open("large", "rb") as large:
    while head := answers.read(4):
        packet = answers.read(*struct.unpack(">I", head))
        assert packet[0] != 103 or packet[9:] == large.read(1 << 17)
    assert not large.read(1)
END"#;
    client.run(&node, script);
    let peak = node.memory_mib().1;
    assert!(peak < 190, "the node took {peak} MiB");
}
